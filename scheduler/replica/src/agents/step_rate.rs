//! Monitors the step rate of running attempts: detects stragglers and hangs, and mitigates them.
//!
//! The unit is the process: a task may run several, each with its own rank in the training (`ranks`).
//!
//! Only batch splits are replicated. A new leader reads the step time from the job's record, and relearns the rest.

mod batch_splits;
mod disabled_hooks;
mod event_text;
mod hangs;
mod low_power;
mod mitigation;
mod mitigation_history;
mod ranks;
mod views;

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{
    AttemptPhase, Epoch, HealthEvidence, HealthFinding, HealthSymptom, HostLoad, JobId,
    MAX_RANKS_PER_TASK, MAX_STEP_SAMPLES, NodeId, Rank, RankReport, TaskActivity, TaskKey,
    TaskProgress, TaskRecord,
};

use super::task_validity::current_attempt;
use super::timers::KeyedTimers;
use crate::leader::Leader;
use crate::stragglers::{NodeBlame, SlowdownChange, SlowdownThresholds, StragglerDetector};
use batch_splits::BatchSplitProgress;
use berth_state::command::{Command, StragglerDelay, StragglerEvent};
use berth_state::{Job, JobKind, State};
use disabled_hooks::DisabledHooks;
use hangs::HangWatch;
use low_power::AttemptPower;
use mitigation::PendingSplit;
use mitigation_history::MitigationHistory;
use ranks::RankTable;

/// The number of jobs with stragglers on one node at which the node is blamed.
const MIN_SLOWED_JOBS: usize = 2;
/// How often the time lost to stragglers is logged.
const ACCOUNTING_INTERVAL_MS: u64 = 10_000;
const LAST_ACCOUNTING_INTERVAL_MS: u64 = 1_000;
/// Added to the health score of a node that slows several jobs down.
const SLOW_NODE_POINTS: u32 = 500;

/// The step-rate monitors of all running attempts.
#[derive(Default)]
pub(super) struct StepRateTracker {
    attempts: BTreeMap<JobId, AttemptMonitor>,
    /// When each attempt is next polled.
    timers: KeyedTimers<JobId>,
    /// The CPU and memory contention on each node.
    host_loads: BTreeMap<NodeId, HostLoad>,
    /// Nodes that have already been reported for slowing several jobs down.
    slow_nodes: BTreeSet<NodeId>,
    mitigations: BTreeMap<JobId, MitigationHistory>,
    power: BTreeMap<JobId, AttemptPower>,
    pub(super) disabled_hooks: DisabledHooks,
}

/// Straggler and hang detection for one attempt.
struct AttemptMonitor {
    epoch: Epoch,
    generation: u32,
    ranks: RankTable,
    stragglers: StragglerDetector,
    hangs: HangWatch,
    first_progress_ms: Option<u64>,
    /// A batch split that the ranks have not confirmed yet.
    pending_split: Option<PendingSplit>,
    splits: BatchSplitProgress,
    /// Where training stood when a slowdown was last detected.
    slow_since: TimedStep,
    /// The time up to which straggler losses have been logged.
    accounted_ms: u64,
}

/// A step number, and when it was reported.
#[derive(Clone, Copy)]
struct TimedStep {
    step: u64,
    at_ms: u64,
}

/// An event's kind, and its text for users.
type StepRateEvent = (StragglerEvent, String);

impl StepRateTracker {
    /// A new leader's tracker. Attempts with a timeout of their own are watched even if they never report.
    pub(super) fn new(state: &State, now_ms: u64) -> Self {
        let mut tracker = Self::default();
        let placed = state.nodes.values().flat_map(|node| node.jobs.keys());
        for job in placed.filter_map(|id| state.job(*id)) {
            tracker.watch_if_timed(now_ms, job);
        }
        tracker
    }

    /// The monitor of the job's current attempt and generation, which is polled at the next tick.
    fn monitor(&mut self, now_ms: u64, job: &Job) -> Option<&mut AttemptMonitor> {
        let attempt = job.attempt.as_ref()?;
        let (generation, _) = attempt.generation_and_size();
        let new_monitor = || AttemptMonitor::new(now_ms, job, attempt.epoch, generation);
        let monitor = self.attempts.entry(job.id).or_insert_with(new_monitor);
        if (monitor.epoch, monitor.generation) != (attempt.epoch, generation) {
            *monitor = new_monitor();
        }
        self.timers.wake(job.id);
        Some(monitor)
    }

