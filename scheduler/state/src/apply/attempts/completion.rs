//! An attempt is over: what its job does next.
//!
//! | the attempt ended | the job |
//! | --- | --- |
//! | completed, cancelled, timed out | is finished |
//! | failed with [`EXIT_REQUEUE`] | is queued again after its back-off, not charged, at most [`MAX_REQUEUES`] times |
//! | failed after it has shared its GPUs | is queued again at once, not charged, and shares no more |
//! | failed or hung after a restart that Berth chose, before it has saved again | is queued again at once, not charged, and is left alone from then on |
//! | failed or hung after a start from a standby | is queued again at once, not charged, and starts cold from then on |
//! | failed otherwise, or hung | restarts, the first time at once, then after a doubling back-off, charged to `max_restarts`, or has failed |
//! | a node could not start it | is queued again after a short growing pause, not charged, at most [`MAX_START_FAULTS`] times in a row unless it has checkpoints |
//! | a node was lost, or a GPU failed | is queued again at once, not charged, all together at most [`MAX_NODE_FAULTS`] times |
//! | evicted | is queued again at once, not charged |
//!
//! A job that [runs once](JobSpec::runs_once) is finished in the last two cases. A script of Slurm's kind asks for nothing by its exit code.
//!
//! An attempt with tasks on a lost node is over only when the job's rule says so, see `fencing`.

use crate::JobKind;
use std::sync::Arc;

use berth_types::unreleased::TERMS_SINCE;
use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, JobId, JobSpec, MILLI, NodeId, Outcome, PastAttempt, Rank,
    TaskPhase,
};

use super::tasks::end_of_group;
use crate::apply::services;
use crate::apply::transition::Transition;
use crate::{FinishedJob, HoldCause, Job, MAX_PAST, State, Tally, outcome_class, ports_of};

/// Exit code by which a task asks for its job to be queued again (`EX_TEMPFAIL`).
pub const EXIT_REQUEUE: i32 = 75;
/// Requeues by exit code before they count as failure: a job that can only ever ask for more is not served for ever.
pub const MAX_REQUEUES: u32 = 1_000;
/// Attempts in a row that nodes could not start before the job fails: by then it is not the nodes.
pub const MAX_START_FAULTS: u32 = 20;
/// Attempts in all that ended through a node's fault before the job fails: by then it may be what kills them.
pub const MAX_NODE_FAULTS: u32 = 100;

/// First pause after a start that a node could not do.
const START_FAULT_PAUSE_MS: u64 = 500;
/// Pauses double up to 2^5 = 32 times the first.
const MAX_DOUBLINGS: u32 = 5;

/// A first failure has no pause from this version of the cluster on.
const AT_ONCE_SINCE: u32 = 3;
/// From this version on, a job has had at least the service that the ledger counts in state time. Tasks end by their nodes'
/// clocks: on one that is behind, short attempts would count for nothing.
const LEDGER_COUNTS_SINCE: u32 = 5;

/// From this version on, a job that only ever asks to be queued again is held.
const HELD_SINCE: u32 = 6;
/// An attempt that is over by then has not got to its work.
const SHORT_RUN_MS: u64 = 10_000;
/// So many such attempts in a row that asked to be queued again are enough.
const MAX_SHORT_RUNS: u32 = 10;

/// Said of a job that may have taken its signal for the order to stop.
const AFTER_SIGNAL: &str = "after the signal before its time limit; a program that is not done by then exits with 75 to go on";

/// How a job goes on.
enum Next {
    Finish(Outcome, String),
    Queue { not_before_ms: u64, why: String },
    Hold(String),
}

/// How long a job that has failed waits.
fn restart_pause(restarts: u32, backoff_ms: u64, at_once: bool) -> u64 {
    match restarts {
        0 if at_once => 0,
        n if at_once => doubled(backoff_ms, n - 1),
        n => doubled(backoff_ms, n),
    }
}

/// Attempts in a row that asked to be queued again within their first seconds.
fn short_runs(job: &mut Job) -> u32 {
    let was_short = job
        .past
        .last()
        .is_some_and(|past| past.ended_ms.saturating_sub(past.started_ms) < SHORT_RUN_MS);
    job.short_runs = if was_short { job.short_runs + 1 } else { 0 };
    job.short_runs
}

