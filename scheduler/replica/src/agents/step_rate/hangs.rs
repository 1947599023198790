//! Decides when an attempt hangs.
//!
//! ```text
//! alive --silent--> probed --silent for unusually long--> hangs (event, stacks) --for its timeout--> attempt ends
//!   ^------------------'---------a sign of life-------------'
//! ```
//! Ranks report steps, batches, forward passes and checkpoint writes by themselves. Once they fall silent, the agents
//! are asked whether any process works with the CPU or the disk, and where each rank is.

use std::collections::BTreeMap;

use berth_agent_protocol::Directive;
use berth_state::command::StragglerEvent;
use berth_state::{Job, JobKind, State};
use berth_types::cluster_version::HANGS_SINCE;
use berth_types::{
    AttemptPhase, NodeId, Rank, RankPhase, RankReport, RankStatus, TaskActivity, TaskKey,
    TaskPhase, TaskRecord,
};

use super::super::AgentTracker;
use super::{AttemptMonitor, StepRateEvent, event_text, lockstep_tasks, steps_in_lockstep};
use crate::launch::has_default_hooks;
use crate::leader::Leader;
use crate::stragglers::{HangDetector, stuck_ranks};

const DEFAULT_TIMEOUT_MS: u64 = 600_000;
/// Before the first steps and at exit, the timeout is this much longer, and at least `MIN_START_UP_MS`.
const START_UP_ALLOWANCE_MS: u64 = 20_000;
const MIN_START_UP_MS: u64 = 60_000;
/// A script that announces no pauses is not reported sooner, unless its timeout is short.
const MIN_UNANNOUNCED_SILENCE_MS: u64 = 20_000;
/// An endless loop looks like work, so work alone extends a job's own timeout only to this multiple.
const MAX_WORK_FACTOR: u64 = 10;
/// Work counts only if it recurs within this time. An idle process too has a burst now and then, as when it is paged in.
const MAX_WORK_GAP_MS: u64 = 30_000;
/// The time between a warning and the attempt's end in which ranks write their stacks.
const STACKS_MS: u64 = 3_000;
/// Probing begins after this percentage of the silence that raises a warning.
const PROBE_FROM_PERCENT: u64 = 40;
const MIN_PROBE_INTERVAL_MS: u64 = 1_000;
const MAX_PROBE_INTERVAL_MS: u64 = 4_000;
/// A node that has been silent for longer may have unreported steps.
const MAX_REPORT_AGE_MS: u64 = 2_500;

pub(super) struct HangWatch {
    pub(super) detector: HangDetector,
    /// Some process has Berth's hooks, so spinning can be told from work.
    has_hooks: bool,
    /// A process with hooks has made a step.
    has_stepped: bool,
    world_size: u32,
    /// Each task's last answer to a probe, and its time.
    activity: BTreeMap<Rank, (u64, TaskActivity)>,
    /// When a process last worked with the CPU or the disk.
    worked_ms: u64,
    /// The same, even if it was a single burst.
    work_seen_ms: u64,
    probed_ms: u64,
    /// The last event of the current hang, and its time.
    announced: Option<(StragglerEvent, u64)>,
}

/// When an attempt's silence has consequences.
struct HangDeadlines {
    silent_since_ms: u64,
    probe_ms: u64,
    warn_ms: u64,
    end_ms: u64,
}

impl HangWatch {
    pub(super) fn new(now_ms: u64, job: &Job) -> Self {
        let step_us = job.progress.as_ref().and_then(|progress| progress.step_us);
        Self {
            detector: HangDetector::new(now_ms, step_us),
            has_hooks: false,
            has_stepped: false,
            world_size: 0,
            activity: BTreeMap::new(),
            worked_ms: 0,
            work_seen_ms: 0,
            probed_ms: 0,
            announced: None,
        }
    }

    pub(super) fn on_rank_report(&mut self, report: &RankReport, max_ranks: u32) {
        self.has_hooks = true;
        self.has_stepped |= report.step > 0;
        self.world_size = report.world_size.min(max_ranks);
    }

