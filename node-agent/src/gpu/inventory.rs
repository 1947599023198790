//! The node's GPUs as the agent knows them: what the probe says, by the node's own numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use berth_agent_core::telemetry::{GpuIdentity, GpuPath, GpuProcess, GpuReading, GpuXid};
use berth_agent_core::{GpuFact, GpuProcessFact, Input, roster};
use berth_types::{Epoch, GpuCondition, GpuDigest, GpuInfo, JobId, Rank, TaskKey};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::time::Instant;

use crate::cgroup::tree;
use crate::gpu::procfs::parent_and_start;
use crate::gpu::protocol::Driver;
use crate::gpu::supervisor::{Looks, News};
use crate::layout::Layout;

/// Most different XIDs that are counted for one GPU; NVIDIA's catalogue has fewer than 200.
const MAX_XIDS: usize = 256;

/// Killed processes that are remembered, so that each is counted once.
const LEFTOVERS: usize = 1_024;

/// Why a node takes no tasks whose GPUs answer.
pub(crate) const FABRIC_DOWN: &str =
    "the NVLink fabric is not set up, so CUDA cannot start; see nvidia-fabricmanager.service";

/// One GPU.
#[derive(Clone, Debug, Default)]
pub(crate) struct Gpu {
    /// What it is; absent until it was found.
    pub(crate) identity: Option<GpuIdentity>,
    /// Whether it answers.
    pub(crate) condition: GpuCondition,
    /// The newest reading.
    pub(crate) reading: Option<GpuReading>,
    /// When that came.
    pub(crate) read_at: Option<Instant>,
    /// The number that reading answers.
    look: u64,
    /// The newest XID.
    pub(crate) last_xid: Option<u64>,
    /// How often each was heard.
    pub(crate) xids: BTreeMap<u64, u64>,
    /// How often calls to its driver were found hanging.
    pub(crate) hangs: u64,
    /// Most of its NVLinks that were up at once.
    most_links: u32,
    /// What its driver advised last. It still holds once the probe has let go of the GPU.
    recovery_action: Option<u64>,
}

/// All of them.
#[derive(Debug)]
pub(crate) struct Gpus {
    pub(crate) offer: Vec<GpuInfo>,
    /// The agent had an offer when it started.
    is_remembered: bool,
    pub(crate) gpus: Vec<Gpu>,
    pub(crate) driver: Option<Driver>,
    /// Probes started.
    pub(crate) probes: u64,
    pub(crate) probe_pid: Option<u32>,
    /// Processes of tasks that were over.
    pub(crate) leftovers: u64,
    ended: BTreeSet<(u64, u32)>,
    found: BTreeMap<u16, GpuIdentity>,
    /// By the driver's numbers: found, or known to give no answer.
    heard: BTreeSet<u16>,
    /// Those of them that do not tell their names, and whether they answer.
    silent: BTreeMap<u16, GpuCondition>,
    /// As the probe that runs has told them, with those of GPUs that it has let go of.
    paths: Option<Vec<GpuPath>>,
    /// As any probe has told them last.
    known_paths: BTreeMap<(u16, u16), GpuPath>,
    /// GPUs that the probe has let go of, by the driver's numbers.
    let_go: BTreeSet<u16>,
    file: PathBuf,
    tasks_dir: PathBuf,
    /// The control group that has the tasks' groups; empty if there is none.
    group: String,
    looks: Option<Looks>,
    fabric_is_down: bool,
    /// So many places must keep their index.
    pinned: usize,
}

/// What follows from news.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// Facts for the core.
    pub(crate) inputs: Vec<Input>,
    /// The node offers something else now.
    pub(crate) offer_changed: bool,
}

impl Gpus {
    /// What was known before, from the node's directory.
    pub(crate) fn open(layout: &Layout) -> Self {
        let file = layout.gpus();
        let offer = remembered(&file);
        Self {
            gpus: vec![Gpu::default(); offer.len()],
            is_remembered: !offer.is_empty(),
            offer,
            driver: None,
            probes: 0,
            probe_pid: None,
            leftovers: 0,
            ended: BTreeSet::new(),
            found: BTreeMap::new(),
            heard: BTreeSet::new(),
            silent: BTreeMap::new(),
            paths: None,
            known_paths: BTreeMap::new(),
            let_go: BTreeSet::new(),
            file,
            tasks_dir: layout.tasks(),
            group: String::new(),
            looks: None,
            fabric_is_down: false,
            pinned: 0,
        }
    }

