//! Judges replicas by their requests. A replica that fails them is restarted, and a version that fails them is rolled
//! back. A replica that is only too busy for its liveness probe may finish its requests.

use berth_state::command::{Command, RELEASE_0_5, REQUESTS_SINCE, ServiceCommand};
use berth_state::{Job, ServiceStatus};
use berth_types::{ProbeStatus, ServiceName};

use super::ServiceManager;
use super::outcomes::RequestOutcomes;
use crate::leader::Leader;

/// The ejection at which a replica is restarted, that is, after two probes have failed too.
const RESTART_EJECTIONS: u32 = 3;
/// The successes that the other replicas must reach before an outlier is restarted. Otherwise the requests or a
/// dependency may be at fault.
const PEER_SUCCESSES: u64 = 5;
const PEER_SUCCESSES_PER_FAILURE: u64 = 10;
/// Without healthy peers, one replica is replaced at this ejection, after a minute of failed probes.
const REPLACE_EJECTIONS: u32 = 6;
const CANARY_PASS_SUCCESSES: u64 = 3;
const CANARY_ROLLBACK_EJECTIONS: u32 = 2;
/// The age at which a canary passes if it has no failure, and either a success or no traffic.
const CLEAN_CANARY_MS: u64 = 30_000;
/// The age at which any canary passes.
const MAX_CANARY_MS: u64 = 300_000;
/// The time after its last request in which a replica must pass its liveness probe again.
const RECOVERY_GRACE_MS: u64 = 15_000;

impl ServiceManager {
    /// Downgrades a failed liveness probe to "not ready" while requests may be in flight. A server that computes in the
    /// thread that answers probes is silent while it works.
    pub(crate) fn defer_death(
        &mut self,
        job: &Job,
        readiness: ProbeStatus,
        now_ms: u64,
    ) -> ProbeStatus {
        let may_be_busy =
            self.gateways.open_requests(job.id) > 0 || !self.gateways.is_discovery_over(now_ms);
        let outcome = self.outcomes.entry(job, now_ms);
        match readiness {
            ProbeStatus::Dead(reason) if may_be_busy || outcome.liveness_failure.is_some() => {
                let text = format!("{reason}; its requests in flight may finish first");
                outcome.liveness_failure.get_or_insert((now_ms, reason));
                ProbeStatus::NotReady(text)
            }
            readiness => {
                outcome.liveness_failure = None;
                readiness
            }
        }
    }
}

fn restart_order(replica: &Job, reason: String) -> ServiceCommand {
    ServiceCommand::RecordReadiness {
        job: replica.id,
        epoch: replica.epoch,
        readiness: ProbeStatus::Dead(reason),
    }
}