/// How an attempt ends that nobody has stopped, unless it has simply completed.
fn end_by_tasks(state: &State, job: &Job) -> Option<AttemptEnd> {
    job.end_by_owner()
        .or_else(|| end_of_group(state, job))
        .or(job.failure())
}

/// The ports that an attempt had on its nodes.
fn free_ports(state: &mut State, spec: &JobSpec, attempt: &Attempt) {
    let first = attempt.tasks.first().map(|t| t.placement.node);
    if let Some(node) = first.and_then(|n| state.nodes.get_mut(&n))
        && attempt.master_port != 0
    {
        Arc::make_mut(node).ports.remove(&attempt.master_port);
    }
    for (node, ports) in ports_of(spec, attempt) {
        if let Some(node) = state.nodes.get_mut(&node).map(Arc::make_mut) {
            ports.iter().for_each(|port| _ = node.ports.remove(port));
        }
    }
}

/// Adds an ended attempt to what its job and its user have had.
fn count_usage(state: &mut State, id: JobId, attempt: &Attempt) {
    let account = state
        .accounts
        .get(&id)
        .filter(|_| state.cluster_version >= LEDGER_COUNTS_SINCE);
    let least_gpu_ms = account.map_or(0, |account| account.released / u64::from(MILLI));
    let (now_ms, has_guarantees) = (state.time_ms, state.has_guarantees());
    let Some(job) = state.job_mut(id) else {
        return;
    };
    let (before, mut gpu_ms) = (job.attained_gpu_ms, attained_gpu_ms(attempt));
    job.attained_gpu_ms = before.saturating_add(gpu_ms).max(least_gpu_ms);
    if has_guarantees {
        gpu_ms = job.attained_gpu_ms - before;
        job.delay.ran_ms = job
            .delay
            .ran_ms
            .saturating_add(now_ms.saturating_sub(attempt.started_ms));
    }
    let spec = Arc::clone(&job.spec);
    state.charge_user(&spec, gpu_ms);
    state.record_overrun(&spec, now_ms.saturating_sub(attempt.started_ms));
}

