//! Which of a node's GPUs can be handed out, and which processes must leave them.
//!
//! A GPU that was used is handed out again only after a look that *began* after its last task ended has found its memory
//! free. Looks are numbered: the shell asks for number n, and a fact with a number of at least n began later. No clock is
//! compared with another.
//!
//! A node whose GPUs are declared and not read from a driver has no facts, and nothing here holds it up.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{GpuCondition, GpuDigest, GpuShare, JobId, TaskKey};

use crate::core::{AgentCore, never_started};
use crate::effect::Effect;
use crate::task::{Phase, Task, TaskMemo};

/// Memory in use that does not keep a GPU from being handed out: contexts of monitoring daemons and of a display, and
/// what a driver keeps for itself without calling it reserved. A context of CUDA alone takes 300 to 500 MiB.
pub const FREE_TOLERANCE_BYTES: u64 = 512 << 20;
/// So much more may be held by programs that only draw: the desktop of a workstation, with its browser.
const DESKTOP_BYTES: u64 = 4 << 30;
/// A task waits so long for its GPUs; then its node is to blame.
pub const PATIENCE_MS: u64 = 30_000;
/// What is not free for so long although no task is there is occupied: a driver needs a moment to free a task's memory.
/// Masters hear of it before a task that waits loses its patience, so that its node is not to blame.
const OCCUPIED_MS: u64 = PATIENCE_MS / 3;
/// A look that was not answered is asked for again after so long.
const LOOK_AGAIN_MS: u64 = 500;

/// What was seen of one GPU.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GpuFact {
    /// The look began after this number was asked for.
    pub look: u64,
    /// Whether it answers.
    pub condition: GpuCondition,
    /// Why no new process could use it although it answers.
    pub refusal: Option<String>,
    /// Memory in use, if the driver says.
    pub used_bytes: Option<u64>,
    /// Processes on it, if the driver lists them.
    pub processes: Option<Vec<GpuProcessFact>>,
    /// True if it encodes or decodes video, which its utilisation does not count.
    pub codes_video: bool,
    /// Energy since the driver was loaded, if it says.
    pub energy_mj: Option<u64>,
    /// The rest, for the leader.
    pub digest: Option<Box<GpuDigest>>,
}

/// A process on a GPU.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GpuProcessFact {
    /// Its id.
    pub pid: u32,
    /// With the id, this names it for good; absent if the node cannot see it.
    pub start_ticks: Option<u64>,
    /// What it calls itself, if the node can see it.
    pub name: Option<String>,
    /// Its memory on this GPU, if the driver says.
    pub mem_bytes: Option<u64>,
    /// It computes nothing there, like a desktop.
    pub only_draws: bool,
    /// The task of this node that it says it belongs to.
    pub claim: Option<TaskKey>,
    /// Its parents.
    pub ancestors: Vec<u32>,
}

/// Whether a GPU can be handed out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Availability {
    /// Now.
    Free,
    /// Perhaps later.
    NotYet(String),
    /// Not before somebody has mended it.
    Broken(String),
}

/// Judges one GPU for one more task. `needed` is the look that must have been taken; `tenants` are the live tasks that
/// hold other shares of it, with what their processes are known by.
pub fn judge(fact: &GpuFact, needed: u64, tenants: &Tenants) -> Availability {
    match fact.condition {
        GpuCondition::Lost => {
            return Availability::Broken("fell off the bus or is not listed by the driver".into());
        }
        GpuCondition::ResetRequired => return Availability::Broken("needs a reset".into()),
        GpuCondition::Unknown => return Availability::NotYet("was not heard of yet".into()),
        GpuCondition::Unresponsive => {
            return Availability::NotYet(
                "does not answer: its driver hangs or is not loaded".into(),
            );
        }
        GpuCondition::Answering => {}
    }
    if let Some(why) = &fact.refusal {
        return Availability::Broken(why.clone());
    }
    if fact.look < needed {
        return Availability::NotYet("was not looked at since its last task ended".into());
    }
    memory_is_free(fact, tenants)
}

