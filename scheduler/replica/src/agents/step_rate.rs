//! Monitors the step rate of running attempts: detects stragglers and hangs, and mitigates them.
//!
//! ```text
//! steps --none for too long--> hangs (event, stacks are logged) --none for the job's `hang_timeout`--> attempt ends
//!   ^-----------a step-----------'
//! ```
//! Only batch splits are replicated. A new leader reads the step time from the job's record, and relearns the rest.

mod batch_splits;
mod event_text;
mod mitigation;
mod mitigation_history;

use std::collections::{BTreeMap, BTreeSet};

use berth_api::views::RankProgress;
use berth_types::{
    Epoch, HealthEvidence, HealthFinding, HealthSymptom, HostLoad, JobId, NodeId, Rank, TaskKey,
    TaskProgress,
};

use super::AgentTracker;
use super::task_validity::current_attempt;
use super::timers::KeyedTimers;
use crate::launch::task_key;
use crate::leader::Leader;
use crate::stragglers::{HangDetector, SlowdownChange, SlowdownThresholds, StragglerDetector};
use batch_splits::BatchSplitProgress;
use berth_state::command::{Command, StragglerDelay, StragglerEvent};
use berth_state::{Job, State};
use mitigation::PendingSplit;
use mitigation_history::MitigationHistory;

/// An attempt is ended after this long without a step. The default applies only if its ranks report step times, since
/// others cannot announce pauses.
const DEFAULT_HANG_TIMEOUT_MS: u64 = 600_000;
/// A node that has been silent for longer may have unreported steps.
const MAX_REPORT_AGE_MS: u64 = 2_500;
/// The number of jobs with stragglers on one node at which the node is blamed.
const MIN_SLOWED_JOBS: usize = 2;
/// How often the time lost to stragglers is logged.
const ACCOUNTING_INTERVAL_MS: u64 = 10_000;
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
}

/// Straggler and hang detection for one attempt.
struct AttemptMonitor {
    epoch: Epoch,
    generation: u32,
    stragglers: StragglerDetector,
    hang_detector: HangDetector,
    steps: BTreeMap<Rank, NewestStep>,
    first_report_ms: u64,
    /// The last event emitted for the current hang.
    hang: Option<StragglerEvent>,
    /// Ranks that support uneven batch splits.
    balancing_ranks: BTreeSet<Rank>,
    /// A batch split that has not taken effect yet.
    pending_split: Option<PendingSplit>,
    splits: BatchSplitProgress,
    /// Where training stood when a slowdown was last detected.
    slow_since: TimedStep,
    /// The time up to which straggler losses have been logged.
    accounted_ms: u64,
}

/// The last step that a rank has reported, and how long it took.
struct NewestStep {
    step: u64,
    step_us: Option<u64>,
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
    pub(super) fn on_progress(
        &mut self,
        now_ms: u64,
        job: &Job,
        key: TaskKey,
        progress: &TaskProgress,
    ) {
        let Some(attempt) = &job.attempt else { return };
        // After a regroup, the rank that the program sees differs from the task's.
        let Some(member_rank) = attempt.member_rank(key.rank) else {
            return;
        };
        let (generation, ranks) = attempt.generation_and_size();
        let new_monitor = || AttemptMonitor {
            epoch: key.epoch,
            generation,
            stragglers: StragglerDetector::new(ranks, SlowdownThresholds::default()),
            hang_detector: HangDetector::with_step_time(
                job.progress.as_ref().and_then(|progress| progress.step_us),
            ),
            steps: BTreeMap::new(),
            first_report_ms: now_ms,
            hang: None,
            balancing_ranks: BTreeSet::new(),
            pending_split: None,
            splits: BatchSplitProgress::default(),
            slow_since: TimedStep {
                step: 0,
                at_ms: now_ms,
            },
            accounted_ms: now_ms,
        };
        let monitor = self.attempts.entry(key.job).or_insert_with(new_monitor);
        if (monitor.epoch, monitor.generation) != (key.epoch, generation) {
            *monitor = new_monitor();
        }

        monitor
            .hang_detector
            .on_progress(now_ms, key.rank, progress);
        self.timers.wake(key.job);
        let newest = NewestStep {
            step: progress.step,
            step_us: progress.step_us,
        };
        monitor.steps.insert(key.rank, newest);
        if progress.balances {
            monitor.balancing_ranks.insert(key.rank);
        }
        if let Some(times) = progress.times {
            monitor.stragglers.report(member_rank, progress.step, times);
        }
    }

