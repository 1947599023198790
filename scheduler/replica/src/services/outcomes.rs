//! Request successes and failures per service replica, as reported by gateways.

use std::collections::BTreeMap;

use berth_state::{Job, State};
use berth_types::gateway::ReplicaEndpoint;
use berth_types::{Epoch, JobId};

/// Request statistics for one attempt of a replica. Times are on the master's steady clock.
#[derive(Clone, Debug, Default)]
pub(super) struct RequestOutcomes {
    /// When a gateway first reported the replica.
    pub(super) first_seen_ms: u64,
    pub(super) last_used_ms: u64,
    pub(super) succeeded: u64,
    pub(super) failed: u64,
    /// Failures since the last success.
    pub(super) failure_streak: u64,
    /// How often a gateway has taken the replica out of rotation without a recovery in between.
    pub(super) ejections: u32,
    /// Successes and failures of the service's other replicas at the time this one was ejected.
    pub(super) others_at_ejection: Option<(u64, u64)>,
    /// Start time and reason of a liveness probe failure that occurred with requests in flight.
    pub(super) liveness_failure: Option<(u64, String)>,
}

#[derive(Default)]
pub(super) struct OutcomesByReplica(BTreeMap<(JobId, Epoch), RequestOutcomes>);

impl OutcomesByReplica {
    pub(super) fn entry(&mut self, job: &Job, now_ms: u64) -> &mut RequestOutcomes {
        self.0
            .entry((job.id, job.epoch))
            .or_insert_with(|| RequestOutcomes {
                first_seen_ms: now_ms,
                last_used_ms: now_ms,
                ..RequestOutcomes::default()
            })
    }

    pub(super) fn for_job(&self, job: &Job) -> Option<&RequestOutcomes> {
        self.0.get(&(job.id, job.epoch))
    }

    pub(super) fn for_job_mut(&mut self, job: &Job) -> Option<&mut RequestOutcomes> {
        self.0.get_mut(&(job.id, job.epoch))
    }

    pub(super) fn forget_ended(&mut self, state: &State) {
        self.0.retain(|(id, epoch), _| {
            let job = state.job(*id);
            job.is_some_and(|job| job.epoch == *epoch && job.attempt.is_some())
        });
    }

    pub(super) fn record_report(
        &mut self,
        state: &State,
        endpoints: &[ReplicaEndpoint],
        now_ms: u64,
    ) {
        for endpoint in endpoints {
            let job = match state.job(endpoint.job) {
                Some(job) if job.epoch == endpoint.epoch => job,
                _ => continue,
            };
            let outcome = self.entry(job, now_ms);
            if endpoint.in_flight > 0 || endpoint.succeeded > 0 || endpoint.failed > 0 {
                outcome.last_used_ms = now_ms;
            }
            outcome.succeeded += u64::from(endpoint.succeeded);
            outcome.failed += u64::from(endpoint.failed);
            // Only a gateway that has just used the replica updates `ejections`, since another's count may be stale.
            if endpoint.succeeded > 0 {
                outcome.failure_streak = 0;
                outcome.ejections = endpoint.ejections;
            }
            if endpoint.failed > 0 {
                outcome.failure_streak += u64::from(endpoint.failed);
                outcome.ejections = endpoint.ejections;
            }
        }
    }

    /// True if a gateway has ejected the replica, and no request has succeeded since.
    pub(super) fn is_failing(&self, job: &Job) -> bool {
        self.for_job(job).is_some_and(RequestOutcomes::is_failing)
    }

    /// Describes each failing replica.
    pub(super) fn failures(&self) -> BTreeMap<JobId, String> {
        let failing = self.0.iter().filter(|(_, outcome)| outcome.is_failing());
        failing
            .map(|((job, _), outcome)| (*job, outcome.describe()))
            .collect()
    }
}

impl RequestOutcomes {
    pub(super) fn is_failing(&self) -> bool {
        self.ejections > 0 && self.failure_streak > 0
    }

    pub(super) fn describe(&self) -> String {
        format!(
            "it has failed {} of its {} requests, the last {} in a row",
            self.failed,
            self.failed + self.succeeded,
            self.failure_streak
        )
    }
}