fn memory_is_free(fact: &GpuFact, tenants: &Tenants) -> Availability {
    // Under WSL, or in a container, a driver lists no process. What is in use is then that of the tasks that run there.
    let is_unlisted = fact.processes.as_ref().is_none_or(Vec::is_empty);
    if is_unlisted && tenants.pids.values().any(|key| tenants.holds(*key)) {
        return Availability::Free;
    }
    let mut theirs = Some(0u64);
    let (mut foreign, mut drawn) = (0u64, 0u64);
    // Somebody else's, of which nobody knows how much memory it holds.
    let mut unclear = None;
    for process in fact.processes.iter().flatten() {
        let draws = process
            .mem_bytes
            .filter(|_| process.only_draws && process.claim.is_none());
        drawn = drawn.saturating_add(draws.unwrap_or(0));
        let is_desktop = draws.is_some() && drawn <= DESKTOP_BYTES;
        if is_desktop || tenants.owner(process).is_some_and(|key| tenants.holds(key)) {
            theirs = theirs
                .zip(process.mem_bytes)
                .map(|(sum, bytes)| sum.saturating_add(bytes));
            continue;
        }
        foreign = foreign.saturating_add(process.mem_bytes.unwrap_or(0));
        if process.claim.is_some() || foreign > FREE_TOLERANCE_BYTES {
            return held_by(process);
        }
        if process.mem_bytes.is_none() {
            unclear = Some(process);
        }
    }
    let Some(used) = fact.used_bytes else {
        return match (&fact.processes, unclear) {
            (Some(_), None) => Availability::Free,
            (_, Some(process)) => held_by(process),
            (None, None) => Availability::NotYet("does not say whether its memory is free".into()),
        };
    };
    // What no process accounts for; not to be told apart if the tenants' own part is not known.
    match (theirs.map(|theirs| used.saturating_sub(theirs)), unclear) {
        (Some(rest), Some(process)) if rest > FREE_TOLERANCE_BYTES => held_by(process),
        (Some(rest), None) if rest > FREE_TOLERANCE_BYTES => {
            let mib = rest >> 20;
            Availability::NotYet(format!(
                "has {mib} MiB of its memory in use by an unknown process"
            ))
        }
        (Some(_) | None, _) => Availability::Free,
    }
}

fn held_by(process: &GpuProcessFact) -> Availability {
    let whose = match process.claim {
        Some(key) => format!(" of task {}.{}.{}", key.job, key.epoch, key.rank),
        None => String::new(),
    };
    let name = match &process.name {
        Some(name) => format!(", {name}"),
        None => String::new(),
    };
    let pid = process.pid;
    Availability::NotYet(format!("has its memory held by process {pid}{whose}{name}"))
}

/// The live tasks of a node, and those of them that hold a share of one GPU.
#[derive(Clone, Debug, Default)]
pub struct Tenants {
    /// Live tasks by the id of their first process.
    pub pids: BTreeMap<u32, TaskKey>,
    /// Holders of a share.
    pub holders: BTreeSet<TaskKey>,
}

impl Tenants {
    /// The task that a process belongs to: the one it says, or that of its nearest ancestor.
    pub fn owner(&self, process: &GpuProcessFact) -> Option<TaskKey> {
        let line = std::iter::once(&process.pid).chain(&process.ancestors);
        process
            .claim
            .or_else(|| line.into_iter().find_map(|pid| self.pids.get(pid)).copied())
    }

    fn holds(&self, key: TaskKey) -> bool {
        self.holders.contains(&key)
    }
}

/// What the core knows of the node's GPUs.
#[derive(Clone, Debug, Default)]
pub(crate) struct GpuBook {
    /// By index in the node's offer; none for declared GPUs.
    known: Vec<Known>,
    look: u64,
    asked_at_ms: u64,
    /// Of the step under way.
    pub(crate) now_ms: u64,
    /// The newest check of the driver that was asked for, and the newest that was answered.
    pub(crate) driver_checks: (u64, u64),
    /// What the driver says to a new process, if it refuses one.
    pub(crate) driver_fault: Option<String>,
}

#[derive(Clone, Debug, Default)]
struct Known {
    fact: GpuFact,
    /// Its own refusal. That in `fact` may be the driver's.
    refusal: Option<String>,
    needed: u64,
    /// It answers and no task is there, and yet it is not free, since then.
    occupied_since_ms: Option<u64>,
}

impl GpuBook {
    pub(crate) fn fact(&self, gpu: u16) -> Option<&GpuFact> {
        let known = self.known.get(usize::from(gpu))?;
        Some(&known.fact)
    }
}

impl AgentCore {
    /// True if the node's GPUs are read from a driver.
    pub(crate) fn reads_gpus(&self) -> bool {
        !self.gpus.known.is_empty()
    }

    /// True if a GPU was looked at since its last task ended, or gives no answer anyway.
    pub(crate) fn was_looked_at(&self, gpu: u16) -> bool {
        let known = self.gpus.known.get(usize::from(gpu));
        known.is_none_or(|k| k.fact.look >= k.needed || k.fact.condition != GpuCondition::Answering)
    }