impl Transition<'_> {
    /// Ends an attempt whose tasks are all gone.
    pub(in crate::apply) fn settle(&mut self, id: JobId) {
        let now = self.now();
        let state = &mut *self.state;
        let known = state.job(id);
        let end = known.and_then(|job| end_by_tasks(state, job));
        let Some(job) = state.job_mut(id) else {
            return;
        };
        let Some(attempt) = job.attempt.take() else {
            return;
        };
        let job_spec = Arc::clone(&job.spec);
        job.tally = Tally::default();
        state.active.remove(&id);
        state.review_loan(id);
        free_ports(state, &job_spec, &attempt);
        let attempt = state.with_results(id, *attempt);
        let copies: Vec<Rank> = state.speculations_of(id).map(|(rank, _)| rank).collect();
        for rank in copies {
            state.speculations.remove(&(id, rank));
        }

        let keeps_gpus = state.cluster_version >= berth_types::unreleased::CURVES_SINCE;
        let heeds_signals = state.cluster_version >= TERMS_SINCE;
        count_usage(state, id, &attempt);
        let Some(job) = state.job_mut(id) else {
            return;
        };
        job.failure = None;
        job.lost.clear();
        job.readiness.clear();
        job.idle_told_ms = None;
        job.saving.iter_mut().for_each(|saving| saving.close());
        if let Some(own) = &mut job.batch {
            own.close(now);
        }
        let end = match &attempt.phase {
            AttemptPhase::Stopping(end) => end.clone(),
            AttemptPhase::Starting | AttemptPhase::Running => end.unwrap_or(AttemptEnd::Completed),
        };
        // Most handlers of the signal save and exit with 0. A program that was done all the same ends at once in its next attempt.
        let is_warned =
            heeds_signals && end == AttemptEnd::Completed && ended_after_signal(job, &attempt);
        let end = match is_warned && goes_on(job) {
            true => AttemptEnd::TimedOut,
            false => end,
        };
        let has_served = job.replica.as_ref().is_some_and(|of| of.was_ready);
        let epoch = attempt.epoch;
        remember(job, &attempt, end.clone(), (now, keeps_gpus));

        self.of_array(id, |progress| {
            progress.placed = progress.placed.saturating_sub(1);
        });
        let counts = has_served || matches!(end, AttemptEnd::Completed | AttemptEnd::Cancelled);
        self.account(id, |account, _| account.end(counts));
        self.keep_usage(id, attempt.usage.as_deref());
        self.vacated(id, epoch);
        if end == AttemptEnd::Completed {
            let nodes: Vec<NodeId> = attempt.tasks.iter().map(|t| t.placement.node).collect();
            self.clear_failures(&nodes);
            self.vouch(id, &nodes, false);
        }
        self.go_on(id, &end, is_warned);
    }

    pub(super) fn go_on(&mut self, id: JobId, end: &AttemptEnd, is_warned: bool) {
        match self.next(id, end) {
            Some(Next::Finish(outcome, reason)) if is_warned => {
                self.finish(id, outcome, format!("{reason}, {AFTER_SIGNAL}"));
            }
            Some(Next::Finish(outcome, reason)) => self.finish(id, outcome, reason),
            Some(Next::Queue { not_before_ms, why }) => {
                self.leave_bad_checkpoint(id, end);
                self.queue_again(id, not_before_ms, &why);
            }
            Some(Next::Hold(why)) => self.hold(id, HoldCause::Loop, &why),
            None => {}
        }
    }

    fn next(&mut self, id: JobId, end: &AttemptEnd) -> Option<Next> {
        let now = self.now();
        let why = self.why_ended(id, end);
        let restarts_at_once = self.state.cluster_version >= AT_ONCE_SINCE;
        let grows = self.state.cluster_version >= HELD_SINCE;
        self.replica_stopped(id, end, &why);
        let job = self.state.job_mut(id)?;
        let restart = job.spec.restart.clone();
        let queue = |pause_ms: u64, why: String| Next::Queue {
            not_before_ms: now.saturating_add(pause_ms),
            why,
        };
        Some(match end {
            _ if is_replica_failure(job, end) => queue(services::pause_ms(job), why),
            _ if is_last(job, end) => Next::Finish(end.outcome(), why),
            AttemptEnd::TimedOut if goes_on(job) => queue(0, format!("{why}; it goes on")),
            AttemptEnd::Completed | AttemptEnd::Cancelled | AttemptEnd::TimedOut => {
                Next::Finish(end.outcome(), why)
            }
            AttemptEnd::Failed { code, .. } if asks_again(job, *code) => {
                job.requeues += 1;
                match grows.then(|| short_runs(job)) {
                    None => queue(restart.backoff_ms, why),
                    Some(times) if times >= MAX_SHORT_RUNS => Next::Hold(format!(
                        "{why}; it did so {times} times in a row within its first seconds"
                    )),
                    Some(times) => queue(doubled(restart.backoff_ms, times.saturating_sub(1)), why),
                }
            }
            _ if let Some(note) = not_charged(job, end) => queue(0, why + &note),
            AttemptEnd::Failed { .. } | AttemptEnd::Hung { .. }
                if job.restarts < restart.max_restarts =>
            {
                let pause_ms = restart_pause(job.restarts, restart.backoff_ms, restarts_at_once);
                job.restarts += 1;
                queue(pause_ms, why)
            }
            AttemptEnd::Failed { .. } | AttemptEnd::Hung { .. } => {
                let budget = match restart.max_restarts {
                    0 => String::new(),
                    n => format!("; all {n} restarts are used"),
                };
                Next::Finish(end.outcome(), format!("{why}{budget}"))
            }
            AttemptEnd::NotStarted { .. }
            | AttemptEnd::NodeLost { .. }
            | AttemptEnd::GpuFault { .. } => {
                let lost = !matches!(end, AttemptEnd::NotStarted { .. });
                let pause_ms = match lost {
                    true => 0,
                    false => doubled(START_FAULT_PAUSE_MS, job.start_faults),
                };
                job.start_faults = job.start_faults.saturating_add(u32::from(!lost));
                // What it has saved may only be out of reach for now: that is not given up.
                if !lost && !job.checkpoints.is_empty() {
                    return Some(queue(pause_ms, why));
                }
                job.node_faults = job.node_faults.saturating_add(1);
                let times = match (job.start_faults, job.node_faults) {
                    (in_a_row, _) if in_a_row >= MAX_START_FAULTS => in_a_row,
                    (_, in_all) if in_all > MAX_NODE_FAULTS => in_all,
                    _ => return Some(queue(pause_ms, why)),
                };
                let why = format!("{why}; nodes failed it {times} times");
                Next::Finish(end.outcome(), why)
            }
            AttemptEnd::Evicted { .. } => queue(0, why),
        })
    }

    fn queue_again(&mut self, id: JobId, not_before_ms: u64, why: &str) {
        let floor = self.state.epoch_floor;
        let next_spec = self.state.next_specs.remove(&id);
        let Some(job) = self.state.job_mut(id) else {
            return;
        };
        job.not_before_ms = not_before_ms;
        if let Some(spec) = next_spec {
            job.spec = spec;
        }
        let number = job.epoch.0.max(floor).saturating_add(1);
        let from = match job.checkpoints.first().map(|checkpoint| checkpoint.step) {
            Some(step) => self.origin_text(id, step),
            None => "from the beginning".to_owned(),
        };
        self.renew(id, false);
        self.consider(id);
        let text = format!("restarts as attempt {number} {from}: {why}");
        self.job_event("job.restarting", id, &text);
    }

    /// Moves a job without an attempt from the state into the history.
    pub(in crate::apply) fn finish(&mut self, id: JobId, outcome: Outcome, reason: String) {
        self.drop_reservation(id);
        self.drop_orphan(id);
        let (kind, verb) = outcome.event();
        let text = format!("{verb}: {reason}");
        self.job_event(kind, id, &text);
        self.tell_end(id, outcome, &text);
        self.state.leave_pending(id);
        let ledger = self.close_account(id);
        self.state.next_specs.remove(&id);
        let element = self.state.job(id).and_then(|job| job.element);
        let element = element.filter(|_| self.state.cluster_version >= TERMS_SINCE);
        self.of_array(id, |progress| {
            progress.live = progress.live.saturating_sub(1);
            progress.count(outcome, 1);
            if let Some(element) = element {
                progress.note_failure(element.index, outcome);
            }
        });
        self.leave_service(id, outcome, &reason);
        self.state.leave_order(id);
        let Some(job) = self.state.jobs.remove(&id) else {
            return;
        };
        self.state.note_miss(id, id, outcome);
        self.ended.push(id);
        let mut places = self.state.places_of(id);
        places.retain(|place| self.state.has_guarantees() && place.written_on.is_some());
        places.iter_mut().for_each(|place| place.copied_to.clear());
        self.forget_copies(id);
        self.state.finished = self.state.finished.saturating_add(1);
        if let Some(count) = self.state.finished_by_class.get_mut(outcome_class(outcome)) {
            *count = count.saturating_add(1);
        }
        let node_names = self.names_of(&job, &places);
        let mut job = Arc::unwrap_or_clone(job);
        if let Some(own) = &mut job.batch {
            self.state.pieces.release(own.parcel.take().as_deref());
            own.signals = Vec::new();
        }
        self.finished.push(FinishedJob {
            seq: self.state.finished,
            job,
            outcome,
            reason,
            ended_ms: self.state.time_ms,
            node_names,
            ledger,
            places,
        });
    }

    fn names_of(
        &self,
        job: &Job,
        places: &[berth_types::CheckpointPlaces],
    ) -> Vec<(NodeId, String)> {
        let mut nodes: Vec<NodeId> = job.past.iter().flat_map(|p| p.nodes.clone()).collect();
        nodes.extend(places.iter().filter_map(|place| place.written_on));
        nodes.sort_unstable();
        nodes.dedup();
        let named = nodes.into_iter().map(|n| (n, self.node_name(n)));
        named.collect()
    }

    /// The attempt's end, for people.
    pub(super) fn why_ended(&self, id: JobId, end: &AttemptEnd) -> String {
        let pods = self.state.job(id).filter(|job| job.spec.pods.is_some());
        let is_workload =
            |job: &Arc<Job>| job.spec.pods.iter().any(|pods| !pods.workload.is_empty());
        match end {
            _ if let Some(why) = pods.and_then(|job| job.owner_reason(end)) => why.to_owned(),
            AttemptEnd::Cancelled if pods.is_some() => "pods were deleted".to_owned(),
            AttemptEnd::Completed if pods.is_some_and(is_workload) => {
                "its pods exited 0 or were no longer needed".to_owned()
            }
            AttemptEnd::Completed if pods.is_some_and(|job| job.spec.groups.len() > 1) => {
                "a group of its pods exited 0, and none failed".to_owned()
            }
            AttemptEnd::Completed => {
                let job = self.state.jobs.get(&id);
                match job.and_then(|job| job.spec.ends_with.as_ref()) {
                    Some(group) => format!("group {group} has ended"),
                    None if job.is_some_and(|job| job.ends_early()) => {
                        "every task but its servers exited 0".to_owned()
                    }
                    None => "every task exited 0".to_owned(),
                }
            }
            AttemptEnd::Failed { rank, code, reason } => {
                let on = self.on_node(id, *rank);
                let said = said(reason);
                // Linux has 64 signals. Older masters write the reason as if it had more.
                let is_older = self.state.cluster_version < crate::command::SETUP_SINCE;
                match code {
                    -1 => format!("task {rank} could not start{on}{said}"),
                    &EXIT_REQUEUE => format!("task {rank} asked to be queued again{on}{said}"),
                    code if *code > 128 && (*code <= 192 || is_older) => {
                        format!("task {rank} was ended by signal {}{on}{said}", code - 128)
                    }
                    code => format!("task {rank} exited {code}{on}{said}"),
                }
            }
            AttemptEnd::NodeLost { node } => format!("node {} was lost", self.node_name(*node)),
            AttemptEnd::NotStarted { reason } => {
                format!("a node could not start it{}", said(reason))
            }
            AttemptEnd::Evicted { reason } => format!("evicted{}", said(reason)),
            AttemptEnd::Cancelled => "cancelled".to_owned(),
            AttemptEnd::GpuFault { node, gpu, reason } => {
                format!(
                    "GPU {gpu} of node {} is out of service{}",
                    self.node_name(*node),
                    said(reason)
                )
            }
            AttemptEnd::TimedOut => "its time limit was reached".to_owned(),
            AttemptEnd::Hung { reason } => format!("it hung{}", said(reason)),
        }
    }

    fn on_node(&self, id: JobId, rank: Rank) -> String {
        let past = self.state.jobs.get(&id).and_then(|j| j.past.last());
        let index = usize::try_from(rank.0).unwrap_or(usize::MAX);
        match past.and_then(|p| p.nodes.get(index)) {
            Some(node) => format!(" on node {}", self.node_name(*node)),
            None => String::new(),
        }
    }
}

