//! The state machine's frame: what it holds, one step, and the clock-driven part.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::{AgentReport, MAX_TASKS, TaskEvent};
use berth_types::{CopyStore, Epoch, HostLoad, HostReport, JobId, Rank, TaskExit, TaskKey};

use crate::bounded_map::BoundedMap;
use crate::checkpoints::AttemptCheckpoints;
use crate::effect::{Effect, StopSignal, TaskMessage};
use crate::fence::Fence;
use crate::gpus::GpuBook;
use crate::health::HealthBook;
use crate::hooks::{HookBook, Hooks, Judge};
use crate::input::Input;
use crate::lease::Lease;
use crate::masters::KnownMasters;
use crate::notice::SignalState;
use crate::task::{Phase, Stop, Task};

/// Tombstones kept; older ones guard only against directives that the fence refuses anyway.
const TOMBSTONES: usize = 8_192;
/// Forgotten tasks that are remembered, so that a late repeat of their launch does not start them again.
const FORGOTTEN: usize = 2 * MAX_TASKS as usize;
/// Pause between repeated KILLs of a group that does not go away.
const KILL_AGAIN_MS: u64 = 1_000;

/// After so long without a step, words that lay in the stream are too old to renew a lease: masters add less than the margin of a
/// `fence` job to it.
const LAPSE_MS: u64 = 2_000;

/// Times and bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgentConfig {
    /// Longest silence towards the leader.
    pub heartbeat_ms: u64,
    /// Progress is reported at most so often.
    pub progress_ms: u64,
    /// Readings of GPUs are reported so often.
    pub digest_ms: u64,
    /// A full inventory is repeated so often, to mend whatever was lost.
    pub inventory_ms: u64,
    /// The lease until a leader names one.
    pub lease_ms: u64,
    /// Most tasks and records held; further launches are refused. All of them fit one registration: 64 MiB.
    pub max_tasks: u32,
    /// Which hooks run around attempts.
    pub hooks: Hooks,
    /// Most memory of all standbys together.
    pub standby_bytes: u64,
    /// The operator has set up a health check.
    pub has_health_check: bool,
    /// The shell can carry out [`Effect::Reboot`].
    pub can_reboot: bool,
}

impl Default for AgentConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: 1_000,
            progress_ms: 500,
            digest_ms: 5_000,
            inventory_ms: 300_000,
            lease_ms: 8_000,
            max_tasks: MAX_TASKS,
            hooks: Hooks::default(),
            standby_bytes: 1 << 30,
            has_health_check: false,
            can_reboot: false,
        }
    }
}

/// Everything that an agent decides.
#[derive(Clone, Debug)]
pub struct AgentCore {
    pub(crate) config: AgentConfig,
    pub(crate) fence: Fence,
    pub(crate) masters: KnownMasters,
    pub(crate) incarnation: Option<u64>,
    pub(crate) session: Option<u64>,
    pub(crate) registered: bool,
    /// The newest stream on which a leader has asked for what tasks use.
    pub(crate) usage_session: Option<u64>,
    /// The newest stream whose leader knows generations and standbys.
    pub(crate) resizing_session: Option<u64>,
    pub(crate) standbys: crate::standby::Standbys,
    pub(crate) lease: Lease,
    pub(crate) tasks: BTreeMap<TaskKey, Task>,
    /// Jobs that may have tasks which wait to be started.
    pub(crate) waiting: BTreeSet<JobId>,
    pub(crate) tombstones: BoundedMap<JobId, Epoch>,
    pub(crate) forgotten: BoundedMap<TaskKey, ()>,
    pub(crate) checkpoints: BTreeMap<(JobId, Epoch), AttemptCheckpoints>,
    pub(crate) gpus: GpuBook,
    pub(crate) attempts: HookBook,
    pub(crate) host: Option<HostReport>,
    /// Why the node takes no new tasks, by who says so.
    pub(crate) unfit: BTreeMap<Judge, String>,
    /// As last told.
    pub(crate) host_load: Option<HostLoad>,
    pub(crate) health: HealthBook,
    /// As last told; none before the shell has looked.
    pub(crate) copy_store: Option<CopyStore>,
    pub(crate) events: Vec<TaskEvent>,
    pub(crate) inventory_due: bool,
    /// As last told, see [`Input::WallClock`].
    pub(crate) wall_ahead_ms: i64,
    /// Since when the machine shuts down.
    pub(crate) shutdown_ms: Option<u64>,
    /// A leader has ordered a reboot.
    pub(crate) is_rebooting: bool,
    /// Time of the last step.
    awake_ms: u64,
    reported_ms: u64,
    inventory_at_ms: u64,
    progress_at_ms: u64,
}