    /// The name of the control group that has the tasks' groups, as `/proc/PID/cgroup` says it.
    pub(crate) fn set_group(&mut self, group: String) {
        self.group = group;
    }

    pub(crate) fn watched(&mut self, looks: Looks) {
        self.looks = Some(looks);
    }

    pub(crate) fn look(&self, number: u64) {
        if let Some(looks) = &self.looks {
            looks.ask(number);
        }
    }

    /// True once everything that the driver lists is known.
    pub(crate) fn complete(&self) -> bool {
        self.all_heard() && (self.found.len() < 2 || self.paths.is_some())
    }

    /// True once the offer is worth telling. A new one is there before the links between its GPUs are.
    pub(crate) fn is_known(&self) -> bool {
        self.is_remembered || self.complete()
    }

    /// Every GPU that the driver lists was found, or is known to give no answer.
    fn all_heard(&self) -> bool {
        let listed = self.driver.as_ref().map(|driver| usize::from(driver.gpus));
        listed.is_some_and(|listed| self.heard.len() >= listed)
    }

    pub(crate) fn on_news(&mut self, news: News) -> Outcome {
        let mut outcome = Outcome::default();
        match news {
            News::Started {
                pid,
                restarts,
                without,
            } => {
                self.probes = restarts + 1;
                self.probe_pid = Some(pid);
                self.let_go(&without, &mut outcome);
            }
            News::Driver(driver) => {
                let (check, fault) = (0, None);
                outcome.inputs.push(Input::Driver { check, fault });
                self.driver = Some(driver);
                self.make_offer(&mut outcome);
            }
            News::Gpu(identity) => self.on_found(identity, &mut outcome),
            News::Paths(paths) => {
                self.on_paths(paths);
                self.make_offer(&mut outcome);
            }
            News::Reading { look, reading } => self.on_reading(look, *reading, &mut outcome),
            News::Xid(xid) => self.on_xid(&xid, &mut outcome),
            News::Hanging(calls) => {
                for call in calls {
                    // Calls that name no GPU keep those from being found that are not yet.
                    let Some(index) = call.index else { continue };
                    self.on_silent(index, GpuCondition::Unresponsive);
                    for at in self.places(index) {
                        self.unresponsive(at, &call.call, None, &mut outcome);
                    }
                }
                self.make_offer(&mut outcome);
            }
            News::AwaitsDriver => self.await_driver(&mut outcome),
            News::Silent { why } => {
                self.probe_pid = None;
                for at in 0..self.gpus.len() {
                    let words = format!("does not answer: {why}");
                    self.unresponsive(at, &why, Some(words), &mut outcome);
                }
            }
        }
        outcome
    }

    /// A driver upgrade is no fault of the GPUs: they count as occupied, and return without a quarantine.
    fn await_driver(&mut self, outcome: &mut Outcome) {
        self.probe_pid = None;
        let why = Some("waits for the GPU Operator's driver".to_owned());
        for (gpu, known) in (0..).zip(&mut self.gpus) {
            (known.condition, known.reading) = (GpuCondition::Unknown, None);
            let fact = GpuFact {
                // The refusal answers every look until the next reading.
                look: u64::MAX,
                condition: GpuCondition::Answering,
                refusal: why.clone(),
                digest: Some(Box::new(GpuDigest {
                    at_ms: crate::clock::wall_ms(),
                    occupied: why.clone(),
                    ..GpuDigest::default()
                })),
                ..GpuFact::default()
            };
            outcome.inputs.push(Input::Gpu { gpu, fact });
        }
    }

