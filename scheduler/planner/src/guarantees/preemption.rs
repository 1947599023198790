//! The rules for which job may preempt which. The planner enforces them, and policies query them to choose acceptable
//! victims.

use std::borrow::Cow;

use berth_state::teams::{ResourceTotals, TeamCapacity};
use berth_state::{Job, State};
use berth_types::{AttemptPhase, JobId};

use super::size::may_resize;
use crate::JobIndex;
use crate::deadlines::keeps_rented_nodes;
use crate::deadlines::slack::is_near_deadline;
use crate::evict::cost::has_much_unsaved_work;
use crate::node_reservations::reservation_or_suspension_wait;
use crate::policy::{ClusterSnapshot, PriorityPreemption};
use crate::queues::QueueAccounts;
use crate::queues::usage::{UsageTracker, usage_weight};
use crate::round::{SchedulingRound, StartRequest};

/// A job is preempted for a later submission only if it could then wait this long before becoming overdue.
const MIN_DELAY_LEFT_MS: u64 = 900_000;

/// The justification for a preemption, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PreemptionCause {
    /// The policy expects jobs to end sooner. The victim stops only at a checkpoint.
    Speed,
    /// The preemptor has a higher priority in the same queue and team.
    Priority,
}

/// Evaluates the preemption rules against one snapshot.
#[derive(Debug)]
pub struct PreemptionRules<'a> {
    view: &'a ClusterSnapshot,
    pub(crate) usage: UsageTracker<'a>,
    /// Queue usage, computed when a user limit is first checked.
    queues: Option<QueueAccounts<'a>>,
    /// Room under the team limits, less the jobs that [`is_futile`](Self::is_futile) has let through.
    teams: Option<TeamCapacity<'a>>,
}

impl<'a> PreemptionRules<'a> {
    /// Cheap, since all indexes are built on first use.
    pub fn new(view: &'a ClusterSnapshot) -> Self {
        Self::from_index(view, Cow::Owned(JobIndex::new(&view.state, view.now_ms)))
    }

    /// Like `new`, but reuses an index that is synced to `view`.
    pub fn with_index(view: &'a ClusterSnapshot, index: &'a JobIndex) -> Self {
        Self::from_index(view, Cow::Borrowed(index))
    }

    fn from_index(view: &'a ClusterSnapshot, index: Cow<'a, JobIndex>) -> Self {
        Self {
            view,
            queues: None,
            teams: None,
            usage: UsageTracker::new(&view.state, index),
        }
    }

    /// Returns why `job` may preempt `victim`, or `None` if it may not. The planner reclaims quotas separately.
    pub fn cause(&mut self, victim: &'a Job, job: &'a Job) -> Option<PreemptionCause> {
        let state = &self.view.state;
        // The priority boost of pods that complete a gang does not entitle them to preempt.
        let priority = match &job.spec.pods {
            Some(pods) if pods.completes_gang => job.spec.priority.saturating_sub(1),
            _ => job.spec.priority,
        };
        let outranks = priority > victim.spec.priority;
        if !state.has_guarantees() {
            if outranks {
                return Some(PreemptionCause::Priority);
            }
            let yields = victim.kind().yields_for_speed();
            return yields.then_some(PreemptionCause::Speed);
        }

        let is_eligible = state.team_queue_of(&victim.spec) == state.team_queue_of(&job.spec)
            && job.spec.priority >= victim.spec.priority;
        if !is_eligible
            || !may_preempt(job)
            || is_protected(self.view, victim)
            || keeps_rented_nodes(self.view, victim, job)
        {
            return None;
        }
        // Priority entitles a job to start, but not to grow or move.
        if outranks && job.attempt.is_none() {
            return Some(PreemptionCause::Priority);
        }
        // Ids follow the order of submission, and yielding to an earlier job does not count as being overtaken.
        let can_wait = job.id < victim.id || can_afford_wait(self.view, victim);
        let goes_first = outranks || job.kind().goes_before_equals();
        let is_allowed = can_restart_losslessly(self.view, victim)
            && !is_near_deadline(self.view, victim)
            && (goes_first || (can_wait && self.is_fair(victim, job)));
        is_allowed.then_some(PreemptionCause::Speed)
    }

    /// True if a job would still wait after these evictions, for its node reservation or a user, team or QOS limit.
    /// Such a job must not preempt. Otherwise the job is assumed to start, and counts against its team in later calls.
    pub fn is_futile(&mut self, job: &Job, evicted: &[&Job]) -> bool {
        let state = &self.view.state;
        let spec = &job.spec;
        let has_limit = state.limits_for(spec).is_some_and(|(_, limits)| {
            limits.user_limit_jobs > 0 || limits.user_limit_milligpu > 0
        });
        // Evicting one of the user's own jobs may make room under their limit.
        if has_limit && evicted.iter().all(|victim| victim.spec.user != spec.user) {
            let queues = self
                .queues
                .get_or_insert_with(|| QueueAccounts::with_index(state, &self.usage.index));
            if queues.user_limit_reason(spec).is_some() {
                return true;
            }
        }
        if reservation_or_suspension_wait(state, spec, self.view.now_ms).is_some() {
            return true;
        }
        !self.try_charge_team(job, evicted)
    }