    pub(super) fn on_progress(
        &mut self,
        now_ms: u64,
        job: &Job,
        key: TaskKey,
        progress: &TaskProgress,
    ) {
        let Some(monitor) = self.monitor(now_ms, job) else {
            return;
        };
        let stated = progress
            .process_rank
            .or(monitor.ranks.first_hooked(key.rank));
        let Some(rank) = monitor.admit(job, key, stated) else {
            return;
        };
        monitor.first_progress_ms.get_or_insert(now_ms);
        monitor.hangs.detector.on_progress(now_ms, rank, progress);
        monitor.ranks.on_progress(rank, progress);
        if let Some(times) = progress.times {
            monitor
                .stragglers
                .report(rank as usize, progress.step, times);
        }
        if progress.pause_ms.is_some() {
            monitor.stragglers.report_pause(progress.step);
        }
    }

    pub(super) fn on_ranks(
        &mut self,
        now_ms: u64,
        job: &Job,
        key: TaskKey,
        reports: &[RankReport],
    ) {
        // A server waits for requests, and has probes of its own.
        if !is_training_kind(job) {
            return;
        }
        let Some(monitor) = self.monitor(now_ms, job) else {
            return;
        };
        for report in reports.iter().take(MAX_RANKS_PER_TASK) {
            if report.is_active {
                monitor.hangs.detector.on_sign_of_life(now_ms);
            }
            // A process without hooks only announces a pause before its first step, or names hooks that are off.
            if report.world_size == 0 {
                continue;
            }
            let Some(rank) = monitor.admit(job, key, Some(report.rank)) else {
                continue;
            };
            monitor.hangs.on_rank_report(report, max_ranks(job));
            monitor.ranks.on_rank_report(rank, report);
            let samples = &report.samples[..report.samples.len().min(MAX_STEP_SAMPLES)];
            monitor
                .stragglers
                .report_samples(rank as usize, report.stage, samples);
        }
    }

    pub(super) fn on_activity(&mut self, now_ms: u64, key: TaskKey, activity: TaskActivity) {
        if let Some(monitor) = self.attempts.get_mut(&key.job)
            && monitor.epoch == key.epoch
        {
            monitor.hangs.on_activity(now_ms, key.rank, activity);
            self.timers.wake(key.job);
        }
    }

    /// `job` is `None` once it has left the state.
    pub(super) fn on_job_changed(&mut self, now_ms: u64, id: JobId, job: Option<&Job>) {
        if self.attempts.contains_key(&id) {
            self.timers.wake(id);
        }
        if job.is_none_or(|job| job.attempt.is_none()) {
            self.power.remove(&id);
            self.disabled_hooks.forget(id);
        }
        match job {
            Some(job) => self.watch_if_timed(now_ms, job),
            None => _ = self.mitigations.remove(&id),
        }
    }

    fn watch_if_timed(&mut self, now_ms: u64, job: &Job) {
        if job.spec.restart.hang_timeout_ms.is_some()
            && let Some(attempt) = &job.attempt
            && attempt.phase == AttemptPhase::Running
            && is_training_kind(job)
            && lockstep_tasks(job).next().is_some()
        {
            self.monitor(now_ms, job);
        }
    }

    pub(super) fn on_host_load(&mut self, node: NodeId, load: HostLoad) {
        self.host_loads.insert(node, load);
    }