    /// The driver does not say which MIG instance an error is about, so it counts for all of the GPU.
    fn on_xid(&mut self, xid: &GpuXid, outcome: &mut Outcome) {
        for at in self.places(xid.index) {
            let gpu = &mut self.gpus[at];
            tracing::warn!(gpu = at, xid = xid.xid, "the driver announced an error");
            gpu.last_xid = Some(xid.xid);
            if gpu.xids.len() < MAX_XIDS || gpu.xids.contains_key(&xid.xid) {
                *gpu.xids.entry(xid.xid).or_default() += 1;
            }
            outcome.inputs.push(Input::Xid {
                gpu: u16::try_from(at).unwrap_or(u16::MAX),
                xid: u32::try_from(xid.xid).unwrap_or(u32::MAX),
                at_ms: xid.at_ms,
            });
        }
    }

    /// Tasks hold GPUs up to this index, so places below it stay. Others that a new partitioning has emptied can go now.
    pub(crate) fn pin(&mut self, pinned: usize) -> Outcome {
        let mut outcome = Outcome::default();
        if std::mem::replace(&mut self.pinned, pinned) > pinned
            && self.repartitioned().next().is_some()
        {
            self.make_offer(&mut outcome);
        }
        outcome
    }

    /// Places that can go, because the operator has partitioned their GPUs anew.
    fn repartitioned(&self) -> impl DoubleEndedIterator<Item = usize> {
        let is_certain = self.all_heard() && self.silent.is_empty();
        (self.pinned..self.offer.len()).filter(move |at| {
            is_certain && roster::is_repartitioned(&self.offer[*at], self.found.values())
        })
    }

    /// A new probe finds everything anew, but for GPUs that are to be reset: it does not touch them, and what is known of them
    /// stays.
    fn let_go(&mut self, without: &[u16], outcome: &mut Outcome) {
        self.found.retain(|index, _| without.contains(index));
        self.heard = without.iter().copied().collect();
        self.silent.retain(|index, _| without.contains(index));
        self.let_go = self.heard.clone();
        self.paths = None;
        for index in without {
            for at in self.places(*index) {
                let why = "the probe has let go of it, so that it can be reset";
                self.set(at, GpuCondition::ResetRequired, why, None, outcome);
            }
        }
    }

    /// The probe tells nothing of GPUs that it has let go of.
    fn on_paths(&mut self, mut paths: Vec<GpuPath>) {
        let ends = |path: &GpuPath| (path.a, path.b);
        self.known_paths
            .extend(paths.iter().map(|path| (ends(path), *path)));
        let is_kept =
            |path: &&GpuPath| [path.a, path.b].iter().any(|end| self.let_go.contains(end));
        paths.extend(self.known_paths.values().filter(is_kept));
        self.paths = Some(paths);
    }

    /// Told again for as long as the driver lists it.
    pub(crate) fn on_leftover_ended(&mut self, pid: u32, start_ticks: u64) {
        if self.ended.insert((start_ticks, pid)) {
            self.leftovers += 1;
        }
        while self.ended.len() > LEFTOVERS {
            self.ended.pop_first();
        }
    }

    /// CUDA's numbers of the GPUs in the order of the PCI bus, by place. `None` unless all of them answer: CUDA does not count one
    /// that is broken, and counts the parts of one that MIG divides.
    pub(crate) fn cuda_numbers(&self) -> Option<Vec<String>> {
        if self.is_amd() {
            let number = |gpu: &Gpu| Some(gpu.identity.as_ref()?.rocm_index?.to_string());
            return Some(
                self.gpus
                    .iter()
                    .map(|gpu| number(gpu).unwrap_or_default())
                    .collect(),
            );
        }
        let certain = self.all_heard()
            && self.silent.is_empty()
            && self.let_go.is_empty()
            && self.found.values().all(|gpu| gpu.mig != Some(true))
            // One that has just told its name answers, also before its first reading.
            && (self.gpus.iter()).all(|gpu| gpu.condition <= GpuCondition::Answering);
        let number = |known: &GpuInfo| {
            let found = self.found.values().find(|gpu| gpu.uuid == known.uuid)?;
            Some(found.index.to_string())
        };
        let numbers = self.offer.iter().map(number);
        certain.then(|| numbers.collect()).flatten()
    }

    pub(crate) fn is_amd(&self) -> bool {
        let mut identities = self.gpus.iter().filter_map(|gpu| gpu.identity.as_ref());
        identities.any(|identity| identity.rocm_index.is_some())
    }