impl AgentCore {
    /// An agent that has just started; `fence` is what [`Effect::SaveFence`] last said.
    pub fn new(config: AgentConfig, fence: Fence, now_ms: u64) -> Self {
        Self {
            config,
            fence,
            masters: KnownMasters::default(),
            incarnation: None,
            session: None,
            registered: false,
            usage_session: None,
            resizing_session: None,
            standbys: Default::default(),
            lease: Lease::new(now_ms, config.lease_ms),
            tasks: BTreeMap::new(),
            waiting: BTreeSet::new(),
            tombstones: BoundedMap::new(TOMBSTONES),
            forgotten: BoundedMap::new(FORGOTTEN),
            checkpoints: BTreeMap::new(),
            gpus: GpuBook::default(),
            attempts: HookBook::default(),
            host: None,
            unfit: BTreeMap::new(),
            host_load: None,
            health: HealthBook::default(),
            copy_store: None,
            events: Vec::new(),
            inventory_due: false,
            wall_ahead_ms: 0,
            shutdown_ms: None,
            is_rebooting: false,
            awake_ms: now_ms,
            reported_ms: now_ms,
            inventory_at_ms: now_ms,
            progress_at_ms: now_ms,
        }
    }

    /// The same agent, which remembers what [`Effect::SaveMasters`] last said: nothing of it if that is of another cluster.
    #[must_use]
    pub fn knowing(mut self, learned: KnownMasters) -> Self {
        self.masters = learned.of_cluster(self.fence);
        self
    }