    /// Asks for a look, and says which.
    pub(crate) fn ask_for_look(&mut self, effects: &mut Vec<Effect>) -> u64 {
        self.gpus.look += 1;
        let look = self.gpus.look;
        if self.reads_gpus() {
            effects.push(Effect::LookAtGpus { look });
        }
        look
    }

    /// The live tasks that hold a share of a GPU.
    pub fn gpu_holders(&self, gpu: u16) -> impl Iterator<Item = (TaskKey, &TaskMemo)> {
        self.tasks
            .iter()
            .filter(move |(_, task)| task.may_live() && task.memo.gpus.contains(&gpu))
            .map(|(key, task)| (*key, &task.memo))
    }

    /// The node's GPUs are read from a driver: so many of them.
    pub(crate) fn on_gpus(&mut self, count: u16) {
        self.gpus
            .known
            .resize_with(usize::from(count), Known::default);
        self.health.forget_from(count);
    }

    /// How many places of the offer must keep their index, because tasks have the last of them.
    pub fn gpus_pinned(&self) -> usize {
        let held = self.tasks.values().flat_map(|task| &task.memo.gpus);
        held.max().map_or(0, |gpu| usize::from(*gpu) + 1)
    }

    /// A new process has tried the driver. Those that run are not affected by an upgrade of its libraries, the agent's probe among them.
    pub(crate) fn on_driver(
        &mut self,
        check: u64,
        fault: Option<String>,
        effects: &mut Vec<Effect>,
    ) {
        self.gpus.driver_checks.1 = self.gpus.driver_checks.1.max(check);
        let fault = fault.map(|words| format!("cannot be opened by new processes: {words}"));
        if self.gpus.driver_fault != fault {
            self.gpus.driver_fault = fault;
            for gpu in (0u16..).take(self.gpus.known.len()) {
                self.review_gpu(gpu);
            }
            self.retry_for_gpus(effects);
        }
        self.tell_withheld();
    }

    /// Works out whether a GPU can be used, for the leader.
    fn review_gpu(&mut self, gpu: u16) {
        let Some(known) = self.gpus.known.get_mut(usize::from(gpu)) else {
            return;
        };
        known.fact.refusal = self.gpus.driver_fault.clone().or(known.refusal.clone());
        let digest = known.fact.digest.as_deref().cloned();
        let occupied = self.occupied(gpu);
        let digest = digest.map(|mut digest| GpuDigest {
            occupied: occupied.or(digest.occupied.take()),
            ..digest
        });
        self.note_digest(gpu, digest);
    }

    /// Something was seen of one.
    pub(crate) fn on_gpu(&mut self, gpu: u16, fact: GpuFact, effects: &mut Vec<Effect>) {
        self.meter_gpu(gpu, &fact);
        let Some(known) = self.gpus.known.get_mut(usize::from(gpu)) else {
            return;
        };
        known.refusal.clone_from(&fact.refusal);
        known.fact = fact;
        self.review_gpu(gpu);
        self.tell_withheld();
        self.end_leftovers(gpu, effects);
        self.retry_for_gpus(effects);
        self.advance_checks(effects);
    }

    /// Why a GPU is not free although it answers and neither a task nor a hook is there, if that has lasted. Nobody knows what
    /// a task is before the keeper has said what runs.
    fn occupied(&mut self, gpu: u16) -> Option<String> {
        let is_used = self.incarnation.is_none()
            || self.tasks.iter().any(|(key, task)| {
                let mut busy = self.attempts.busy(key.job);
                task.memo.gpus.contains(&gpu)
                    && (task.may_live() || busy.any(|epoch| epoch == key.epoch))
            });
        let now_ms = self.gpus.now_ms;
        let known = self.gpus.known.get_mut(usize::from(gpu))?;
        let fact = &known.fact;
        let can_tell = fact.condition == GpuCondition::Answering && fact.look >= known.needed;
        let why = match judge(fact, known.needed, &Tenants::default()) {
            Availability::Broken(why) if can_tell && !is_used => return Some(why),
            Availability::NotYet(why) if can_tell && !is_used => why,
            Availability::Free | Availability::NotYet(_) | Availability::Broken(_) => {
                known.occupied_since_ms = None;
                return None;
            }
        };
        let since_ms = *known.occupied_since_ms.get_or_insert(now_ms);
        (now_ms >= since_ms.saturating_add(OCCUPIED_MS)).then_some(why)
    }