    /// Where the GPU with this number of the driver is in the offer: once, or once for each MIG instance.
    fn places(&self, index: u16) -> Vec<usize> {
        let Some(found) = self.found.get(&index) else {
            return Vec::new();
        };
        let place = |uuid: &String| self.offer.iter().position(|known| known.uuid == *uuid);
        match found.instances.as_slice() {
            [] => Vec::from_iter(place(&found.uuid)),
            instances => instances
                .iter()
                .filter_map(|own| place(&own.uuid))
                .collect(),
        }
    }

    fn on_found(&mut self, identity: GpuIdentity, outcome: &mut Outcome) {
        let index = identity.index;
        self.found.insert(index, identity);
        self.heard.insert(index);
        self.silent.remove(&index);
        self.make_offer(outcome);
    }

    /// The driver lists a GPU that does not tell its name.
    fn on_silent(&mut self, index: u16, condition: GpuCondition) {
        if !self.found.contains_key(&index) {
            self.heard.insert(index);
            self.silent.insert(index, condition);
        }
    }

    /// GPUs that are offered and were not found, once all that are listed are heard of. If each of those was found, the others
    /// are gone. If not, the missing ones are those that do not tell their names; which is which shows only if they are as many.
    fn miss(&mut self, found: &[GpuIdentity], outcome: &mut Outcome) {
        let is_found = |info: &GpuInfo| found.iter().any(|found| found.uuid == info.uuid);
        let missing = self.offer.iter().enumerate();
        let missing: Vec<usize> = missing
            .filter(|(_, info)| !is_found(info))
            .map(|(at, _)| at)
            .collect();
        let silent: Vec<GpuCondition> = self.silent.values().copied().collect();
        for (number, at) in missing.iter().enumerate() {
            if silent.is_empty() && roster::is_repartitioned(&self.offer[*at], self.found.values())
            {
                self.retire(*at, outcome);
                continue;
            }
            let (condition, why) = match silent.get(number) {
                _ if silent.is_empty() => (GpuCondition::Lost, "the driver does not list it"),
                Some(condition) if silent.len() == missing.len() => {
                    (*condition, "the driver lists it and cannot open it")
                }
                _ => (
                    GpuCondition::Unresponsive,
                    "cannot read the name of a listed GPU",
                ),
            };
            if condition == GpuCondition::Unresponsive {
                self.unresponsive(*at, why, None, outcome);
            } else if self
                .gpus
                .get(*at)
                .is_some_and(|gpu| gpu.condition != condition)
            {
                self.set(*at, condition, why, None, outcome);
            }
        }
    }

    /// A place that a new partitioning has emptied, and that must stay for now. That is no fault.
    fn retire(&mut self, at: usize, outcome: &mut Outcome) {
        let reading = GpuReading {
            condition: GpuCondition::Answering,
            at_ms: crate::clock::wall_ms(),
            ..GpuReading::default()
        };
        self.gpus[at].reading = None;
        let fact = GpuFact {
            condition: reading.condition,
            refusal: Some("no longer exists, since its GPU was repartitioned".to_owned()),
            digest: Some(Box::new(digest(&reading, None))),
            ..GpuFact::default()
        };
        let gpu = u16::try_from(at).unwrap_or(u16::MAX);
        outcome.inputs.push(Input::Gpu { gpu, fact });
    }

    /// Once all are heard of, so that their order is the driver's.
    fn make_offer(&mut self, outcome: &mut Outcome) {
        if !self.all_heard() {
            return;
        }
        let gone = Vec::from_iter(self.repartitioned().rev());
        for at in &gone {
            self.offer.remove(*at);
            self.gpus.remove(*at);
        }
        // The core forgets what it knows of the places that have moved.
        let count = gone.last().and_then(|first| u16::try_from(*first).ok());
        outcome
            .inputs
            .extend(count.map(|count| Input::Gpus { count }));
        let found = Vec::from_iter(self.found.values().flat_map(GpuIdentity::devices));
        let silent: Vec<u16> = self.silent.keys().copied().collect();
        let offer = roster::offer(&self.offer, &found, &silent, self.paths.as_deref());
        let changed = offer != self.offer || !gone.is_empty();
        let longer = offer.len() > self.offer.len() || !gone.is_empty();
        self.gpus.resize_with(offer.len(), Gpu::default);
        self.offer = offer;
        for (gpu, known) in self.gpus.iter_mut().zip(&self.offer) {
            if let Some(identity) = found.iter().find(|found| found.uuid == known.uuid) {
                gpu.identity = Some(identity.clone());
            }
        }
        if longer {
            outcome.inputs.push(self.count());
        }
        self.miss(&found, outcome);
        if !changed {
            return;
        }
        if let Err(error) = remember(&self.file, &self.offer) {
            tracing::error!(%error, file = %self.file.display(), "cannot save the GPU indices");
        }
        outcome.offer_changed = true;
    }