    /// Takes one fact. `now_ms` never goes back. The lease is looked at first, so that a leader that speaks after it
    /// is over does not save the tasks that others may have replaced by then.
    pub fn step(&mut self, now_ms: u64, input: Input, effects: &mut Vec<Effect>) {
        self.gpus.now_ms = now_ms;
        self.enforce_lease(now_ms, effects);
        self.distrust_old_words(now_ms, effects);
        match input {
            Input::KeeperState { incarnation, tasks } => {
                self.on_keeper_state(now_ms, incarnation, tasks, effects)
            }
            Input::Connected { session } => self.on_connected(now_ms, session, effects),
            Input::Disconnected { session } => self.on_disconnected(session),
            Input::Directive { session, directive } => {
                self.on_directive(now_ms, session, *directive, effects)
            }
            Input::Prepared { key, result } => self.on_prepared(now_ms, key, result, effects),
            Input::Spawned { key, pid, at_ms } => self.on_spawned(now_ms, key, pid, at_ms, effects),
            Input::TaskExited { key, exit } => self.on_task_exited(key, exit, effects),
            Input::Greeted { key } => self.on_greeted(key, effects),
            Input::NotResumed { key } => self.events.push(TaskEvent::NotResumed(key)),
            Input::Figures(key, report) => self.on_figures(key, &report),
            Input::Progress { key, progress } => self.on_progress(key, progress),
            Input::CheckpointReported { key, checkpoint } => {
                self.on_checkpoint_reported(key, checkpoint, effects)
            }
            Input::CheckpointVerified {
                job,
                epoch,
                step,
                result,
            } => self.on_checkpoint_verified(job, epoch, step, result, effects),
            Input::HookEnded { run, result } => self.on_hook_ended(now_ms, run, result, effects),
            Input::PrologLacksAccount { run, why } => {
                self.on_no_account(now_ms, &run, why, effects)
            }
            Input::HostLoad(load) => self.on_host_load(load),
            Input::HostUsage(samples) => self.on_host_usage(samples),
            Input::SignalUnhandled(key) => self.on_signal_unhandled(now_ms, key),
            Input::Isolation(isolation) => self.on_isolation(isolation),
            Input::Fitness(result) => self.on_fitness(Judge::HealthCheck, result),
            Input::Room(result) => self.on_fitness(Judge::Room, result),
            Input::Fabric(result) => self.on_fitness(Judge::Fabric, result),
            Input::PortsDown(ports) => self.change_host(|host| host.ports_down = ports),
            Input::Shutdown(shuts_down) => self.on_shutdown(now_ms, shuts_down),
            Input::RebootFailed(why) => self.on_reboot_failed(&why),
            Input::Driver { check, fault } => self.on_driver(check, fault, effects),
            Input::Gpus { count } => self.on_gpus(count),
            Input::Gpu { gpu, fact } => self.on_gpu(gpu, fact, effects),
            Input::Xid { gpu, xid, at_ms } => self.on_xid(gpu, xid, at_ms),
            Input::Checked {
                check,
                passed,
                text,
            } => self.on_checked(check, passed, text),
            Input::CopyStore(store) => self.on_copy_store(store),
            Input::CopyFailed { checkpoint, reason } => self.on_copy_failed(checkpoint, reason),
            Input::WallClock { ahead_ms } => self.wall_ahead_ms = ahead_ms,
            Input::Probed { key, ready, live } => self.on_probed(now_ms, key, ready, live),
            Input::Membership(key, said) => self.on_membership(key, said),
            Input::Imports(key, said) => self.on_imports(key, said),
            Input::Standby { key, result } => self.on_standby(key, result, effects),
            Input::Tick => self.on_tick(now_ms, effects),
        }
        self.flush(now_ms, effects);
    }

    /// The newest directive accepted.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// Where the masters are, as far as leaders said so.
    pub fn masters(&self) -> &KnownMasters {
        &self.masters
    }

    /// True if the shell should look for a master: the keeper has answered and no stream stands.
    pub fn wants_connection(&self) -> bool {
        self.incarnation.is_some() && self.session.is_none()
    }

    /// Tasks that may have a process, in order.
    pub fn live(&self) -> impl Iterator<Item = TaskKey> {
        self.tasks
            .iter()
            .filter(|(_, t)| t.may_live())
            .map(|(k, _)| *k)
    }

    /// The first process of a task that runs and was not asked to stop.
    pub fn first_process(&self, key: TaskKey) -> Option<u32> {
        let task = self.tasks.get(&key).filter(|task| task.stop.is_none());
        task.and_then(Task::pid)
    }

    /// True while a task is on its way to its first process, which may run already.
    pub fn is_starting(&self, key: TaskKey) -> bool {
        let task = self.tasks.get(&key).filter(|task| task.stop.is_none());
        task.is_some_and(|task| {
            matches!(
                task.phase,
                Phase::Waiting(_) | Phase::Preparing(_) | Phase::Spawning(..)
            )
        })
    }

    /// Most tasks and records that it holds.
    pub fn most_tasks(&self) -> u32 {
        self.config.max_tasks
    }

    /// Tasks and records held.
    pub fn held(&self) -> usize {
        self.tasks.len()
    }

    /// The first process of a task that runs.
    pub fn pid_of(&self, key: TaskKey) -> Option<u32> {
        self.tasks.get(&key)?.pid()
    }

    /// True if the agent has this task and its process may still write.
    pub fn may_write(&self, key: TaskKey) -> bool {
        self.tasks.get(&key).is_some_and(|task| match task.phase {
            Phase::Waiting(_)
            | Phase::Preparing(_)
            | Phase::Spawning(..)
            | Phase::Running { .. } => true,
            Phase::Recording(_) | Phase::Leaving { .. } | Phase::Ended(_) => false,
        })
    }