/// True if a job may have another attempt after one that ends so.
pub(in crate::apply) fn may_run_again(job: &Job, end: &AttemptEnd) -> bool {
    match end {
        _ if is_replica_failure(job, end) => true,
        _ if is_last(job, end) => false,
        AttemptEnd::Failed { .. } | AttemptEnd::Hung { .. }
            if job.has_failed_warm() || job.is_unproven_after_change() =>
        {
            true
        }
        AttemptEnd::TimedOut => goes_on(job),
        AttemptEnd::Completed | AttemptEnd::Cancelled => false,
        AttemptEnd::Failed { code, .. } => {
            let requeue = asks_again(job, *code);
            let has_shared = (job.attempt.as_ref()).is_some_and(|attempt| attempt.beside.is_some());
            requeue || has_shared || job.restarts < job.spec.restart.max_restarts
        }
        AttemptEnd::Hung { .. } => job.restarts < job.spec.restart.max_restarts,
        AttemptEnd::NodeLost { .. }
        | AttemptEnd::NotStarted { .. }
        | AttemptEnd::GpuFault { .. }
        | AttemptEnd::Evicted { .. } => true,
    }
}

/// True if an exit code asks for another attempt. Slurm gives this one no meaning.
fn asks_again(job: &Job, code: i32) -> bool {
    let is_heard = match job.kind() {
        JobKind::Command | JobKind::Service => true,
        JobKind::Script | JobKind::Allocation => job.spec.restart.max_restarts > 0,
        JobKind::Pods => false,
    };
    code == EXIT_REQUEUE && job.requeues < MAX_REQUEUES && is_heard
}