    /// Processes of tasks that are over. Nothing is ended before the keeper has said what runs.
    fn end_leftovers(&self, gpu: u16, effects: &mut Vec<Effect>) {
        let Some(known) = self.gpus.known.get(usize::from(gpu)) else {
            return;
        };
        if self.incarnation.is_none() {
            return;
        }
        for process in known.fact.processes.iter().flatten() {
            let over = |key: &TaskKey| !self.tasks.get(key).is_some_and(Task::may_live);
            if let (Some(key), Some(start_ticks)) =
                (process.claim.filter(over), process.start_ticks)
            {
                effects.push(Effect::EndProcess {
                    key,
                    pid: process.pid,
                    start_ticks,
                    gpu,
                });
            }
        }
    }

    /// GPUs of a task that is over must be looked at before they are used again.
    pub(crate) fn soil_gpus(&mut self, key: TaskKey, effects: &mut Vec<Effect>) {
        let Some(task) = self.tasks.get(&key) else {
            return;
        };
        let gpus = task.memo.gpus.clone();
        self.soil(gpus, effects);
    }

    /// Nothing is known any more of what happened on any of them.
    pub(crate) fn soil_all_gpus(&mut self, effects: &mut Vec<Effect>) {
        let all = 0..u16::try_from(self.gpus.known.len()).unwrap_or(u16::MAX);
        self.soil(all.collect(), effects);
    }

    fn soil(&mut self, gpus: Vec<u16>, effects: &mut Vec<Effect>) {
        let next = self.gpus.look + 1;
        let mut soiled = false;
        for gpu in gpus {
            if let Some(known) = self.gpus.known.get_mut(usize::from(gpu)) {
                known.needed = next;
                soiled = true;
            }
        }
        if soiled {
            self.gpus.look = next;
            effects.push(Effect::LookAtGpus { look: next });
        }
    }

    /// The worst of what is to be said of a task's GPUs.
    pub(crate) fn gpus_for(&self, shares: &[GpuShare]) -> Availability {
        let mut worst = Availability::Free;
        if self.gpus.known.is_empty() || shares.is_empty() {
            return worst;
        }
        let mut tenants = Tenants {
            pids: self
                .tasks
                .iter()
                .filter_map(|(key, task)| Some((task.pid()?, *key)))
                .collect(),
            holders: BTreeSet::new(),
        };
        for share in shares {
            let Some(known) = self.gpus.known.get(usize::from(share.gpu)) else {
                return Availability::Broken(format!("GPU {} is not there", share.gpu));
            };
            tenants.holders = self.gpu_holders(share.gpu).map(|(key, _)| key).collect();
            let named = |what: String| format!("GPU {} {what}", share.gpu);
            match judge(&known.fact, known.needed, &tenants) {
                Availability::Free => {}
                Availability::NotYet(what) => worst = Availability::NotYet(named(what)),
                Availability::Broken(what) => return Availability::Broken(named(what)),
            }
        }
        worst
    }

    /// What a task that could start is to do about its GPUs. True if it can start now.
    pub(crate) fn gpus_are_free(
        &mut self,
        key: TaskKey,
        shares: &[GpuShare],
        effects: &mut Vec<Effect>,
    ) -> bool {
        let now_ms = self.gpus.now_ms;
        let verdict = self.gpus_for(shares);
        let Some(task) = self.tasks.get_mut(&key) else {
            return false;
        };
        let why = match verdict {
            Availability::Free => {
                task.gpu_wait_since_ms = None;
                return true;
            }
            Availability::NotYet(why) => {
                let since = *task.gpu_wait_since_ms.get_or_insert(now_ms);
                if now_ms < since.saturating_add(PATIENCE_MS) {
                    return false;
                }
                format!("waited {} s: {why}", PATIENCE_MS / 1_000)
            }
            Availability::Broken(why) => why,
        };
        self.record_exit(key, never_started(now_ms, &why, true), effects);
        false
    }

    /// Tries the tasks that wait for GPUs again, and asks for a look if some still do.
    pub(crate) fn retry_for_gpus(&mut self, effects: &mut Vec<Effect>) {
        let jobs = |core: &Self| -> BTreeSet<JobId> {
            let waits = |task: &Task| {
                task.gpu_wait_since_ms.is_some() && matches!(task.phase, Phase::Waiting(_))
            };
            core.tasks
                .iter()
                .filter(|(_, task)| waits(task))
                .map(|(key, _)| key.job)
                .collect()
        };
        let waiting = jobs(self);
        if waiting.is_empty() {
            return;
        }
        for job in waiting {
            self.start_waiting(job, effects);
        }
        let due = self.gpus.asked_at_ms.saturating_add(LOOK_AGAIN_MS);
        if self.gpus.now_ms >= due && !jobs(self).is_empty() {
            self.gpus.asked_at_ms = self.gpus.now_ms;
            self.gpus.look += 1;
            effects.push(Effect::LookAtGpus {
                look: self.gpus.look,
            });
        }
    }
}