    /// The other tasks of a task's attempt, each with whether it still waits to be prepared.
    pub fn siblings(&self, key: TaskKey) -> impl Iterator<Item = (TaskKey, bool)> {
        let rank = move |rank| TaskKey {
            rank: Rank(rank),
            ..key
        };
        let others = self.tasks.range(rank(0)..=rank(u32::MAX));
        let others = others.filter(move |(other, _)| **other != key);
        others.map(|(other, task)| (*other, matches!(task.phase, Phase::Waiting(_))))
    }

    fn on_tick(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        self.run_unanswered_epilogs(now_ms, effects);
        let wall_ms = now_ms.saturating_add_signed(self.wall_ahead_ms);
        for (key, task) in &mut self.tasks {
            let Phase::Running { since_ms, .. } = task.phase else {
                continue;
            };
            if let Some((signal, after_ms)) = task.memo.warning
                && wall_ms >= since_ms.saturating_add(after_ms)
            {
                let is_retry = task.stop.is_none()
                    && matches!(task.limit_signal, SignalState::Pending { retry_ms } if retry_ms <= now_ms);
                if is_retry || task.limit_signal == SignalState::Scheduled {
                    task.limit_signal = SignalState::Sent;
                    effects.push(Effect::Warn {
                        key: *key,
                        signal,
                        is_retry,
                    });
                }
            }
            if let Some(stop) = &mut task.stop
                && now_ms >= stop.kill_at_ms
            {
                stop.kill_at_ms = now_ms + KILL_AGAIN_MS;
                effects.push(Effect::Signal {
                    key: *key,
                    signal: StopSignal::Kill,
                    by_node: stop.by_node,
                });
            }
        }
        self.retry_for_gpus(effects);
        self.tick_health(now_ms, effects);
        self.tick_shutdown(now_ms, effects);
        self.tick_readiness(now_ms, effects);
        if now_ms >= self.progress_at_ms + self.config.progress_ms {
            self.progress_at_ms = now_ms;
            self.report_progress();
        }
        if now_ms >= self.inventory_at_ms + self.config.inventory_ms {
            self.inventory_due = true;
        }
    }

    /// The agent was frozen: what the leader says next on this stream may have been said before, and others may have been told
    /// otherwise since. On a new stream it knows that the node is there.
    fn distrust_old_words(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let lapse_ms = now_ms.saturating_sub(self.awake_ms);
        self.awake_ms = now_ms;
        let has_lease = || self.tasks.values().any(|t| t.memo.fence && t.may_live());
        if lapse_ms >= LAPSE_MS && self.registered && has_lease() {
            self.disconnect(effects);
        }
    }

    fn enforce_lease(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let lease = self.lease;
        if now_ms < lease.term_at_ms(u64::MAX) {
            return;
        }
        let due: Vec<(TaskKey, u64)> = self
            .tasks
            .iter()
            .filter(|(_, task)| task.memo.fence && now_ms >= lease.term_at_ms(task.memo.grace_ms))
            .map(|(key, _)| (*key, lease.kill_at_ms()))
            .collect();
        let reason = format!(
            "stopped by its node: no leader was heard for most of the lease of {} ms, and the job's rule for lost nodes is `fence`",
            lease.length_ms()
        );
        for (key, kill_at_ms) in due {
            let stop = Stop {
                kill_at_ms,
                reason: reason.clone(),
                by_node: true,
                asked_ms: now_ms,
            };
            self.stop_task(now_ms, key, stop, effects);
        }
    }

    /// Sees to it that a task ends: at once if it has no process, else TERM now and KILL at `order.kill_at_ms`.
    pub(crate) fn stop_task(
        &mut self,
        now_ms: u64,
        key: TaskKey,
        order: Stop,
        effects: &mut Vec<Effect>,
    ) {
        let Some(task) = self.tasks.get_mut(&key) else {
            return;
        };
        match &task.phase {
            Phase::Waiting(_) | Phase::Preparing(_) => {
                let exit = never_started(now_ms, &order.reason, order.by_node);
                self.record_exit(key, exit, effects);
            }
            Phase::Spawning(..) | Phase::Running { .. } => match &mut task.stop {
                Some(stop) => stop.kill_at_ms = stop.kill_at_ms.min(order.kill_at_ms),
                None => {
                    if matches!(task.phase, Phase::Running { .. }) {
                        ask_to_stop(key, &order, effects);
                    }
                    task.stop = Some(order);
                }
            },
            Phase::Recording(_) | Phase::Leaving { .. } | Phase::Ended(_) => {}
        }
    }

