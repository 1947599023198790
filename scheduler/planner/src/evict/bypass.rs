//! Lets a preemptor start on free resources if its victims are slow to end, since only kubelets can end preempted pods.
//!
//! The preemptor is placed before the pending jobs, or lower priorities would take whatever becomes free. The round has
//! no backfill reservations at that point, so a trial round finds the resources that it must avoid.

use berth_state::command::PlanBundle;
use berth_state::{Job, NominatedPlacement};
use berth_types::TaskPlacement;

use super::PlacedRequest;
use crate::backfill::release::{RuntimeSource, stated_runtime_ms};
use crate::capacity::BackfillMask;
use crate::capacity::cache::CapacityCache;
use crate::policy::{BackfillMode, Proposal, RemainingJobs};
use crate::round::{SchedulingRound, StartRequest};
use crate::{JobIndex, Plan};

/// How long a job waits for evicted pods before it looks for other resources.
const VICTIM_WAIT_MS: u64 = 10_000;

/// The placements that pending jobs would get if every preemptor kept waiting.
pub(super) struct CompetingStarts<'p> {
    proposal: &'p Proposal,
    /// The trial plan, computed only once a preemptor has found free resources.
    trial: Option<Plan>,
}

impl<'p> CompetingStarts<'p> {
    pub(super) fn new(proposal: &'p Proposal) -> Self {
        Self {
            proposal,
            trial: None,
        }
    }
}

impl<'a> SchedulingRound<'a> {
    /// Starts a job whose victims are slow to end on resources that are free now, which may include its nominated ones.
    /// Returns whether the job starts.
    pub(super) fn bypass_victims(
        &mut self,
        job: &'a Job,
        nomination: &NominatedPlacement,
        competing: &mut CompetingStarts<'_>,
    ) -> bool {
        let is_due = nomination.since_ms + VICTIM_WAIT_MS <= self.view.now_ms;
        if !is_due || !self.view.state.may_bypass(nomination) || self.is_budget_exhausted() {
            return false;
        }
        // A trial round is expensive, so first check that the job fits anywhere at all.
        if self.place_preemptor(job, nomination, &[]).is_none() {
            return false;
        }

        let trial = competing
            .trial
            .get_or_insert_with(|| self.trial_round(competing.proposal));
        let claims = self.protected_placements(job, trial);
        let Some(placed) = self.place_preemptor(job, nomination, &claims) else {
            return false;
        };
        let reason = "does not wait for the pods that it has preempted";
        let Some(start) = self.build_start(job, &placed.placement, reason) else {
            return false;
        };
        self.allocate(job, &placed.placement.tasks, placed.mask);
        self.charge_team(job, &placed.placement.tasks, /* is_charged */ true);
        self.push_bundle(PlanBundle {
            evictions: Vec::new(),
            starts: vec![start],
        });
        true
    }

    /// Plans a throwaway round in which nothing bypasses its victims, and blocked jobs get backfill reservations.
    fn trial_round(&self, proposal: &Proposal) -> Plan {
        let proposal = Proposal {
            bundles: proposal.bundles.clone(),
            remaining: RemainingJobs::InQueueOrder,
            backfill: BackfillMode::BehindReservation,
            ..Proposal::default()
        };
        let mut cache = CapacityCache::default();
        let mut index = JobIndex::default();
        let mut trial = SchedulingRound::new(self.view, self.limits, &mut cache, &mut index);
        trial.start_nominated(None);
        trial.schedule_queues(&proposal);
        trial.reserve_deferred();
        trial.finish()
    }

    /// The backfill reservations and starts of a trial round that a preemptor must not take.
    fn protected_placements<'t>(
        &self,
        job: &Job,
        trial: &'t Plan,
    ) -> Vec<(&'a Job, &'t [TaskPlacement])> {
        let state = &self.view.state;
        let end_ms = stated_runtime_ms(&job.spec, RuntimeSource::Enforced)
            .map(|ms| ms.saturating_add(self.view.now_ms));
        let reserved = trial
            .reservation
            .iter()
            .chain(&trial.other_reservations)
            .filter(|head| {
                let ends_before =
                    matches!((end_ms, head.start_ms), (Some(end), Some(start)) if end <= start);
                // A job that waits for the preemptor's end only gains by an earlier start.
                !ends_before && !head.waits_for.contains(&job.id)
            });
        // A larger job never yields, since it may be starting on a backfill reservation that has just become free.
        let yields = |other: &Job| {
            other.spec.priority < job.spec.priority
                && state.team_queue_of(&other.spec) == state.team_queue_of(&job.spec)
                && other.spec.min_milligpu() <= job.spec.min_milligpu()
        };
        let starts = trial.bundles.iter().flat_map(|bundle| &bundle.starts);
        let starts = starts.filter(|start| {
            !state.nominations.contains_key(&start.job)
                && state.job(start.job).is_some_and(|other| !yields(other))
        });
        reserved
            .map(|head| (head.job, &head.placements))
            .chain(starts.map(|start| (start.job, &start.placements)))
            .filter_map(|(id, tasks)| Some((&**state.job(id)?, &tasks[..])))
            .collect()
    }

    /// Finds a placement that avoids `claims` and the holds of preceding jobs. Leaves the capacity unchanged.
    fn place_preemptor(
        &mut self,
        job: &'a Job,
        nomination: &NominatedPlacement,
        claims: &[(&Job, &[TaskPlacement])],
    ) -> Option<PlacedRequest> {
        let request = StartRequest::any_size(job.id);
        self.add_holds_ahead_of(job);
        self.release(job, &nomination.placements);
        for (other, tasks) in claims {
            self.capacity
                .allocate(&other.spec.groups, tasks, BackfillMask::ALL);
        }
        // The job is passed as evicted too, so that its nomination does not count against its team's limits.
        let found = self.place_all(&[job], &[(job, request)]);
        for (other, tasks) in claims {
            self.capacity.release(&other.spec.groups, tasks);
        }
        // The nominated resources become available to other jobs only in the next round.
        self.allocate(job, &nomination.placements, BackfillMask::ALL);
        self.drop_holds();
        found.ok()?.pop()
    }
}