    /// The multi-node NVLink domain of the first GPU that reports one.
    pub(crate) fn nvlink_domain(&self) -> Option<&String> {
        (self.gpus.iter()).find_map(|gpu| gpu.reading.as_ref()?.nvlink_domain.as_ref())
    }

    /// How many there are, for the core.
    pub(crate) fn count(&self) -> Input {
        let count = u16::try_from(self.offer.len()).unwrap_or(u16::MAX);
        Input::Gpus { count }
    }

    fn on_reading(&mut self, look: u64, reading: GpuReading, outcome: &mut Outcome) {
        let places = self.places(reading.index);
        let Some(first) = places.first() else {
            let before = self.silent.get(&reading.index).copied();
            if before != Some(reading.condition) {
                self.on_silent(reading.index, reading.condition);
                self.make_offer(outcome);
            }
            return;
        };
        if self.found[&reading.index].instances.is_empty() {
            return self.take_reading(*first, look, reading, outcome);
        }
        for at in places {
            if let Some(own) = reading.of_instance(&self.offer[at].uuid) {
                self.take_reading(at, look, own, outcome);
            }
        }
    }

    fn take_reading(
        &mut self,
        at: usize,
        look: u64,
        mut reading: GpuReading,
        outcome: &mut Outcome,
    ) {
        for process in reading.processes.iter_mut().flatten() {
            // A process can change its environment's words, but not leave the group.
            let confined = process.cgroup.as_deref().filter(|_| !self.group.is_empty());
            process.task = confined
                .and_then(|cgroup| tree::task_of(&self.group, cgroup))
                .or_else(|| self.task_of(process.task_dir.as_deref()?));
        }
        let links = self.links_expected(at, &reading);
        let found = self.found.get(&reading.index);
        let shares_memory = found.is_some_and(|found| found.shares_memory);
        let fact = GpuFact {
            look,
            condition: reading.condition,
            refusal: refusal(&reading).map(str::to_owned),
            used_bytes: (reading.memory.filter(|_| !shares_memory)).map(|memory| memory.used_bytes),
            processes: (reading.processes.as_ref())
                .map(|processes| processes.iter().map(process_fact).collect())
                .or_else(|| shares_memory.then(Vec::new)),
            digest: Some(Box::new(GpuDigest {
                nvlinks: links.map(u64::from),
                nvlinks_up: links.and(reading.nvlink).map(|links| links.up.into()),
                ..digest(&reading, self.gpus.get(at))
            })),
            energy_mj: reading.energy_mj,
            codes_video: reading.encoder_util_pct.max(reading.decoder_util_pct) > Some(0),
        };
        let condition = reading.condition;
        self.tell_change(at, condition, "by its last reading");
        if let Some(gpu) = self.gpus.get_mut(at) {
            gpu.condition = condition;
            gpu.read_at = Some(Instant::now());
            gpu.look = look;
            gpu.recovery_action = reading.recovery_action;
            gpu.reading = Some(reading);
        }
        let gpu = u16::try_from(at).unwrap_or(u16::MAX);
        outcome.inputs.push(Input::Gpu { gpu, fact });
        let mut readings = self.gpus.iter().filter_map(|gpu| gpu.reading.as_ref());
        let is_down = readings.any(|reading| reading.fabric_up == Some(false));
        if std::mem::replace(&mut self.fabric_is_down, is_down) != is_down {
            let fitness = if is_down {
                Err(FABRIC_DOWN.to_owned())
            } else {
                Ok(())
            };
            outcome.inputs.push(Input::Fabric(fitness));
        }
    }