    /// Has the end of a task without a process recorded.
    pub(crate) fn record_exit(&mut self, key: TaskKey, exit: TaskExit, effects: &mut Vec<Effect>) {
        if let Some(task) = self.tasks.get_mut(&key) {
            task.phase = Phase::Recording(exit.clone());
            effects.push(Effect::PersistExit { key, exit });
        }
    }

    /// Sends what this step has to tell, or a heartbeat if one is due.
    fn flush(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let Some(session) = self.session.filter(|_| self.registered) else {
            // An inventory will say it all.
            self.events.clear();
            return;
        };
        let full_inventory = std::mem::take(&mut self.inventory_due);
        let events = if full_inventory {
            let mut events = std::mem::take(&mut self.events);
            // The inventory repeats all the others.
            events.retain(|event| {
                matches!(
                    event,
                    TaskEvent::Usage(..)
                        | TaskEvent::Readiness(..)
                        | TaskEvent::Described(..)
                        | TaskEvent::Completing(..)
                        | TaskEvent::CopyFailed { .. }
                        | TaskEvent::NotResumed { .. }
                )
            });
            self.inventory_at_ms = now_ms;
            events.extend(self.inventory());
            events
        } else {
            std::mem::take(&mut self.events)
        };
        let heartbeat = now_ms >= self.reported_ms + self.config.heartbeat_ms;
        if full_inventory || heartbeat || !events.is_empty() {
            self.reported_ms = now_ms;
            let report = AgentReport {
                full_inventory,
                events,
            };
            effects.push(Effect::Report { session, report });
        }
    }

    /// A stream stands: the first report on it is the registration.
    pub(crate) fn register(&mut self, now_ms: u64, effects: &mut Vec<Effect>) {
        let (Some(session), Some(incarnation)) = (self.session, self.incarnation) else {
            return;
        };
        self.events.clear();
        self.registered = true;
        self.inventory_due = false;
        self.inventory_at_ms = now_ms;
        self.reported_ms = now_ms;
        effects.push(Effect::Register {
            session,
            incarnation,
            fence: self.fence,
            inventory: AgentReport {
                full_inventory: true,
                events: self.inventory(),
            },
        });
    }
}

/// The end of a task that has had no process.
pub(crate) fn never_started(at_ms: u64, why: &str, node_fault: bool) -> TaskExit {
    TaskExit {
        code: -1,
        at_ms,
        reason: format!("never started: {why}"),
        node_fault,
        usage: None,
    }
}

/// Tells the task and signals its group.
pub(crate) fn ask_to_stop(key: TaskKey, stop: &Stop, effects: &mut Vec<Effect>) {
    effects.push(Effect::TellTask {
        key,
        message: TaskMessage::Stop {
            deadline_ms: stop.kill_at_ms,
            reason: stop.reason.clone(),
        },
    });
    effects.push(Effect::Signal {
        key,
        signal: StopSignal::Term,
        by_node: stop.by_node,
    });
}

/// All keys of a job.
pub(crate) fn job_range(job: JobId) -> std::ops::RangeInclusive<TaskKey> {
    epochs(job, Epoch(u32::MAX))
}

/// All keys of a job's attempts up to one.
pub(crate) fn epochs(job: JobId, through: Epoch) -> std::ops::RangeInclusive<TaskKey> {
    let key = |epoch, rank| TaskKey {
        job,
        epoch: Epoch(epoch),
        rank: Rank(rank),
    };
    key(0, 0)..=key(through.0, u32::MAX)
}