impl Leader<'_> {
    /// Makes the first replica of an update under traffic a canary. This has to enter the log ahead of its readiness.
    pub(crate) fn begin_canary(&mut self, replica: &Job) {
        let service = replica.parent().and_then(|id| self.state.job(id));
        let Some(name) = service.map(|job| ServiceName::from_spec(&job.spec)) else {
            return;
        };
        // A new leader does not know yet whether there is traffic.
        let has_traffic = self
            .services
            .loads
            .get(&name)
            .is_some_and(|load| load.has_traffic())
            || !self
                .services
                .gateways
                .is_discovery_over(self.clock.steady_ms);
        if let [.., _, (job, service)] = self.state.service_versions(&name)[..]
            && !service.has_been_ready()
            && has_traffic
            && self.state.cluster_version >= REQUESTS_SINCE
        {
            self.proposals.push(
                Command::Serve(ServiceCommand::SetCanary(job.id, true)),
                None,
            );
        }
    }

    pub(super) fn check_replica_health(&mut self) {
        let state = self.state;
        let mut orders = Vec::new();
        self.services.outcomes.0.retain(|(id, epoch), _| {
            state
                .job(*id)
                .is_some_and(|job| job.epoch == *epoch && job.attempt.is_some())
        });
        for name in state.services.keys() {
            let versions = state.service_versions(name);
            let replicas = versions
                .iter()
                .flat_map(|(_, service)| state.replicas_of(service));
            let replicas = Vec::from_iter(replicas.map(|job| &**job));
            orders.extend(self.restart_unresponsive(&replicas));
            if let [.., (_, previous), (job, service)] = versions[..]
                && state.cluster_version >= REQUESTS_SINCE
            {
                orders.extend(self.check_update(name, (job, service), previous));
            } else if let [(job, service)] = versions[..] {
                orders.extend(
                    service
                        .is_canary
                        .then_some(ServiceCommand::SetCanary(job.id, false)),
                );
            }
            orders.extend(self.restart_outliers(&replicas));
            orders.extend(self.replacement_in_outage(&replicas));
        }
        for order in orders {
            self.proposals.push(Command::Serve(order), None);
        }
    }

    /// Restarts the replicas that failed their liveness probe, once they are idle or their `drain` time is over.
    fn restart_unresponsive(&mut self, replicas: &[&Job]) -> Vec<ServiceCommand> {
        let now_ms = self.clock.steady_ms;
        let overdue = replicas.iter().filter_map(|job| {
            let outcome = self.services.outcomes.0.get_mut(&(job.id, job.epoch))?;
            let drain_ms = job.spec.service.as_ref()?.drain_ms;
            let is_idle = now_ms.abs_diff(outcome.last_used_ms) >= RECOVERY_GRACE_MS;
            let is_expired =
                |(since_ms, _): &mut (u64, _)| is_idle || now_ms.abs_diff(*since_ms) >= drain_ms;
            let (_, reason) = outcome.liveness_failure.take_if(is_expired)?;
            Some(restart_order(job, reason))
        });
        overdue.collect()
    }

    /// Restarts the replicas that fail requests while the others answer theirs.
    fn restart_outliers(&mut self, replicas: &[&Job]) -> Vec<ServiceCommand> {
        let outcomes = &mut self.services.outcomes;
        let healthy = replicas
            .iter()
            .filter_map(|job| outcomes.for_job(job))
            .filter(|outcome| outcome.ejections == 0);
        let (succeeded, failed) = healthy.fold((0, 0), |sums, outcome| {
            (sums.0 + outcome.succeeded, sums.1 + outcome.failed)
        });
        let outliers = replicas.iter().filter_map(|job| {
            let outcome = outcomes.0.get_mut(&(job.id, job.epoch))?;
            if outcome.ejections == 0 || !job.is_serving() {
                outcome.others_at_ejection = None;
                return None;
            }
            // The sums fall when a replica leaves, and the comparison starts again.
            outcome
                .others_at_ejection
                .take_if(|before| before.0 > succeeded || before.1 > failed);
            let before = *outcome
                .others_at_ejection
                .get_or_insert((succeeded, failed));
            let good = succeeded - before.0;
            let bad = failed - before.1;
            let are_peers_healthy =
                good >= PEER_SUCCESSES && bad * PEER_SUCCESSES_PER_FAILURE <= good;
            let is_idle = self.services.gateways.open_requests(job.id) == 0;
            (outcome.ejections >= RESTART_EJECTIONS
                && outcome.is_failing()
                && are_peers_healthy
                && is_idle)
                .then(|| {
                    outcome.others_at_ejection = None;
                    restart_order(
                        job,
                        format!("{}, while other replicas answer theirs", outcome.describe()),
                    )
                })
        });
        outliers.collect()
    }

    /// If all replicas have stopped answering, a new one shows whether they are at fault. If it never answers either, no more follow.
    fn replacement_in_outage(&self, replicas: &[&Job]) -> Option<ServiceCommand> {
        let has_stopped_answering = |job: &&Job| {
            let outcome = self.services.outcomes.for_job(job);
            outcome.is_some_and(|outcome| {
                outcome.succeeded > 0
                    && outcome.is_failing()
                    && outcome.ejections >= REPLACE_EJECTIONS
            }) && job.is_serving()
                && self.state.replacement_reason(job).is_none()
        };
        let is_due =
            self.state.initial_version >= RELEASE_0_5 && replicas.iter().all(has_stopped_answering);
        is_due.then_some(ServiceCommand::Replace(replicas.first()?.id))
    }

    /// A version that takes over under traffic has to answer requests first, and is rolled back if it only fails them.
    fn check_update(
        &self,
        name: &ServiceName,
        (job, service): (&Job, &ServiceStatus),
        previous: &ServiceStatus,
    ) -> Option<ServiceCommand> {
        if !service.has_been_ready() {
            return None;
        }
        let outcomes_of = |service| {
            let replicas = self.state.replicas_of(service);
            replicas
                .filter_map(|replica| self.services.outcomes.for_job(replica))
                .collect::<Vec<_>>()
        };
        let new = outcomes_of(service);
        let old = outcomes_of(previous);
        let is_broken = |outcome: &&RequestOutcomes| {
            outcome.ejections >= CANARY_ROLLBACK_EJECTIONS && outcome.is_failing()
        };
        let works = |outcome: &&RequestOutcomes| outcome.succeeded > 0 && outcome.ejections == 0;
        if let Some(broken) = new.iter().find(|outcome| is_broken(outcome))
            && !new.iter().any(works)
            && (old.is_empty() || old.iter().any(works))
        {
            let reason = format!(
                "its replicas are ready, but one fails requests: {}",
                broken.describe()
            );
            return Some(ServiceCommand::RollBack(job.id, reason));
        }
        let has_traffic = self
            .services
            .loads
            .get(name)
            .is_some_and(|load| load.has_traffic());
        let passes = |outcome: &&RequestOutcomes| {
            let age_ms = self.clock.steady_ms.abs_diff(outcome.first_seen_ms);
            outcome.succeeded >= CANARY_PASS_SUCCESSES && outcome.ejections == 0
                || age_ms
                    >= if outcome.failed == 0 && (outcome.succeeded > 0 || !has_traffic) {
                        CLEAN_CANARY_MS
                    } else {
                        MAX_CANARY_MS
                    }
        };
        // An update of a version that fails is likely its fix.
        let is_fix = !old.is_empty() && old.iter().all(|outcome| outcome.is_failing());
        let has_gateway = self.services.gateways.urls().next().is_some()
            || !self
                .services
                .gateways
                .is_discovery_over(self.clock.steady_ms);
        (service.is_canary && (new.iter().any(passes) || is_fix || !has_gateway))
            .then_some(ServiceCommand::SetCanary(job.id, false))
    }
}
