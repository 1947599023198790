//! Who may be stopped for whom. The planner refuses everything else; policies ask in order to choose victims that it will accept.

use std::borrow::Cow;

use berth_state::teams::{Allocated, TeamRoom};
use berth_state::{Job, JobKind, State};
use berth_types::{AttemptPhase, JobId};

use super::size::may_resize;
use crate::JobIndex;
use crate::evict::cost::has_much_unsaved;
use crate::policy::{ByPriority, View};
use crate::queues::Queues;
use crate::queues::usage::{Usage, weight};
use crate::round::{Round, StartRequest};

/// A job is preempted for a later one only if it could then wait so long before it is overdue.
const LEAST_DELAY_LEFT_MS: u64 = 900_000;

/// Why one job may take the place of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ground {
    /// The policy expects jobs to end sooner. The victim stops only at a checkpoint.
    Speed,
    /// It has a higher priority in the same queue and team.
    Priority,
}

/// Answers for one view.
#[derive(Debug)]
pub struct Preemptions<'a> {
    view: &'a View,
    pub(crate) usage: Usage<'a>,
    /// Counted when a user's limit is first asked about.
    queues: Option<Queues<'a>>,
    teams: Option<TeamRoom<'a>>,
}

impl<'a> Preemptions<'a> {
    /// Costs nothing until it is asked.
    pub fn new(view: &'a View) -> Self {
        Self {
            view,
            queues: None,
            teams: None,
            usage: Usage::new(
                &view.state,
                Cow::Owned(JobIndex::at(&view.state, view.now_ms)),
            ),
        }
    }

    /// The same with an index that has followed this view.
    pub fn with(view: &'a View, index: &'a JobIndex) -> Self {
        Self {
            view,
            queues: None,
            teams: None,
            usage: Usage::new(&view.state, Cow::Borrowed(index)),
        }
    }

    /// Why `victim` may be stopped for `job`, if it may. Quotas are the planner's own business.
    pub fn ground(&mut self, victim: &'a Job, job: &'a Job) -> Option<Ground> {
        let state = &self.view.state;
        let is_raised = job
            .spec
            .pods
            .as_ref()
            .is_some_and(|pods| pods.completes_gang);
        let outranks = job.spec.priority.saturating_sub(is_raised.into()) > victim.spec.priority;
        if !state.has_guarantees() {
            return if outranks {
                Some(Ground::Priority)
            } else {
                victim.kind().yields_for_speed().then_some(Ground::Speed)
            };
        }
        let is_rival = state.lane_of(&victim.spec) == state.lane_of(&job.spec)
            && job.spec.priority >= victim.spec.priority;
        if !is_rival || !may_preempt(job) || is_protected(self.view, victim) {
            return None;
        }
        if outranks && job.attempt.is_none() {
            return Some(Ground::Priority);
        }
        let can_wait = job.id < victim.id || can_wait(self.view, victim);
        let goes_first = outranks || job.replica.is_some();
        (can_restart(self.view, victim) && (goes_first || can_wait && self.is_fair(victim, job)))
            .then_some(Ground::Speed)
    }

    /// True if a job would still wait after these evictions, for its reservation or a limit of its user, team or QOS. It must not claim the room then.
    pub fn is_futile(&mut self, job: &Job, evicted: &[&Job]) -> bool {
        let (state, spec) = (&self.view.state, &job.spec);
        let has_limit = (state.terms_of(spec))
            .is_some_and(|(_, terms)| terms.user_limit_jobs > 0 || terms.user_limit_milligpu > 0);
        let is_at_limit =
            has_limit && evicted.iter().all(|victim| victim.spec.user != spec.user) && {
                let queues =
                    (self.queues).get_or_insert_with(|| Queues::with(state, &self.usage.index));
                queues.at_user_limit(spec).is_some()
            };
        is_at_limit
            || crate::node_reservations::awaited(state, spec, self.view.now_ms).is_some()
            || !self.take_from_team(job, evicted)
    }

    /// False if the job would pass a limit of its teams or QOS. Otherwise it counts against them from now on.
    fn take_from_team(&mut self, job: &Job, evicted: &[&Job]) -> bool {
        let state = &self.view.state;
        if !state.teams.is_active() {
            return true;
        }
        let room = self
            .teams
            .get_or_insert_with(|| TeamRoom::new(state, self.view.now_ms));
        let wanted = Allocated::least(state, &job.spec);
        evicted
            .iter()
            .for_each(|victim| room.change_charge(victim, false));
        let fits = room.excess(job, &wanted).is_none();
        evicted
            .iter()
            .for_each(|victim| room.change_charge(victim, true));
        if fits {
            room.change(&job.spec, wanted, true);
        }
        fits
    }