    /// How many NVLinks of a GPU should be up: as many as were, or as a GPU of its model on this node has. Links that lead
    /// nowhere are listed, too, and always down: those of cards without a bridge or with fewer bridges than links, and those of a
    /// GPU that MIG has partitioned, at both ends.
    fn links_expected(&mut self, at: usize, reading: &GpuReading) -> Option<u32> {
        let up = reading.nvlink?.up;
        let is_partitioned =
            |reading: &GpuReading| reading.mig.as_ref().is_some_and(|mig| mig.enabled);
        let mut others = self.gpus.iter().filter_map(|gpu| gpu.reading.as_ref());
        if is_partitioned(reading) || others.any(is_partitioned) {
            self.gpus.iter_mut().for_each(|gpu| gpu.most_links = 0);
        }
        let model = |gpu: &Gpu| gpu.identity.as_ref().map(|identity| identity.name.clone());
        let gpu = self.gpus.get_mut(at)?;
        gpu.most_links = gpu.most_links.max(up);
        let (most, own) = (gpu.most_links, model(gpu));
        if most == 0 {
            return None;
        }
        let alike = self.gpus.iter().filter(|gpu| model(gpu) == own);
        let theirs = alike.filter_map(|gpu| Some(gpu.reading.as_ref()?.nvlink?.up));
        theirs.chain([most]).max()
    }

    fn unresponsive(&mut self, at: usize, why: &str, words: Option<String>, outcome: &mut Outcome) {
        let fresh = self
            .gpus
            .get(at)
            .is_some_and(|gpu| gpu.condition != GpuCondition::Unresponsive);
        if fresh {
            self.set(at, GpuCondition::Unresponsive, why, words, outcome);
            if let Some(gpu) = self.gpus.get_mut(at) {
                gpu.hangs += 1;
            }
        }
    }

    /// Without a reading: what was read before says nothing any more, but for why the GPU waits for its reset. `words` go to the leader.
    fn set(
        &mut self,
        at: usize,
        condition: GpuCondition,
        why: &str,
        words: Option<String>,
        outcome: &mut Outcome,
    ) {
        self.tell_change(at, condition, why);
        let Some(gpu) = self.gpus.get_mut(at) else {
            return;
        };
        gpu.condition = condition;
        gpu.reading = None;
        let waits = condition == GpuCondition::ResetRequired;
        let fact = GpuFact {
            look: gpu.look,
            condition,
            digest: Some(Box::new(GpuDigest {
                condition,
                recovery_action: gpu.recovery_action.filter(|_| waits),
                occupied: words,
                ..GpuDigest::default()
            })),
            ..GpuFact::default()
        };
        let gpu = u16::try_from(at).unwrap_or(u16::MAX);
        outcome.inputs.push(Input::Gpu { gpu, fact });
    }

    fn tell_change(&self, at: usize, now: GpuCondition, why: &str) {
        let Some(gpu) = self.gpus.get(at).filter(|gpu| gpu.condition != now) else {
            return;
        };
        let uuid = self.offer.get(at).map(|info| info.uuid.as_str());
        match now {
            GpuCondition::Answering => tracing::info!(gpu = at, uuid, "the GPU answers"),
            GpuCondition::Unknown
            | GpuCondition::Unresponsive
            | GpuCondition::Lost
            | GpuCondition::ResetRequired => {
                tracing::warn!(gpu = at, uuid, was = ?gpu.condition, now = ?now, why, "the GPU cannot be used");
            }
        }
    }

    /// The task whose directory that is.
    fn task_of(&self, dir: &str) -> Option<TaskKey> {
        let relative = Path::new(dir).strip_prefix(&self.tasks_dir).ok()?;
        let mut parts = relative.iter().map(|part| part.to_str());
        Some(TaskKey {
            job: JobId(parts.next()??.parse().ok()?),
            epoch: Epoch(parts.next()??.parse().ok()?),
            rank: Rank(parts.next()??.parse().ok()?),
        })
    }
}

