//! The agent's state machine: its state, the `step` function, timers, task stops and reports to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use berth_agent_protocol::{AgentReport, MAX_TASKS, TaskEvent};
use berth_types::{
    CheckpointCopyStore, CheckpointKey, Epoch, ExitFlags, HostLoad, HostReport, JobId, Rank,
    TaskExit, TaskKey,
};

use crate::bounded_map::BoundedMap;
use crate::builds::BuildTracker;
use crate::checkpoints::AttemptCheckpoints;
use crate::disk::DiskLink;
use crate::effect::{AgentEffect, StopSignal, TaskMessage};
use crate::fence::Fence;
use crate::gpus::GpuTracker;
use crate::health::HealthTracker;
use crate::hooks::{EnabledHooks, HookTracker};
use crate::input::AgentInput;
use crate::input::AgentInput::{
    CheckpointReported, DriverChecked, GpuObserved, PrologLacksAccount, Spawned,
};
use crate::lease::LeaderLease;
use crate::masters::KnownMasters;
use crate::node_health::HealthSource::{self, DiskSpace, Fabric, HealthCheck};
use crate::notice::SignalState;
use crate::standby::StandbyPool;
use crate::task::{LocalPhase, LocalTask, NO_EXIT_CODE, StopRequest};
use crate::uploads::UploadTracker;

/// Older tombstones can be dropped: they guard only against directives that the fence rejects anyway.
const MAX_TOMBSTONES: usize = 8_192;
/// Number of forgotten task keys to retain, so that a late duplicate launch does not restart a task.
const MAX_FORGOTTEN: usize = 2 * MAX_TASKS as usize;
/// Pause between repeated KILLs of a group that does not go away.
const KILL_RETRY_MS: u64 = 1_000;

/// After this long without a step, buffered directives are too stale to renew the lease. Must stay below the margin
/// that masters add to the lease of a `fence` job.
const STALL_THRESHOLD_MS: u64 = 2_000;

/// Intervals, limits and capabilities of the agent core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AgentConfig {
    /// Maximum time between reports to the leader.
    pub heartbeat_ms: u64,
    /// Minimum time between progress reports.
    pub progress_ms: u64,
    /// Interval between reports of GPU readings.
    pub digest_ms: u64,
    /// Interval between full inventories, which make up for lost reports.
    pub inventory_ms: u64,
    /// Lease duration until a leader sets one.
    pub lease_ms: u64,
    /// Limit on tasks and exit records; further launches are rejected. All of them must fit in one 64 MiB registration.
    pub max_tasks: u32,
    pub hooks: EnabledHooks,
    /// Total memory limit for standbys.
    pub standby_bytes: u64,
    /// The operator has set up a health check.
    pub has_health_check: bool,
    /// The shell can carry out [`AgentEffect::Reboot`].
    pub can_reboot: bool,
    /// How long an idle, rented node outlasts the masters. `None` leaves that to the cluster, and 0 means for ever.
    pub power_off_after_ms: Option<u64>,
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
            hooks: EnabledHooks::default(),
            standby_bytes: 1 << 30,
            has_health_check: false,
            can_reboot: false,
            power_off_after_ms: None,
        }
    }
}