    /// True if the victim's user has had more than the job's user will have.
    fn is_fair(&mut self, victim: &'a Job, job: &'a Job) -> bool {
        let state = &self.view.state;
        victim.spec.user == job.spec.user
            || !state.has_fair_share(state.queue_name(&job.spec))
            || self.usage.of(&victim.spec)
                > self.usage.of(&job.spec) + weight(job.spec.min_milligpu())
    }
}

/// True if a running job would not soon be overdue after a preemption.
pub fn can_wait(view: &View, job: &Job) -> bool {
    view.state.delay_left_ms(job, view.now_ms) >= LEAST_DELAY_LEFT_MS
}

/// False for pods with `preemptionPolicy: Never`.
pub fn may_preempt(job: &Job) -> bool {
    job.spec
        .pods
        .as_ref()
        .is_none_or(|pods| !pods.never_preempts)
}

/// True until an attempt has run for its queue's minimum run time, and always if its QOS or queue is not preemptible.
pub(crate) fn is_protected(view: &View, job: &Job) -> bool {
    let min_run_ms = view
        .state
        .terms_of(&job.spec)
        .map_or(0, |(_, terms)| terms.min_run_ms);
    job.attempt
        .as_ref()
        .is_none_or(|attempt| view.now_ms.saturating_sub(attempt.started_ms) < min_run_ms)
        || view.state.is_preemptible(&job.spec) == Some(false)
}

/// True if Berth can restart a running job now without costing it work: it may save on request, or it has just saved.
pub fn can_restart(view: &View, job: &Job) -> bool {
    let is_told = view
        .insights
        .get(&job.id)
        .is_some_and(|insight| insight.saves);
    // Only a single gang is held to its size when it starts again.
    let keeps_size = job.only_gang().is_some()
        || job
            .spec
            .groups
            .iter()
            .all(|group| group.min_workers == group.max_workers);
    can_move(&view.state, job, is_told, view.now_ms) && (keeps_size || may_resize(view, job))
}

/// [`can_restart`] at the same size. `is_told` if the job is known to save although the state does not show it.
pub(crate) fn can_move(state: &State, job: &Job, is_told: bool, now_ms: u64) -> bool {
    let runs = job
        .attempt
        .as_ref()
        .is_some_and(|attempt| attempt.phase == AttemptPhase::Running);
    let saves = match job.saves_on_own_schedule() {
        true => job.has_just_saved(now_ms),
        false => {
            is_told
                || !job.checkpoints.is_empty()
                || job.progress.is_some()
                || job.generation().is_some()
        }
    };
    !state.has_guarantees()
        || job.tolerates_restarts()
            && state.is_preemptible(&job.spec) != Some(false)
            && (job.replica.is_some() || runs && saves)
}

/// True if an eviction that nobody has asked for waits for this job's checkpoint. A replica is drained instead.
pub(crate) fn needs_checkpoint(state: &State, job: &Job) -> bool {
    match job.kind() {
        JobKind::Service => false,
        JobKind::Command | JobKind::Script | JobKind::Allocation | JobKind::Pods => {
            state.has_guarantees()
        }
    }
}

impl<'a> Round<'a> {
    /// Those of a policy's evictions that must cost no work; `None` if one of them is not allowed.
    pub(crate) fn judge(
        &mut self,
        evicted: &[&'a Job],
        requests: &[(&'a Job, StartRequest<'_>)],
    ) -> Option<Vec<JobId>> {
        let mut lossless = Vec::new();
        for victim in evicted {
            let restart = requests.iter().find(|(job, _)| job.id == victim.id);
            if restart.is_some() && self.can_change_now(victim) {
                lossless.push(victim.id);
                continue;
            }
            // A job that a higher priority could stop may as well move, at its size.
            let size = victim.attempt.as_ref()?.size();
            let resizes = restart.is_some_and(|(_, request)| {
                request.slots.is_none_or(|slots| slots.len() != size)
                    || request.workers != Some(&[size as u32])
            });
            let others = requests
                .iter()
                .filter(|(job, _)| job.id != victim.id && !resizes);
            let ground = others
                .filter_map(|(job, _)| self.preemptions.ground(victim, job))
                .max()?;
            if ground == Ground::Speed || self.awaits_checkpoint(victim) {
                lossless.push(victim.id);
            }
        }
        Some(lossless)
    }

    /// True if even a higher priority stops this job at a checkpoint: one is there already, or much is at stake.
    pub(crate) fn awaits_checkpoint(&self, victim: &Job) -> bool {
        let is_dear =
            || self.by_priority != ByPriority::Always && has_much_unsaved(victim, self.view);
        can_restart(self.view, victim) && (victim.saves_on_own_schedule() || is_dear())
    }
}