    pub(super) fn on_activity(&mut self, now_ms: u64, task: Rank, activity: TaskActivity) {
        // Writing the stacks is work too.
        let since_ms = self.activity.get(&task).map_or(0, |(at_ms, _)| *at_ms);
        let spans_dump = self
            .announced
            .is_some_and(|(_, at_ms)| since_ms < at_ms + STACKS_MS);
        if activity.has_worked && !spans_dump {
            let before_ms = std::mem::replace(&mut self.work_seen_ms, now_ms);
            if (MIN_PROBE_INTERVAL_MS / 2..=MAX_WORK_GAP_MS)
                .contains(&now_ms.saturating_sub(before_ms))
            {
                self.worked_ms = now_ms;
            }
        }
        self.activity.insert(task, (now_ms, activity));
    }

    /// Whether the attempt's own reports show that it is alive, or have raised a warning already.
    pub(super) fn is_accounted_for(&self, since_ms: u64) -> bool {
        self.announced.is_some() || self.detector.last_life_ms() >= since_ms
    }

    /// The live ranks, as far as they were probed during the current silence.
    fn statuses(&self, job: &Job) -> Vec<&RankStatus> {
        let answers = running_tasks(job).filter_map(|task| self.activity.get(&task.placement.rank));
        let current = answers.filter(|(at_ms, _)| *at_ms > self.detector.last_life_ms());
        current.flat_map(|(_, activity)| &activity.ranks).collect()
    }

    /// Whether every agent has lately looked at its tasks. Older agents cannot.
    fn is_probed(&self, now_ms: u64, job: &Job) -> bool {
        let is_recent = |(at_ms, _): &(u64, _)| at_ms + 2 * MAX_PROBE_INTERVAL_MS >= now_ms;
        running_tasks(job).all(|task| {
            self.activity
                .get(&task.placement.rank)
                .is_some_and(is_recent)
        })
    }

    /// A group of ranks that has made no step may be an idle inference server, unless the job has asked for the hooks
    /// or a rank waits for another.
    fn is_training(&self, state: &State, job: &Job, statuses: &[&RankStatus]) -> bool {
        let mut groups = job.spec.groups.iter();
        let is_waiting =
            |status: &&RankStatus| matches!(status.phase, RankPhase::Collective | RankPhase::Input);
        self.has_stepped
            || (self.world_size > 1
                && (statuses.iter().any(is_waiting)
                    || !groups.any(|group| has_default_hooks(state, job, group))))
    }

    /// The silence after which the attempt ends, if any does. `is_observed` says that live ranks are being probed.
    fn timeout_ms(state: &State, job: &Job, is_declared: bool, is_observed: bool) -> Option<u64> {
        let setting = state
            .limits_for(&job.spec)
            .and_then(|(_, limits)| limits.end_hung_jobs);
        let has_default = if is_declared {
            setting.unwrap_or(true)
        } else {
            // Somebody may be sitting in front of an allocation, and a trainer may wait for the work of another role.
            let mut workers = job.attempt.iter().flat_map(|attempt| attempt.workers());
            is_observed
                && workers.all(|task| steps_in_lockstep(job, task.placement.rank))
                && job.kind() != JobKind::Allocation
                && setting.unwrap_or(state.initial_version >= HANGS_SINCE)
        };
        job.spec
            .restart
            .hang_timeout_ms
            .or(has_default.then_some(DEFAULT_TIMEOUT_MS))
    }