    /// Nodes that have begun to slow several jobs down, each with its job count. `due` includes every slow job.
    fn new_slow_nodes(&mut self, state: &State, due: &[JobId]) -> Vec<(NodeId, usize)> {
        let mut jobs_by_node: BTreeMap<NodeId, BTreeSet<JobId>> = BTreeMap::new();
        for (id, monitor) in due.iter().filter_map(|id| self.attempts.get_key_value(id)) {
            for slowdown in monitor.stragglers.slowdowns() {
                if slowdown.node_blame > NodeBlame::Unproven
                    && let Some(rank) = slowdown.rank
                    && let Some(node) = state
                        .job(*id)
                        .and_then(|job| monitor.ranks.node_of(job, rank))
                {
                    jobs_by_node.entry(node).or_default().insert(*id);
                }
            }
        }
        jobs_by_node.retain(|_, jobs| jobs.len() >= MIN_SLOWED_JOBS);
        let new_nodes = jobs_by_node
            .iter()
            .filter(|(node, _)| !self.slow_nodes.contains(node))
            .map(|(node, jobs)| (*node, jobs.len()))
            .collect();
        self.slow_nodes = jobs_by_node.into_keys().collect();
        new_nodes
    }
}

impl Leader<'_> {
    /// Checks the attempts that have reported, changed or gone silent, and proposes events and mitigations.
    pub(crate) fn poll_step_rates(&mut self) {
        let state = self.state;
        let now_ms = self.now_ms;
        // Taken out until the end, so that its monitors can be borrowed alongside `self`.
        let mut tracker = std::mem::take(&mut self.agents.step_rates);
        let due = tracker.timers.take_due(now_ms);
        for id in &due {
            let monitor = tracker.attempts.get_mut(id).filter(|monitor| {
                current_attempt(state, *id, monitor.epoch).is_some()
                    && is_membership_stable(state, *id, monitor.generation)
            });
            let (Some(monitor), Some(job)) = (monitor, state.job(*id)) else {
                tracker.attempts.remove(id);
                continue;
            };
            let mut events = self.detect_slowdowns(job, monitor, &tracker.host_loads);
            let hang_poll_ms = self.watch_for_hang(job, monitor, &mut events);
            let history = tracker.mitigations.entry(*id).or_default();
            events.extend(history.measure_gain(job, monitor));
            // Otherwise the job's next restart would take it back there.
            for node in std::mem::take(&mut history.proven_slow) {
                self.blame_node(
                    node,
                    format!("job {id} is faster since it has left this node"),
                );
            }
            let relocation = monitor.mitigate(now_ms, state, job, history, &mut events);
            self.advance_split(job, monitor);

            for event in events {
                self.proposals
                    .push(event_command(*id, monitor.epoch, event), None);
            }
            // What an attempt has lost can be logged only until it ends.
            let is_ending = relocation.is_some() || job.is_checkpoint_requested();
            if let Some(command) = monitor.account_lost_time(now_ms, *id, is_ending) {
                self.proposals.push(command, None);
            }
            tracker
                .timers
                .set(*id, monitor.next_poll_ms().min(hang_poll_ms));
            // Propose the move last, because events of a stopping attempt are dropped.
            if let Some(bundle) = relocation {
                self.propose_bundles(vec![bundle]);
            }
        }

        for (node, jobs) in tracker.new_slow_nodes(state, &due) {
            self.blame_node(node, format!("{jobs} jobs have stragglers on this node"));
        }
        self.agents.step_rates = tracker;
    }

    fn blame_node(&mut self, node: NodeId, text: String) {
        let evidence = HealthEvidence::Sign {
            sign: HealthSymptom::SlowsJobs,
            points: SLOW_NODE_POINTS,
            text,
        };
        let gpu = None;
        self.propose_findings(node, vec![HealthFinding { gpu, evidence }]);
    }

    /// Returns events for the slowdowns that have begun or ended.
    fn detect_slowdowns(
        &self,
        job: &Job,
        monitor: &mut AttemptMonitor,
        host_loads: &BTreeMap<NodeId, HostLoad>,
    ) -> Vec<StepRateEvent> {
        let places = monitor
            .ranks
            .places(self.state, &self.agents.telemetry, job);
        monitor
            .stragglers
            .set_balances(monitor.ranks.all_balance(job));
        let changes = monitor
            .stragglers
            .observe(|rank| places.hardware(rank, host_loads));
        let events = changes
            .iter()
            .map(|change| event_text::slowdown_event(&places, change));
        let events = events.collect();
        if changes
            .iter()
            .any(|change| matches!(change, SlowdownChange::Began(_)))
        {
            monitor.slow_since = monitor.last_step();
        }
        events
    }
}