    pub(super) fn on_job_changed(&mut self, job: JobId) {
        if self.attempts.contains_key(&job) {
            self.timers.wake(job);
        }
    }

    pub(super) fn forget(&mut self, job: JobId) {
        self.mitigations.remove(&job);
    }

    pub(super) fn on_host_load(&mut self, node: NodeId, load: HostLoad) {
        self.host_loads.insert(node, load);
    }

    /// Nodes that have begun to slow several jobs down, each with its job count. `due` includes every slow job.
    fn new_slow_nodes(&mut self, state: &State, due: &[JobId]) -> Vec<(NodeId, usize)> {
        let mut jobs_by_node: BTreeMap<NodeId, BTreeSet<JobId>> = BTreeMap::new();
        for (id, monitor) in due.iter().filter_map(|id| self.attempts.get_key_value(id)) {
            for slowdown in monitor.stragglers.slowdowns() {
                if slowdown.cause.is_node_related()
                    && let Some(rank) = slowdown.rank
                    && let Some(node) = state.job(*id).and_then(|job| node_of(job, rank))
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
    /// The ranks of a job's current attempt that have reported steps.
    pub(crate) fn rank_step_rates(&self, job: &Job) -> Vec<RankProgress> {
        let Some(monitor) = self.agents.step_rates.attempts.get(&job.id) else {
            return Vec::new();
        };
        let Some(attempt) = current_attempt(self.state, job.id, monitor.epoch) else {
            return Vec::new();
        };
        let slowdowns = monitor.stragglers.slowdowns();
        let causes: BTreeMap<_, _> = slowdowns
            .filter_map(|slow| Some((slow.rank?, slow.cause)))
            .collect();
        let cause_of = |rank| causes.get(&attempt.member_rank(rank)?);
        let views = monitor
            .steps
            .iter()
            .map(|(&rank, &NewestStep { step, step_us })| RankProgress {
                rank: rank.0,
                step,
                step_us,
                straggler_reason: cause_of(rank).map_or_else(String::new, ToString::to_string),
            });
        views.collect()
    }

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
            let mut events = self.detect_step_rate_events(job, monitor, &tracker.host_loads);
            let history = tracker.mitigations.entry(*id).or_default();
            if let Some(event) = history.measure_gain(monitor) {
                events.push(event);
            }
            let relocation = monitor.mitigate(now_ms, state, job, history, &mut events);
            self.advance_split(job, monitor);

            for event in events {
                self.proposals.push(monitor.event_command(*id, event), None);
            }
            if let Some(command) = monitor.account_lost_time(now_ms, *id) {
                self.proposals.push(command, None);
            }
            tracker.timers.set(*id, monitor.next_poll_ms(history));
            // Propose the move last, because events of a stopping attempt are dropped.
            if let Some(bundle) = relocation {
                self.propose_bundles(vec![bundle]);
            }
        }

        for (node, jobs) in tracker.new_slow_nodes(state, &due) {
            let evidence = HealthEvidence::Sign {
                sign: HealthSymptom::SlowsJobs,
                points: SLOW_NODE_POINTS,
                text: format!("{jobs} jobs have stragglers on this node"),
            };
            let gpu = None;
            self.propose_findings(node, vec![HealthFinding { gpu, evidence }]);
        }
        self.agents.step_rates = tracker;
    }

    /// Returns events for the slowdowns and hangs that have begun or ended. A new hang also requests stack dumps.
    fn detect_step_rate_events(
        &mut self,
        job: &Job,
        monitor: &mut AttemptMonitor,
        host_loads: &BTreeMap<NodeId, HostLoad>,
    ) -> Vec<StepRateEvent> {
        let mut events = Vec::new();
        let load_of = |rank| host_loads.get(&node_of(job, rank)?).copied();
        for change in monitor.stragglers.observe(load_of) {
            if matches!(change, SlowdownChange::Began(_)) {
                monitor.slow_since = monitor.last_step();
            }
            let event =
                event_text::slowdown_event(self.state, &self.agents.telemetry, job, &change);
            events.push(event);
        }
        if self.agents.all_nodes_reporting(job, self.now_ms)
            && let Some((kind, text)) = monitor.check_hang(self.now_ms, job)
        {
            if kind == StragglerEvent::Hangs {
                self.agents.request_stack_dumps(job);
            }
            events.push((kind, text));
        }
        events
    }
}

impl AttemptMonitor {
    fn last_step(&self) -> TimedStep {
        let (step, at_ms) = self.hang_detector.last_step();
        TimedStep { step, at_ms }
    }