    fn deadlines(&self, now_ms: u64, state: &State, job: &Job, is_declared: bool) -> HangDeadlines {
        let detector = &self.detector;
        let own_timeout_ms = job.spec.restart.hang_timeout_ms;
        let statuses = self.statuses(job);
        let is_probed = self.is_probed(now_ms, job);
        let is_observed =
            is_probed && !statuses.is_empty() && self.is_training(state, job, &statuses);
        let usual_ms = detector.usual_silence_ms();
        let is_exiting = statuses
            .iter()
            .any(|status| status.phase == RankPhase::Exiting);
        let mut timeout_ms = Self::timeout_ms(state, job, is_declared, is_observed);
        if usual_ms.is_none() || is_exiting {
            timeout_ms = timeout_ms.map(|ms| {
                ms.saturating_add(START_UP_ALLOWANCE_MS)
                    .max(MIN_START_UP_MS)
            });
        }
        let half_timeout_ms = timeout_ms.map_or(u64::MAX, |ms| ms / 2);
        let warn_after_ms = match usual_ms.filter(|_| !is_exiting) {
            Some(usual_ms) if is_declared || !self.has_hooks => usual_ms,
            Some(usual_ms) => usual_ms.max(MIN_UNANNOUNCED_SILENCE_MS.min(half_timeout_ms)),
            None => MIN_START_UP_MS.min(half_timeout_ms),
        };

        let last_life_ms = detector.last_life_ms();
        // Without hooks, the CPU time of a program that has trained may be that of a spinning collective.
        let worked_ms = match own_timeout_ms {
            _ if usual_ms.is_none() => self.worked_ms,
            _ if !self.has_hooks => 0,
            Some(ms) => self
                .worked_ms
                .min(last_life_ms.saturating_add(ms.saturating_mul(MAX_WORK_FACTOR - 1))),
            None => self.worked_ms,
        };
        let silent_since_ms = last_life_ms.max(worked_ms);
        // A process announces a pause as it exits, for what follows the training. That excuses no rank that stays.
        let is_at_work = |rank| {
            statuses
                .iter()
                .any(|one| one.rank == rank && one.phase != RankPhase::Exiting)
        };
        let paused_until_ms =
            detector.paused_until_ms(|rank| statuses.is_empty() || is_at_work(rank));
        let can_judge =
            usual_ms.is_some() || is_observed || (is_probed && own_timeout_ms.is_some());
        let after = |ms: Option<u64>| match ms.filter(|_| can_judge) {
            Some(ms) => silent_since_ms.saturating_add(ms).max(paused_until_ms),
            None => u64::MAX,
        };

        let interval_ms = (warn_after_ms / 10).clamp(MIN_PROBE_INTERVAL_MS, MAX_PROBE_INTERVAL_MS);
        let probe_ms = if self.has_hooks || (own_timeout_ms.is_some() && usual_ms.is_none()) {
            let first_ms = last_life_ms.saturating_add(warn_after_ms / 100 * PROBE_FROM_PERCENT);
            first_ms.max(self.probed_ms + interval_ms)
        } else {
            u64::MAX
        };
        HangDeadlines {
            silent_since_ms,
            probe_ms,
            warn_ms: after(Some(warn_after_ms)),
            end_ms: after(timeout_ms),
        }
    }

    /// The next event of a hang, if it is due; `Recovered` if the hang is over.
    fn advance(&mut self, now_ms: u64, deadlines: &HangDeadlines) -> Option<StragglerEvent> {
        let next = match self.announced {
            // Deadlines also move as ranks exit, or when an answer is late.
            Some((_, at_ms))
                if now_ms < deadlines.warn_ms && deadlines.silent_since_ms >= at_ms =>
            {
                self.announced = None;
                return Some(StragglerEvent::Recovered);
            }
            None if now_ms >= deadlines.warn_ms => StragglerEvent::Hangs,
            Some((StragglerEvent::Hangs, at_ms))
                if now_ms
                    >= deadlines
                        .end_ms
                        .max(deadlines.warn_ms)
                        .max(at_ms + STACKS_MS) =>
            {
                StragglerEvent::Hung
            }
            _ => return None,
        };
        self.announced = Some((next, now_ms));
        Some(next)
    }
}

fn running_tasks(job: &Job) -> impl Iterator<Item = &TaskRecord> {
    lockstep_tasks(job).filter(|task| matches!(task.phase, TaskPhase::Running { .. }))
}