    /// Charges the job against its team and QOS limits, or returns false if it would exceed one.
    fn try_charge_team(&mut self, job: &Job, evicted: &[&Job]) -> bool {
        let state = &self.view.state;
        if !state.teams.is_active() {
            return true;
        }
        let headroom = self
            .teams
            .get_or_insert_with(|| TeamCapacity::new(state, self.view.now_ms));
        let requested = ResourceTotals::minimum(state, &job.spec);
        // The victims are left out only for this check.
        for victim in evicted {
            headroom.adjust_charge(victim, false);
        }
        let fits = headroom.excess(job, &requested).is_none();
        for victim in evicted {
            headroom.adjust_charge(victim, true);
        }
        if fits {
            headroom.adjust(&job.spec, requested, true);
        }
        fits
    }

    /// True if fair share allows the preemption: the victim's user has higher usage than the job's user will have.
    fn is_fair(&mut self, victim: &'a Job, job: &'a Job) -> bool {
        let state = &self.view.state;
        victim.spec.user == job.spec.user
            || !state.has_fair_share(state.queue_name(&job.spec))
            || self.usage.total(&victim.spec)
                > self.usage.total(&job.spec) + usage_weight(job.spec.min_milligpu())
    }
}

/// True if a running job would not soon be overdue after a preemption.
pub fn can_afford_wait(view: &ClusterSnapshot, job: &Job) -> bool {
    view.state.delay_left_ms(job, view.now_ms) >= MIN_DELAY_LEFT_MS
}

/// False for pods with `preemptionPolicy: Never`.
pub fn may_preempt(job: &Job) -> bool {
    job.spec
        .pods
        .as_ref()
        .is_none_or(|pods| !pods.never_preempts)
}

/// True until an attempt has run for its queue's minimum run time, and always if its QOS or queue is not preemptible.
pub(crate) fn is_protected(view: &ClusterSnapshot, job: &Job) -> bool {
    let min_run_ms = view
        .state
        .limits_for(&job.spec)
        .map_or(0, |(_, limits)| limits.min_run_ms);
    job.attempt
        .as_ref()
        .is_none_or(|attempt| view.now_ms.saturating_sub(attempt.started_ms) < min_run_ms)
        || view.state.is_preemptible(&job.spec) == Some(false)
}

/// True if a running job can be restarted now without losing work: it can checkpoint on request, or has just done so.
pub fn can_restart_losslessly(view: &ClusterSnapshot, job: &Job) -> bool {
    let known_to_checkpoint = view
        .estimates
        .get(&job.id)
        .is_some_and(|estimate| estimate.checkpoints_on_stop);
    // Only a job with a single gang is made to resume at its previous size.
    let mut groups = job.spec.groups.iter();
    let keeps_size =
        job.sole_gang().is_some() || groups.all(|group| group.min_workers == group.max_workers);
    can_move(&view.state, job, known_to_checkpoint, view.now_ms)
        && (keeps_size || may_resize(view, job))
}

/// Like [`can_restart_losslessly`], for a restart at the same size. `known_to_checkpoint` says that the job checkpoints
/// even if the state does not show it.
pub(crate) fn can_move(state: &State, job: &Job, known_to_checkpoint: bool, now_ms: u64) -> bool {
    if !state.has_guarantees() {
        return true;
    }
    let is_running = job
        .attempt
        .as_ref()
        .is_some_and(|attempt| attempt.phase == AttemptPhase::Running);
    let can_checkpoint = if job.ignores_checkpoint_requests() {
        job.has_fresh_checkpoint(now_ms)
    } else {
        // Weak evidence is enough, since the job keeps running if the requested checkpoint does not arrive.
        known_to_checkpoint
            || !job.checkpoints.is_empty()
            || job.progress.is_some()
            || job.generation().is_some()
    };
    job.tolerates_restarts()
        && state.is_preemptible(&job.spec) != Some(false)
        && (job.kind().is_stateless() || (is_running && can_checkpoint))
}

/// True if an eviction on Berth's own initiative must wait for this job's checkpoint. A replica is drained instead.
pub(crate) fn needs_checkpoint(state: &State, job: &Job) -> bool {
    state.has_guarantees() && !job.kind().serves_requests()
}

impl<'a> SchedulingRound<'a> {
    /// Checks a policy's evictions. Returns those that must be lossless, or `None` if any is not allowed.
    pub(crate) fn check_evictions(
        &mut self,
        evicted: &[&'a Job],
        requests: &[(&'a Job, StartRequest<'_>)],
    ) -> Option<Vec<JobId>> {
        let mut lossless = Vec::new();
        for victim in evicted {
            let restart = requests.iter().find(|(job, _)| job.id == victim.id);
            if restart.is_some()
                && self.can_resize_losslessly(victim)
                && !is_near_deadline(self.view, victim)
            {
                lossless.push(victim.id);
                continue;
            }
            // A job that a higher priority could stop may also be moved, at the same size.
            let size = victim.attempt.as_ref()?.size();
            let resizes = restart.is_some_and(|(_, request)| {
                request.slots.is_none_or(|slots| slots.len() != size)
                    || request.workers != Some(&[size as u32])
            });
            if resizes {
                return None;
            }
            let others = requests.iter().filter(|(job, _)| job.id != victim.id);
            let cause = others
                .filter_map(|(job, _)| self.preemptions.cause(victim, job))
                .max()?;
            if cause == PreemptionCause::Speed || self.awaits_checkpoint(victim) {
                lossless.push(victim.id);
            }
        }
        Some(lossless)
    }

    /// True if even a higher priority stops this job only at a checkpoint, because it has just written one or would
    /// lose much work.
    pub(crate) fn awaits_checkpoint(&self, victim: &Job) -> bool {
        let is_costly = || {
            self.priority_preemption != PriorityPreemption::Always
                && has_much_unsaved_work(victim, self.view)
        };
        can_restart_losslessly(self.view, victim)
            && (victim.ignores_checkpoint_requests() || is_costly())
    }
}