/// The decision logic of a node agent, free of I/O.
#[derive(Clone, Debug)]
pub struct AgentCore {
    pub(crate) config: AgentConfig,
    pub(crate) fence: Fence,
    pub(crate) masters: KnownMasters,
    /// The random ID of the keeper, the process that runs the tasks; `None` until it has reported its state.
    pub(crate) incarnation: Option<u64>,
    /// The open stream to a master.
    pub(crate) session: Option<u64>,
    /// The registration has been sent in this session.
    pub(crate) registered: bool,
    /// The latest session whose leader asked for usage reports.
    pub(crate) usage_session: Option<u64>,
    /// The last session whose leader understands ranks' reports.
    pub(crate) ranks_session: Option<u64>,
    pub(crate) idle_timeout_jobs: BTreeSet<JobId>,
    /// The latest session whose leader supports generations and standbys.
    pub(crate) resizing_session: Option<u64>,
    /// The latest session whose leader supports shards and uploads.
    pub(crate) stores_session: Option<u64>,
    pub(crate) standbys: StandbyPool,
    pub(crate) builds: BuildTracker,
    pub(crate) disk: DiskLink,
    pub(crate) lease: LeaderLease,
    pub(crate) tasks: BTreeMap<TaskKey, LocalTask>,
    /// Jobs that may have tasks which wait to be started.
    pub(crate) waiting_jobs: BTreeSet<JobId>,
    /// For each job, the epoch up to which no task may run any more.
    pub(crate) tombstones: BoundedMap<JobId, Epoch>,
    /// Ended tasks that a leader has told the agent to drop.
    pub(crate) forgotten: BoundedMap<TaskKey, ()>,
    pub(crate) checkpoints: BTreeMap<(JobId, Epoch), AttemptCheckpoints>,
    pub(crate) gpus: GpuTracker,
    pub(crate) hooks: HookTracker,
    pub(crate) host: Option<HostReport>,
    /// Reasons why the node takes no new tasks, by source.
    pub(crate) unhealthy: BTreeMap<HealthSource, String>,
    /// The host load last reported to the leader.
    pub(crate) host_load: Option<HostLoad>,
    pub(crate) health: HealthTracker,
    /// The checkpoint copies on this node; `None` until the shell has listed them.
    pub(crate) copy_store: Option<CheckpointCopyStore>,
    /// Copies that the leader has dropped while they are in use.
    pub(crate) obsolete_copies: BTreeSet<CheckpointKey>,
    pub(crate) uploads: UploadTracker,
    /// Queued for the report at the end of the current step.
    pub(crate) events: Vec<TaskEvent>,
    pub(crate) inventory_due: bool,
    /// Offset of the wall clock from the core's time; see [`AgentInput::WallClock`].
    pub(crate) wall_ahead_ms: i64,
    /// When the machine began to shut down.
    pub(crate) shutdown_ms: Option<u64>,
    /// The cloud has given notice that it will reclaim the machine.
    pub(crate) is_interrupted: bool,
    /// A leader has ordered a reboot.
    pub(crate) is_rebooting: bool,
    /// When the node last had a task or a directive.
    pub(crate) needed_ms: u64,
    last_step_ms: u64,
    last_report_ms: u64,
    last_inventory_ms: u64,
    last_progress_ms: u64,
}

impl AgentCore {
    /// `fence` is the value last persisted by [`AgentEffect::SaveFence`].
    pub fn new(config: AgentConfig, fence: Fence, now_ms: u64) -> Self {
        Self {
            config,
            fence,
            masters: KnownMasters::default(),
            incarnation: None,
            session: None,
            registered: false,
            usage_session: None,
            ranks_session: None,
            idle_timeout_jobs: BTreeSet::new(),
            resizing_session: None,
            stores_session: None,
            standbys: StandbyPool::default(),
            builds: BuildTracker::default(),
            disk: DiskLink::default(),
            lease: LeaderLease::new(now_ms, config.lease_ms),
            tasks: BTreeMap::new(),
            waiting_jobs: BTreeSet::new(),
            tombstones: BoundedMap::new(MAX_TOMBSTONES),
            forgotten: BoundedMap::new(MAX_FORGOTTEN),
            checkpoints: BTreeMap::new(),
            gpus: GpuTracker::default(),
            hooks: HookTracker::default(),
            host: None,
            unhealthy: BTreeMap::new(),
            host_load: None,
            health: HealthTracker::default(),
            copy_store: None,
            obsolete_copies: BTreeSet::new(),
            uploads: UploadTracker::new(),
            events: Vec::new(),
            inventory_due: false,
            wall_ahead_ms: 0,
            shutdown_ms: None,
            is_interrupted: false,
            is_rebooting: false,
            needed_ms: now_ms,
            last_step_ms: now_ms,
            last_report_ms: now_ms,
            last_inventory_ms: now_ms,
            last_progress_ms: now_ms,
        }
    }

    /// Restores the addresses last persisted by [`AgentEffect::SaveMasters`], unless they belong to another cluster.
    #[must_use]
    pub fn with_known_masters(mut self, learned: KnownMasters) -> Self {
        self.masters = learned.if_same_cluster(self.fence);
        self
    }