impl Leader<'_> {
    /// Probes a silent attempt, and adds an event if it has begun to hang, timed out, or recovered. Returns when to look
    /// again.
    pub(super) fn watch_for_hang(
        &mut self,
        job: &Job,
        monitor: &mut AttemptMonitor,
        events: &mut Vec<StepRateEvent>,
    ) -> u64 {
        let now_ms = self.now_ms;
        let watch = &mut monitor.hangs;
        match job.attempt.as_ref().map(|attempt| &attempt.phase) {
            Some(AttemptPhase::Running) => {}
            // Ranks wait for one whose node is still fetching the job's image.
            Some(AttemptPhase::Starting) if !watch.detector.has_reported() => {
                watch.detector.on_sign_of_life(now_ms);
                return now_ms + MIN_PROBE_INTERVAL_MS;
            }
            Some(AttemptPhase::Starting) => {}
            Some(AttemptPhase::Stopping(_)) | None => return u64::MAX,
        }
        let is_declared = monitor.stragglers.is_declared();
        let deadlines = watch.deadlines(now_ms, self.state, job, is_declared);
        if now_ms >= deadlines.probe_ms {
            watch.probed_ms = now_ms;
            self.agents
                .order_for_tasks(job, |directive| &mut directive.probe_activity);
            // A program that never reports may work on its GPUs alone.
            if !watch.has_hooks && self.agents.uses_gpus(job) {
                watch.worked_ms = now_ms;
            }
            return 0;
        }
        let is_due = now_ms >= deadlines.warn_ms || watch.announced.is_some();
        if is_due
            && self.agents.all_nodes_reporting(job, now_ms)
            && let Some(kind) = watch.advance(now_ms, &deadlines)
        {
            if kind == StragglerEvent::Hangs {
                self.agents
                    .order_for_tasks(job, |directive| &mut directive.show_stacks);
            }
            let text = if kind == StragglerEvent::Recovered {
                "is making progress again".to_owned()
            } else {
                let places = monitor
                    .ranks
                    .places(self.state, &self.agents.telemetry, job);
                let stuck = stuck_ranks(&watch.statuses(job), watch.world_size);
                event_text::hang_text(
                    &places,
                    &watch.detector,
                    now_ms - deadlines.silent_since_ms,
                    &stuck,
                )
            };
            events.push((kind, text));
        }
        let next_ms = if is_due {
            now_ms + MIN_PROBE_INTERVAL_MS
        } else {
            deadlines.warn_ms
        };
        next_ms
            .min(deadlines.probe_ms)
            .min(deadlines.end_ms.max(now_ms + 1))
    }
}

impl AgentTracker {
    /// Whether every node of the job's attempt has reported recently.
    pub(super) fn all_nodes_reporting(&self, job: &Job, now_ms: u64) -> bool {
        let is_reporting = |node: &NodeId| {
            let last_seen_ms = self.last_seen_ms.get(node).copied().unwrap_or(0);
            self.is_connected(*node) && last_seen_ms + MAX_REPORT_AGE_MS >= now_ms
        };
        let mut tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
        tasks.all(|task| is_reporting(&task.placement.node))
    }

    fn uses_gpus(&self, job: &Job) -> bool {
        running_tasks(job).any(|task| {
            let digests = self
                .telemetry
                .get(&task.placement.node)
                .into_iter()
                .flat_map(|all| all.iter());
            let mut busy =
                digests.filter(|digest| digest.util_pct.is_some_and(|percent| percent > 0));
            busy.any(|digest| {
                task.placement
                    .gpus
                    .iter()
                    .any(|share| share.gpu == digest.gpu)
            })
        })
    }

    /// Adds each of the job's running tasks to a list in its agent's next directive.
    pub(super) fn order_for_tasks(
        &mut self,
        job: &Job,
        list: impl Fn(&mut Directive) -> &mut Vec<TaskKey>,
    ) {
        for task in running_tasks(job) {
            let key = TaskKey {
                job: job.id,
                epoch: job.epoch,
                rank: task.placement.rank,
            };
            if let Some((id, session)) = self.session_of(task.placement.node) {
                list(&mut session.outbox).push(key);
                self.dirty_sessions.insert(id);
            }
        }
    }
}