/// True if a job that runs once has had its run.
fn is_last(job: &Job, end: &AttemptEnd) -> bool {
    use AttemptEnd::{Evicted, GpuFault, NodeLost};
    job.spec.runs_once() && matches!(end, Evicted { .. } | GpuFault { .. } | NodeLost { .. })
}

/// A server that ends has failed, whatever its exit code.
fn is_replica_failure(job: &Job, end: &AttemptEnd) -> bool {
    use AttemptEnd::{Completed, Failed, Hung, TimedOut};
    job.replica.is_some() && matches!(end, Completed | Failed { .. } | Hung { .. } | TimedOut)
}

/// True if a task ran until the signal before the time limit was due.
fn ended_after_signal(job: &Job, attempt: &Attempt) -> bool {
    job.signal_after_ms().is_some_and(|after_ms| {
        let due_ms = attempt.started_ms.saturating_add(after_ms);
        let mut phases = attempt.tasks.iter().map(|task| task.phase);
        phases.any(|phase| matches!(phase, TaskPhase::Ended { at_ms, .. } if at_ms >= due_ms))
    })
}

/// True if a job is to go on after its time limit. One that has saved nothing since would only begin again.
fn goes_on(job: &Job) -> bool {
    let saved = job
        .checkpoints
        .first()
        .is_some_and(|c| c.epoch == job.epoch);
    job.spec.restart.after_time_limit == Some(true) && saved
}