    /// Handles one input. `now_ms` must be monotonic.
    ///
    /// The lease is enforced first, so that a directive arriving after expiry cannot keep alive tasks that may already
    /// have been replaced.
    pub fn step(&mut self, now_ms: u64, input: AgentInput, effects: &mut Vec<AgentEffect>) {
        self.gpus.now_ms = now_ms;
        self.enforce_lease(now_ms, effects);
        self.reconnect_after_stall(now_ms, effects);
        self.dispatch(now_ms, input, effects);
        self.flush_events(now_ms, effects);
    }

    fn dispatch(&mut self, now_ms: u64, input: AgentInput, effects: &mut Vec<AgentEffect>) {
        match input {
            AgentInput::KeeperState { incarnation, tasks } => {
                self.on_keeper_state(now_ms, incarnation, tasks, effects)
            }
            AgentInput::Connected { session } => self.on_connected(now_ms, session, effects),
            AgentInput::Disconnected { session } => self.on_disconnected(session),
            AgentInput::Directive { session, directive } => {
                self.on_directive(now_ms, session, *directive, effects)
            }
            AgentInput::Prepared { key, result } => self.on_prepared(now_ms, key, result, effects),
            Spawned { key, pid, at_ms } => self.on_spawned(now_ms, key, pid, at_ms, effects),
            AgentInput::TaskExited { key, exit } => self.on_task_exited(key, exit, effects),
            AgentInput::TaskConnected { key } => self.on_task_connected(key, effects),
            AgentInput::NotResumed { key } => self.events.push(TaskEvent::NotResumed(key)),
            AgentInput::Metrics(key, report) => self.on_metrics(key, &report),
            AgentInput::Progress { key, progress } => self.on_progress(now_ms, key, progress),
            AgentInput::Rank(key, update) => self.on_rank_update(now_ms, key, *update),
            AgentInput::HookDisabled(key, text) => self.on_hook_disabled(key, text),
            AgentInput::ProcessesSampled(key, all) => self.on_processes_sampled(now_ms, key, &all),
            CheckpointReported { key, checkpoint } => self.on_checkpoint(key, checkpoint, effects),
            AgentInput::CheckpointVerified {
                job,
                epoch,
                step,
                result,
            } => self.on_checkpoint_verified(job, epoch, step, result, effects),
            AgentInput::ShardVerified(verdict) => self.on_shard_verified(now_ms, verdict, effects),
            AgentInput::UploadEnded { id, failure } => self.on_upload_ended(id, failure),
            AgentInput::HookEnded { run, result } => self.on_hook_end(now_ms, run, result, effects),
            PrologLacksAccount { run, error } => self.on_no_account(now_ms, &run, &error, effects),
            AgentInput::HostLoad(load) => self.on_host_load(load),
            AgentInput::HostUsage(samples) => self.on_host_usage(samples),
            AgentInput::IdleSamples(samples) => self.on_idle_samples(now_ms, &samples),
            AgentInput::Connections(tasks) => self.on_connections(now_ms, &tasks),
            AgentInput::SignalUnhandled(key) => self.on_signal_unhandled(now_ms, key),
            AgentInput::Isolation(isolation) => self.on_isolation(isolation),
            AgentInput::NodeHealth(result) => self.on_node_health(HealthCheck, result),
            AgentInput::DiskSpace(result) => self.on_node_health(DiskSpace, result),
            AgentInput::Fabric(result) => self.on_node_health(Fabric, result),
            AgentInput::Ports(hardware, gone_down) => self.on_ports(hardware, gone_down),
            AgentInput::Beacon(own) => self.update_host_report(|host| host.beacon = Some(own)),
            AgentInput::AddressProbed(result) => self.events.push(TaskEvent::AddressProbed(result)),
            AgentInput::Shutdown(shuts_down) => self.on_shutdown(now_ms, shuts_down),
            AgentInput::Interruption { left_ms } => self.on_interruption(now_ms, left_ms, effects),
            AgentInput::RebootFailed(reason) => self.on_reboot_failed(&reason),
            DriverChecked { check, fault } => self.on_driver_checked(check, fault, effects),
            AgentInput::DriverLoaded => self.on_driver_loaded(effects),
            AgentInput::GpuCount { count } => self.on_gpu_count(count),
            AgentInput::GpuReplaced { gpu } => self.on_gpu_replaced(gpu),
            GpuObserved { gpu, observation } => self.on_gpu_observed(gpu, observation, effects),
            AgentInput::Xid { gpu, xid, at_ms } => self.on_xid(gpu, xid, at_ms),
            AgentInput::Checked {
                check,
                passed,
                text,
            } => self.on_health_checked(check, passed, text),
            AgentInput::CopyStore(store) => self.on_copy_store(store),
            AgentInput::CopyFailed { checkpoint, reason } => self.on_copy_error(checkpoint, reason),
            AgentInput::OutputProgress(saved) => self.events.push(TaskEvent::OutputProgress(saved)),
            AgentInput::WallClock { ahead_ms } => self.wall_ahead_ms = ahead_ms,
            AgentInput::Probed { key, ready, live } => self.on_probed(now_ms, key, ready, live),
            AgentInput::Membership(key, membership) => self.on_membership(key, membership),
            AgentInput::Imports(key, imports) => self.on_imports(key, imports),
            AgentInput::Standby { key, result } => self.on_standby_result(key, result, effects),
            AgentInput::Build(input) => self.on_build_input(input),
            AgentInput::Disk(input) => self.on_disk_input(now_ms, input, effects),
            AgentInput::Tick => self.on_tick(now_ms, effects),
        }
    }

