//! Only kubelets can end preempted pods, so a preemptor that has waited for them starts on free resources instead.
//!
//! It chooses before the pending jobs do, or lower priorities would take whatever becomes free. The round has made no backfill
//! reservation by then, so a trial round finds what the preemptor must leave alone.

use berth_state::command::Bundle;
use berth_state::{Job, Reservation};
use berth_types::TaskPlacement;

use crate::backfill::release::{Trust, duration};
use crate::capacity::Leeway;
use crate::capacity::cache::CapacityCache;
use crate::place::Placed;
use crate::policy::{Backfill, Proposal, Rest};
use crate::round::{Round, StartRequest};
use crate::{JobIndex, Plan};

/// A job waits so long for evicted pods before it looks for other resources.
const VACATING_MS: u64 = 10_000;

/// What pending jobs would get if every preemptor kept waiting.
pub(super) struct CompetingStarts<'p> {
    proposal: &'p Proposal,
    /// Planned only once a preemptor has found free resources.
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

impl<'a> Round<'a> {
    /// Starts a job whose victims are slow to end on resources that are free now, which may be its reserved ones.
    pub(super) fn bypass(
        &mut self,
        job: &'a Job,
        reservation: &Reservation,
        rivals: &mut CompetingStarts<'_>,
    ) -> Option<()> {
        let is_due = reservation.since_ms + VACATING_MS <= self.view.now_ms;
        if !is_due || !self.view.state.may_bypass(reservation) || self.is_spent() {
            return None;
        }
        self.place_preemptor(job, reservation, &[])?;
        let trial = rivals
            .trial
            .get_or_insert_with(|| self.trial_round(rivals.proposal));
        let claims = self.claims_against(job, trial);
        let (placed, leeway) = self.place_preemptor(job, reservation, &claims)?;
        let why = "does not wait for the pods that it has preempted";
        let start = self.start(job, &placed, why)?;
        self.take(job, &placed.tasks, leeway);
        self.try_for_team(job, &placed.tasks, true);
        self.push(Bundle {
            evictions: Vec::new(),
            starts: vec![start],
        });
        Some(())
    }

    fn trial_round(&self, proposal: &Proposal) -> Plan {
        let proposal = Proposal {
            bundles: proposal.bundles.clone(),
            rest: Rest::InTurn,
            backfill: Backfill::BehindReservation,
            ..Proposal::default()
        };
        let (mut cache, mut index) = (CapacityCache::default(), JobIndex::default());
        let mut trial = Round::new(self.view, self.limits, &mut cache, &mut index);
        trial.start_reserved(None);
        trial.take_turns(&proposal);
        trial.promise_deferred();
        trial.finish()
    }

    /// The backfill reservations and starts of a trial round that a preemptor must not take.
    fn claims_against<'t>(
        &self,
        job: &Job,
        trial: &'t Plan,
    ) -> Vec<(&'a Job, &'t [TaskPlacement])> {
        let state = &self.view.state;
        let end_ms =
            duration(&job.spec, Trust::Enforced).map(|ms| ms.saturating_add(self.view.now_ms));
        let reserved = trial
            .reservation
            .iter()
            .chain(&trial.further)
            .filter(|head| {
                let ends_before = end_ms.is_some() && end_ms <= head.start_ms;
                // A job that waits for the preemptor's end only gains by an earlier start.
                !ends_before && !head.waits_for.contains(&job.id)
            });
        // A larger job may start because its backfill reservation has just become free.
        let yields = |other: &Job| {
            other.spec.priority < job.spec.priority
                && state.lane_of(&other.spec) == state.lane_of(&job.spec)
                && other.spec.min_milligpu() <= job.spec.min_milligpu()
        };
        let starts = trial.bundles.iter().flat_map(|bundle| &bundle.starts);
        let starts = starts.filter(|start| {
            !state.reservations.contains_key(&start.job)
                && state.job(start.job).is_some_and(|other| !yields(other))
        });
        reserved
            .map(|head| (head.job, &head.placements))
            .chain(starts.map(|start| (start.job, &start.placements)))
            .filter_map(|(id, tasks)| Some((&**state.job(id)?, &tasks[..])))
            .collect()
    }

    /// A placement beside these claims and the holds of the jobs ahead. Leaves the capacity as it was.
    fn place_preemptor(
        &mut self,
        job: &'a Job,
        reservation: &Reservation,
        claims: &[(&Job, &[TaskPlacement])],
    ) -> Option<(Placed, Leeway)> {
        let request = StartRequest {
            job: job.id,
            workers: None,
            slots: None,
            why: "",
        };
        self.hold_ahead_of(job);
        self.give(job, &reservation.placements);
        for (other, tasks) in claims {
            self.capacity.take(&other.spec.groups, tasks, Leeway::ALL);
        }
        let found = self.place_all(&[job], &[(job, request)]);
        for (other, tasks) in claims {
            self.capacity.give(&other.spec.groups, tasks);
        }
        // Other jobs can have the reserved resources from the next round on.
        self.take(job, &reservation.placements, Leeway::ALL);
        self.drop_holds();
        found.ok()?.pop()
    }
}