fn said(reason: &str) -> String {
    if reason.is_empty() {
        return String::new();
    }
    format!(": {reason}")
}

/// `first` doubled so many times, up to 32 times `first`.
fn doubled(first_ms: u64, times: u32) -> u64 {
    first_ms.saturating_mul(1 << times.min(MAX_DOUBLINGS))
}

pub(super) fn remember(
    job: &mut Job,
    attempt: &Attempt,
    end: AttemptEnd,
    (now_ms, keeps_gpus): (u64, bool),
) {
    let gpus = if keeps_gpus {
        attempt.gpus()
    } else {
        Vec::new()
    };
    if job.past.len() >= MAX_PAST {
        let surplus = job.past.len() + 1 - MAX_PAST;
        job.past.drain(..surplus);
    }
    job.past.reserve_exact(1);
    job.past.push(PastAttempt {
        epoch: attempt.epoch,
        started_ms: attempt.started_ms,
        ended_ms: now_ms,
        end,
        nodes: attempt.tasks.iter().map(|t| t.placement.node).collect(),
        resumed_step: attempt.resumed_step,
        usage: attempt.usage.clone(),
        beside: attempt.beside,
        gpus,
        workers: (attempt.generation.as_ref()).map_or(0, |own| own.members.len() as u32),
    });
}

/// Nothing where tasks have joined later: the ledger's count is taken then.
fn attained_gpu_ms(attempt: &Attempt) -> u64 {
    if attempt.generation.is_some() {
        return 0;
    }
    attempt.tasks.iter().fold(0u64, |sum, task| {
        let TaskPhase::Ended { at_ms, .. } = task.phase else {
            return sum;
        };
        let held_ms = at_ms.saturating_sub(attempt.started_ms);
        let milligpu = task.placement.milligpu();
        sum.saturating_add(held_ms.saturating_mul(milligpu) / 1000)
    })
}

/// Why a failure may be Berth's doing, if it may.
fn not_charged(job: &mut Job, end: &AttemptEnd) -> Option<String> {
    match end {
        AttemptEnd::Failed { .. } | AttemptEnd::Hung { .. } if job.has_failed_warm() => Some(
            "; a failure after a warm start is not counted, and it starts cold from now on"
                .to_owned(),
        ),
        AttemptEnd::Failed { .. } if let Some(note) = shared(job) => Some(note),
        AttemptEnd::Failed { .. } | AttemptEnd::Hung { .. } if job.is_unproven_after_change() => {
            job.saving.as_mut()?.resumes_badly = true;
            Some("; Berth had restarted it, so this is not counted, and it is left alone from now on".to_owned())
        }
        _ => None,
    }
}

/// Words for a last attempt that had a neighbour on its GPUs.
fn shared(job: &Job) -> Option<String> {
    let other = job.past.last()?.beside?;
    Some(format!(
        "; it had shared its GPUs with job {other}, and gets its own now"
    ))
}