    /// The newest directive accepted.
    pub fn fence(&self) -> Fence {
        self.fence
    }

    /// The master addresses learned from leaders.
    pub fn masters(&self) -> &KnownMasters {
        &self.masters
    }

    /// True if the shell should connect to a master: the keeper has reported its state and no session is open.
    pub fn wants_connection(&self) -> bool {
        self.incarnation.is_some() && self.session.is_none()
    }

    /// Tasks that may have a process, in order.
    pub fn live_tasks(&self) -> impl Iterator<Item = TaskKey> {
        self.tasks
            .iter()
            .filter(|(_, task)| task.may_be_alive())
            .map(|(key, _)| *key)
    }

    /// True if a task that may have a process must stop when the lease expires.
    pub(crate) fn has_leased_tasks(&self) -> bool {
        self.tasks
            .values()
            .any(|task| task.meta.fence && task.may_be_alive())
    }

    /// The root process of a running task that has not been asked to stop.
    pub fn active_pid(&self, key: TaskKey) -> Option<u32> {
        let task = self.tasks.get(&key).filter(|task| task.stop.is_none());
        task.and_then(LocalTask::pid)
    }

    /// True while a task is being launched. Its process may already exist.
    pub fn is_starting(&self, key: TaskKey) -> bool {
        let task = self.tasks.get(&key).filter(|task| task.stop.is_none());
        task.is_some_and(|task| {
            matches!(
                task.phase,
                LocalPhase::Waiting(_) | LocalPhase::Preparing(_) | LocalPhase::Spawning(..)
            )
        })
    }

    pub fn max_tasks(&self) -> u32 {
        self.config.max_tasks
    }

    /// Number of tasks, including exit records that are not yet forgotten.
    pub fn task_count(&self) -> usize {
        self.tasks.len()
    }

    /// The root process of a running task.
    pub fn pid_of(&self, key: TaskKey) -> Option<u32> {
        self.tasks.get(&key)?.pid()
    }

    /// The other tasks of a task's attempt, each with whether it still waits to be prepared.
    pub fn siblings(&self, key: TaskKey) -> impl Iterator<Item = (TaskKey, bool)> {
        self.attempt_tasks((key.job, key.epoch))
            .filter(move |(other, _)| **other != key)
            .map(|(other, task)| (*other, task.is_waiting()))
    }

    pub(crate) fn attempt_tasks(
        &self,
        (job, epoch): (JobId, Epoch),
    ) -> impl DoubleEndedIterator<Item = (&TaskKey, &LocalTask)> {
        let key = |rank| TaskKey { job, epoch, rank };
        self.tasks.range(key(Rank(0))..=key(Rank(u32::MAX)))
    }

    fn on_tick(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        self.run_overdue_epilogs(now_ms, effects);
        self.send_due_signals(now_ms, effects);
        self.retry_gpu_waiters(effects);
        self.tick_health(now_ms, effects);
        self.tick_shutdown(now_ms, effects);
        self.power_off_if_abandoned(now_ms, effects);
        self.tick_readiness(now_ms, effects);
        self.expire_shards(now_ms, effects);
        self.drop_unused_copies(effects);
        if now_ms >= self.last_progress_ms + self.config.progress_ms {
            self.last_progress_ms = now_ms;
            self.report_progress();
            self.report_ranks(now_ms);
        }
        if now_ms >= self.last_inventory_ms + self.config.inventory_ms {
            self.inventory_due = true;
        }
    }