/// Why no process could use a GPU, by its settings.
fn refusal(reading: &GpuReading) -> Option<&'static str> {
    match &reading.mig {
        _ if reading.is_prohibited => Some("has the compute mode PROHIBITED"),
        Some(mig) if mig.enabled && mig.devices.is_empty() => {
            Some("is in MIG mode without instances")
        }
        Some(_) | None => None,
    }
}

/// A reading in short.
fn digest(reading: &GpuReading, gpu: Option<&Gpu>) -> GpuDigest {
    let identity = gpu.and_then(|gpu| gpu.identity.as_ref());
    let links = reading.nvlink;
    let sum = |counts: &[Option<u64>]| -> Option<u64> {
        let known = counts.iter().flatten();
        known
            .copied()
            .fold(None, |sum: Option<u64>, n| Some(sum.unwrap_or(0) + n))
    };
    GpuDigest {
        gpu: 0,
        at_ms: reading.at_ms,
        condition: reading.condition,
        took_us: Some(reading.took_us),
        util_pct: reading.gpu_util_pct.map(u64::from),
        mem_used_bytes: reading.memory.map(|memory| memory.used_bytes),
        mem_total_bytes: reading.memory.map(|memory| memory.total_bytes),
        temp_c: reading.temp_c.map(u64::from),
        slowdown_temp_c: identity.and_then(|i| i.slowdown_temp_c).map(u64::from),
        mem_temp_c: reading.mem_temp_c.map(u64::from),
        power_mw: reading.power_mw.map(u64::from),
        sm_mhz: reading.sm_mhz.map(u64::from),
        max_sm_mhz: identity.and_then(|i| i.max_sm_mhz).map(u64::from),
        throttle: reading.throttle,
        ecc_corrected: reading.ecc.corrected_volatile,
        ecc_uncorrected: reading.ecc.uncorrected_volatile,
        rows_replaced: sum(&[reading.rows.corrected, reading.rows.uncorrected]),
        rows_pending: reading.rows.pending.map(u64::from),
        rows_failed: reading.rows.failed.map(u64::from),
        pcie_width: reading.pcie.width.map(u64::from),
        pcie_max_width: identity.and_then(|i| i.pcie_max_width).map(u64::from),
        pcie_replays: reading.pcie.replays,
        nvlinks: None,
        nvlinks_up: None,
        nvlink_errors: links.and_then(|l| sum(&[l.crc_flit, l.crc_data, l.replays, l.recoveries])),
        xids: None,
        occupied: None,
        recovery_action: reading.recovery_action,
    }
}

fn process_fact(process: &GpuProcess) -> GpuProcessFact {
    GpuProcessFact {
        pid: process.pid,
        start_ticks: process.start_ticks,
        name: process.name.clone(),
        mem_bytes: process.mem_bytes,
        only_draws: process.only_draws,
        claim: process.task,
        ancestors: process.ancestors.clone(),
    }
}

/// Kills a process if it is still the one that was seen. True if it was there.
pub(crate) fn end_process(pid: u32, start: u64) -> bool {
    let Some(number) = i32::try_from(pid).ok().and_then(Pid::from_raw) else {
        return false;
    };
    let Ok(process) = pidfd_open(number, PidfdFlags::empty()) else {
        return false;
    };
    // Only now is it sure that the number cannot become another process's.
    let same = parent_and_start(pid).is_some_and(|(_, began)| began == start);
    same && pidfd_send_signal(process, Signal::KILL).is_ok()
}

/// The offer before the agent's restart. Without it the driver's order counts anew.
fn remembered(file: &Path) -> Vec<GpuInfo> {
    let Ok(bytes) = std::fs::read(file) else {
        return Vec::new();
    };
    serde_json::from_slice(&bytes).unwrap_or_else(|error| {
        tracing::error!(%error, file = %file.display(), "cannot read the saved GPU indices; assigning new ones");
        Vec::new()
    })
}

fn remember(file: &Path, offer: &[GpuInfo]) -> std::io::Result<()> {
    berth_host::replace(file, &serde_json::to_vec_pretty(offer)?)
}

#[cfg(test)]
#[path = "inventory_tests.rs"]
mod tests;