    /// When the next timeout may expire. An attempt that is slow, hanging or being mitigated is polled on every tick.
    fn next_poll_ms(&self, history: &MitigationHistory) -> u64 {
        if self.hang.is_some()
            || self.pending_split.is_some()
            || history.is_measuring()
            || self.stragglers.slowdowns().next().is_some()
        {
            return 0;
        }
        self.hang_detector
            .deadline_ms()
            .min(self.accounted_ms + ACCOUNTING_INTERVAL_MS)
    }

    fn event_command(&self, job: JobId, (note, text): StepRateEvent) -> Command {
        Command::RecordPace {
            job,
            epoch: self.epoch,
            note,
            text,
        }
    }

    /// The ledger entry for the time lost to stragglers since the last one, if it is due.
    fn account_lost_time(&mut self, now_ms: u64, job: JobId) -> Option<Command> {
        if self.accounted_ms + ACCOUNTING_INTERVAL_MS > now_ms {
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

    /// Returns an event if the attempt has begun to hang, timed out, or recovered.
    fn check_hang(&mut self, now_ms: u64, job: &Job) -> Option<StepRateEvent> {
        let Some(silent_ms) = self.hang_detector.hung_for_ms(now_ms) else {
            let was_hanging = self.hang.take().is_some();
            let text = "is making progress again";
            return was_hanging.then(|| (StragglerEvent::Recovered, text.to_owned()));
        };
        let has_timed_out = match job.spec.restart.hang_timeout_ms {
            Some(timeout_ms) => silent_ms >= timeout_ms,
            None => self.stragglers.is_reporting() && silent_ms >= DEFAULT_HANG_TIMEOUT_MS,
        };
        // `Hangs` only warns, while `Hung` ends the attempt.
        let kind = if has_timed_out {
            StragglerEvent::Hung
        } else {
            StragglerEvent::Hangs
        };
        if self.hang == Some(kind) {
            return None;
        }
        self.hang = Some(kind);
        Some((kind, event_text::hang_text(&self.hang_detector, silent_ms)))
    }
}

impl AgentTracker {
    /// Whether every node of the job's attempt has reported recently.
    fn all_nodes_reporting(&self, job: &Job, now_ms: u64) -> bool {
        let is_reporting = |node: &NodeId| {
            let last_seen_ms = self.last_seen_ms.get(node).copied().unwrap_or(0);
            self.is_connected(*node) && last_seen_ms + MAX_REPORT_AGE_MS >= now_ms
        };
        let mut tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
        tasks.all(|task| is_reporting(&task.placement.node))
    }

    /// Asks every rank to write its stack traces to its log.
    fn request_stack_dumps(&mut self, job: &Job) {
        let Some(attempt) = &job.attempt else {
            return;
        };
        for task in attempt.workers() {
            let key = task_key(job, attempt, task);
            if let Some((id, session)) = self.session_of(task.placement.node) {
                session.outbox.show_stacks.push(key);
                self.dirty_sessions.insert(id);
            }
        }
    }
}

/// False once the attempt has regrouped, or has lost a member.
fn is_membership_stable(state: &State, job: JobId, generation: u32) -> bool {
    let current = state.job(job).and_then(|job| job.generation());
    current.is_none_or(|current| current.number == generation && current.loss.is_none())
}

fn node_of(job: &Job, rank: usize) -> Option<NodeId> {
    let attempt = job.attempt.as_ref()?;
    attempt.workers().nth(rank).map(|task| task.placement.node)
}