    /// Sends time-limit warnings, and kills the tasks whose grace period is over.
    fn send_due_signals(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        // Start times come from the keeper, which uses the wall clock.
        let wall_ms = now_ms.saturating_add_signed(self.wall_ahead_ms);
        for (key, task) in &mut self.tasks {
            let LocalPhase::Running { since_ms, .. } = task.phase else {
                continue;
            };
            if let Some((signal, after_ms)) = task.meta.warning
                && wall_ms >= since_ms.saturating_add(after_ms)
            {
                let is_retry = task.stop.is_none()
                    && matches!(task.limit_signal, SignalState::Pending { retry_ms } if retry_ms <= now_ms);
                if is_retry || task.limit_signal == SignalState::Scheduled {
                    task.limit_signal = SignalState::Sent;
                    effects.push(AgentEffect::SendLimitSignal {
                        key: *key,
                        signal,
                        is_retry,
                    });
                }
            }
            if let Some(stop) = &mut task.stop
                && now_ms >= stop.kill_at_ms
            {
                stop.kill_at_ms = now_ms + KILL_RETRY_MS;
                effects.push(AgentEffect::Signal {
                    key: *key,
                    signal: StopSignal::Kill,
                    by_node: stop.by_node,
                });
            }
        }
    }

    /// Drops the session if the agent was frozen. Buffered directives may be stale, and the leader may have moved the
    /// tasks since. A new session proves to the leader that the node is alive.
    fn reconnect_after_stall(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        let stalled_ms = now_ms.saturating_sub(self.last_step_ms);
        self.last_step_ms = now_ms;
        if stalled_ms >= STALL_THRESHOLD_MS && self.registered && self.has_leased_tasks() {
            self.disconnect(effects);
        }
    }

    /// Stops the tasks of `fence` jobs early enough that they are gone when the lease expires.
    fn enforce_lease(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        let lease = self.lease;
        // No task is due before one with an unlimited grace period would be.
        if now_ms < lease.term_at_ms(u64::MAX) {
            return;
        }
        let due: Vec<TaskKey> = self
            .tasks
            .iter()
            .filter(|(_, task)| task.meta.fence && now_ms >= lease.term_at_ms(task.meta.grace_ms))
            .map(|(key, _)| *key)
            .collect();
        let reason = format!(
            "stopped by its node: no leader was heard for most of the lease of {} ms, and the job's rule for lost nodes is `fence`",
            lease.length_ms()
        );
        for key in due {
            let stop = StopRequest {
                kill_at_ms: lease.kill_at_ms(),
                reason: reason.clone(),
                by_node: true,
                requested_ms: now_ms,
                filled_disk: false,
                lease_expired: true,
                scope: None,
            };
            self.stop_task(now_ms, key, stop, effects);
        }
    }

    /// Stops a task: immediately if it has no process, otherwise with SIGTERM now and SIGKILL at `request.kill_at_ms`.
    pub(crate) fn stop_task(
        &mut self,
        now_ms: u64,
        key: TaskKey,
        request: StopRequest,
        effects: &mut Vec<AgentEffect>,
    ) {
        let Some(task) = self.tasks.get_mut(&key) else {
            return;
        };
        match &task.phase {
            LocalPhase::Waiting(_) | LocalPhase::Preparing(_) => {
                let mut exit = never_started(now_ms, &request.reason, request.by_node);
                exit.set_flags(|flags| request.mark(flags));
                self.record_exit(key, exit, effects);
            }
            LocalPhase::Spawning(..) | LocalPhase::Running { .. } => match &mut task.stop {
                // A second request can only bring the kill forward.
                Some(stop) => stop.kill_at_ms = stop.kill_at_ms.min(request.kill_at_ms),
                None => {
                    // A task that is still spawning is signalled by `on_spawned`.
                    if matches!(task.phase, LocalPhase::Running { .. }) {
                        request_stop(key, &request, effects);
                    }
                    task.stop = Some(request);
                }
            },
            LocalPhase::Recording(_) | LocalPhase::Leaving { .. } | LocalPhase::Ended(_) => {}
        }
    }