impl AttemptMonitor {
    fn new(now_ms: u64, job: &Job, epoch: Epoch, generation: u32) -> Self {
        Self {
            epoch,
            generation,
            ranks: RankTable::default(),
            stragglers: StragglerDetector::new(SlowdownThresholds::default()),
            hangs: HangWatch::new(now_ms, job),
            first_progress_ms: None,
            pending_split: None,
            splits: BatchSplitProgress::default(),
            slow_since: TimedStep {
                step: 0,
                at_ms: now_ms,
            },
            accounted_ms: now_ms,
        }
    }

    /// Enters a process under the rank that it has stated, or else under its task's. `None` if that is out of range.
    fn admit(&mut self, job: &Job, key: TaskKey, stated: Option<u32>) -> Option<u32> {
        let task_rank = job.attempt.as_ref()?.member_rank(key.rank)? as u32;
        // A task that resizes in place is one process, whose rank the log knows first.
        let stated = stated.filter(|_| job.generation().is_none());
        let rank = stated.unwrap_or(task_rank);
        if rank >= max_ranks(job) {
            return None;
        }
        let is_renumbered = self.ranks.admit(rank, key.rank);
        if is_renumbered {
            self.stragglers = StragglerDetector::new(SlowdownThresholds::default());
        }
        Some(rank)
    }

    fn last_step(&self) -> TimedStep {
        let (step, at_ms) = self.hangs.detector.last_step();
        TimedStep { step, at_ms }
    }

    /// An attempt that is slow or awaits a new split is polled on every tick.
    fn next_poll_ms(&self) -> u64 {
        if self.pending_split.is_some() || self.stragglers.slowdowns().next().is_some() {
            return 0;
        }
        self.accounted_ms + ACCOUNTING_INTERVAL_MS
    }

    /// The ledger entry for the time lost to stragglers since the last one, if it is due.
    fn account_lost_time(&mut self, now_ms: u64, job: JobId, is_ending: bool) -> Option<Command> {
        let interval_ms = if is_ending {
            LAST_ACCOUNTING_INTERVAL_MS
        } else {
            ACCOUNTING_INTERVAL_MS
        };
        if self.accounted_ms + interval_ms > now_ms {
            return None;
        }
        let since_ms = std::mem::replace(&mut self.accounted_ms, now_ms);
        let lost_ms = self.stragglers.take_lost_ms();
        let waited = StragglerDelay {
            epoch: self.epoch,
            since_ms,
            lost_ms,
        };
        (lost_ms > 0).then_some(Command::RecordStraggling { job, waited })
    }
}

fn event_command(job: JobId, epoch: Epoch, (note, text): StepRateEvent) -> Command {
    Command::RecordPace {
        job,
        epoch,
        note,
        text,
    }
}

fn is_training_kind(job: &Job) -> bool {
    matches!(
        job.kind(),
        JobKind::Command | JobKind::Script | JobKind::Allocation
    )
}

fn max_ranks(job: &Job) -> u32 {
    let tasks = job.attempt.as_ref().map_or(0, |attempt| attempt.size());
    u32::try_from(tasks * MAX_RANKS_PER_TASK).unwrap_or(u32::MAX)
}

/// The workers whose steps are those of the whole attempt. An independent task that falls behind is neither hung nor a
/// straggler.
fn lockstep_tasks(job: &Job) -> impl Iterator<Item = &TaskRecord> {
    let workers = job.attempt.iter().flat_map(|attempt| attempt.workers());
    workers.filter(|task| steps_in_lockstep(job, task.placement.rank))
}

pub(super) fn steps_in_lockstep(job: &Job, task: Rank) -> bool {
    let attempt = job.attempt.as_ref();
    let task = job.task_and_group(task);
    attempt.is_some_and(|attempt| attempt.tasks.len() == 1)
        || task.is_some_and(|(_, group)| group.gang && job.spec.is_in_main_world(group))
}

/// False once the attempt has regrouped, or has lost a member.
fn is_membership_stable(state: &State, job: JobId, generation: u32) -> bool {
    let current = state.job(job).and_then(|job| job.generation());
    current.is_none_or(|current| current.number == generation && current.loss.is_none())
}