    /// Asks the keeper to record the exit of a task that has no process.
    pub(crate) fn record_exit(
        &mut self,
        key: TaskKey,
        exit: TaskExit,
        effects: &mut Vec<AgentEffect>,
    ) {
        if let Some(task) = self.tasks.get_mut(&key) {
            task.phase = LocalPhase::Recording(exit.clone());
            effects.push(AgentEffect::PersistExit { key, exit });
        }
    }

    /// Sends the queued events, or a heartbeat if one is due.
    fn flush_events(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        let session = match self.session {
            Some(session) if self.registered => session,
            _ => {
                // The next registration carries a full inventory.
                self.events.clear();
                return;
            }
        };
        let full_inventory = std::mem::take(&mut self.inventory_due);
        let mut events = std::mem::take(&mut self.events);
        if full_inventory {
            // Keep only the events that the inventory does not cover.
            events.retain(|event| {
                matches!(
                    event,
                    TaskEvent::Usage(..)
                        | TaskEvent::Readiness(..)
                        | TaskEvent::Described(..)
                        | TaskEvent::Completing(..)
                        | TaskEvent::CopyFailed { .. }
                        | TaskEvent::UploadEnded(..)
                        | TaskEvent::Builds(..)
                        | TaskEvent::FileOwners(..)
                        | TaskEvent::AddressProbed(..)
                        | TaskEvent::Ranks(..)
                        | TaskEvent::Activity(..)
                        | TaskEvent::NotResumed { .. }
                )
            });
            self.last_inventory_ms = now_ms;
            events.extend(self.inventory(now_ms));
        }

        let is_heartbeat_due = now_ms >= self.last_report_ms + self.config.heartbeat_ms;
        if full_inventory || is_heartbeat_due || !events.is_empty() {
            self.last_report_ms = now_ms;
            let report = AgentReport {
                full_inventory,
                events,
            };
            effects.push(AgentEffect::Report { session, report });
        }
    }

    /// Sends the registration, which is the first report of a session.
    pub(crate) fn register(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        let (Some(session), Some(incarnation)) = (self.session, self.incarnation) else {
            return;
        };
        self.events.clear();
        self.registered = true;
        self.inventory_due = false;
        self.last_inventory_ms = now_ms;
        self.last_report_ms = now_ms;
        effects.push(AgentEffect::Register {
            session,
            incarnation,
            fence: self.fence,
            inventory: AgentReport {
                full_inventory: true,
                events: self.inventory(now_ms),
            },
        });
    }
}

/// Builds the exit record of a task that never had a process.
fn never_started(at_ms: u64, reason: &str, node_fault: bool) -> TaskExit {
    TaskExit {
        code: NO_EXIT_CODE,
        at_ms,
        reason: format!("never started: {reason}"),
        node_fault,
        usage: None,
        flags: Some(ExitFlags::default()),
    }
}

/// Builds the exit record of a task that this node was unable to start.
pub(crate) fn node_failed_to_start(at_ms: u64, reason: &str) -> TaskExit {
    never_started(at_ms, reason, true)
}

/// Sends the task a stop message, and its process group SIGTERM.
pub(crate) fn request_stop(key: TaskKey, stop: &StopRequest, effects: &mut Vec<AgentEffect>) {
    effects.push(AgentEffect::SendToTask {
        key,
        message: TaskMessage::Stop {
            deadline_ms: stop.kill_at_ms,
            reason: stop.reason.clone(),
        },
    });
    effects.push(AgentEffect::Signal {
        key,
        signal: StopSignal::Term,
        by_node: stop.by_node,
    });
}

/// The range of all task keys of a job.
pub(crate) fn job_range(job: JobId) -> RangeInclusive<TaskKey> {
    epoch_range(job, Epoch(u32::MAX))
}

/// The range of a job's task keys up to and including epoch `through`.
pub(crate) fn epoch_range(job: JobId, through: Epoch) -> RangeInclusive<TaskKey> {
    let key = |epoch, rank| TaskKey { job, epoch, rank };
    key(Epoch(0), Rank(0))..=key(through, Rank(u32::MAX))
}
