//! Judges replicas by their requests. A replica that fails them is restarted, and a version that fails them is rolled
//! back. A replica that is only too busy for its liveness probe may finish its requests.
//!
//! A gateway ejects a failing replica from its rotation, and ejects it again whenever a later trial request fails.

use berth_state::command::{Command, RELEASE_0_5, REQUESTS_SINCE, ServiceCommand};
use berth_state::{Job, ServiceStatus};
use berth_types::{ProbeStatus, ServiceName};

use super::ServiceManager;
use super::outcomes::RequestOutcomes;
use crate::leader::Leader;

/// The ejection at which a replica is restarted, that is, after two trial requests have failed too.
const RESTART_EJECTIONS: u32 = 3;
/// The successes that the other replicas must reach before an outlier is restarted. Otherwise the requests or a
/// dependency may be at fault.
const PEER_SUCCESSES: u64 = 5;
const PEER_SUCCESSES_PER_FAILURE: u64 = 10;
/// Without healthy peers, one replica is replaced at this ejection, after a minute of failed trial requests.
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
    fn has_traffic(&self, name: &ServiceName) -> bool {
        self.loads.get(name).is_some_and(|load| load.has_traffic())
    }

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

fn restart_command(replica: &Job, reason: String) -> ServiceCommand {
    ServiceCommand::RecordReadiness {
        job: replica.id,
        epoch: replica.epoch,
        readiness: ProbeStatus::Dead(reason),
    }
}

fn canary_passes(outcome: &RequestOutcomes, has_traffic: bool, now_ms: u64) -> bool {
    let is_proven = outcome.succeeded >= CANARY_PASS_SUCCESSES && outcome.ejections == 0;
    let is_clean = outcome.failed == 0 && (outcome.succeeded > 0 || !has_traffic);
    let min_age_ms = if is_clean {
        CLEAN_CANARY_MS
    } else {
        MAX_CANARY_MS
    };
    is_proven || now_ms.abs_diff(outcome.first_seen_ms) >= min_age_ms
}

impl Leader<'_> {
    /// Makes the first replica of an update under traffic a canary. This must be logged before the replica's readiness,
    /// or the new version would take over at once.
    pub(crate) fn begin_canary(&mut self, replica: &Job) {
        let service = replica.parent().and_then(|id| self.state.job(id));
        let Some(name) = service.map(|job| ServiceName::from_spec(&job.spec)) else {
            return;
        };
        let now_ms = self.clock.steady_ms;
        // A new leader does not know yet whether there is traffic.
        let may_have_traffic =
            self.services.has_traffic(&name) || !self.services.gateways.is_discovery_over(now_ms);
        // Versions are listed oldest first, and there are several only during an update.
        if let [.., _, (job, service)] = self.state.service_versions(&name)[..]
            && !service.has_been_ready()
            && may_have_traffic
            && self.state.cluster_version >= REQUESTS_SINCE
        {
            let command = ServiceCommand::SetCanary(job.id, true);
            self.proposals.push(Command::Serve(command), None);
        }
    }

    pub(super) fn check_replica_health(&mut self) {
        let state = self.state;
        let mut commands = Vec::new();
        self.services.outcomes.forget_ended(state);
        for name in state.services.keys() {
            let versions = state.service_versions(name);
            let replicas = versions
                .iter()
                .flat_map(|(_, service)| state.replicas_of(service));
            let replicas = Vec::from_iter(replicas.map(|job| &**job));
            commands.extend(self.restart_unresponsive(&replicas));
            if let [.., (_, previous), (job, service)] = versions[..]
                && state.cluster_version >= REQUESTS_SINCE
                && let Some(command) = self.check_update(name, job, service, previous)
            {
                commands.push(command);
            } else if let [(job, service)] = versions[..]
                && service.is_canary
            {
                // The old version is gone, so there is nothing to roll back to.
                commands.push(ServiceCommand::SetCanary(job.id, false));
            }
            commands.extend(self.restart_outliers(&replicas));
            if let Some(command) = self.replacement_in_outage(&replicas) {
                commands.push(command);
            }
        }
        for command in commands {
            self.proposals.push(Command::Serve(command), None);
        }
    }

    /// Restarts the replicas that failed their liveness probe, once they are idle or their `drain` time is over.
    fn restart_unresponsive(&mut self, replicas: &[&Job]) -> Vec<ServiceCommand> {
        let now_ms = self.clock.steady_ms;
        let overdue = replicas.iter().filter_map(|job| {
            let outcome = self.services.outcomes.for_job_mut(job)?;
            let drain_ms = job.spec.service.as_ref()?.drain_ms;
            let is_idle = now_ms.abs_diff(outcome.last_used_ms) >= RECOVERY_GRACE_MS;
            let (_, reason) = outcome
                .liveness_failure
                .take_if(|(since_ms, _)| is_idle || now_ms.abs_diff(*since_ms) >= drain_ms)?;
            Some(restart_command(job, reason))
        });
        overdue.collect()
    }

    /// Restarts the replicas that fail requests while the others answer theirs.
    fn restart_outliers(&mut self, replicas: &[&Job]) -> Vec<ServiceCommand> {
        let outcomes = &mut self.services.outcomes;
        // Total the requests of the peers, the replicas that are not ejected.
        let mut succeeded = 0;
        let mut failed = 0;
        for outcome in replicas.iter().filter_map(|job| outcomes.for_job(job)) {
            if outcome.ejections == 0 {
                succeeded += outcome.succeeded;
                failed += outcome.failed;
            }
        }

        let mut commands = Vec::new();
        for job in replicas {
            let Some(outcome) = outcomes.for_job_mut(job) else {
                continue;
            };
            if outcome.ejections == 0 || !job.is_serving() {
                outcome.others_at_ejection = None;
                continue;
            }
            let (succeeded_before, failed_before) = outcome
                .others_at_ejection
                .get_or_insert((succeeded, failed));
            // The sums fall when a replica leaves, and the comparison starts again.
            if *succeeded_before > succeeded || *failed_before > failed {
                *succeeded_before = succeeded;
                *failed_before = failed;
            }
            let successes = succeeded - *succeeded_before;
            let failures = failed - *failed_before;
            let are_peers_healthy =
                successes >= PEER_SUCCESSES && failures * PEER_SUCCESSES_PER_FAILURE <= successes;
            let is_broken = outcome.ejections >= RESTART_EJECTIONS && outcome.is_failing();
            let is_idle = self.services.gateways.open_requests(job.id) == 0;
            if is_broken && are_peers_healthy && is_idle {
                outcome.others_at_ejection = None;
                let reason = format!("{}, while other replicas answer theirs", outcome.describe());
                commands.push(restart_command(job, reason));
            }
        }
        commands
    }

    /// If all replicas have stopped answering, a new one shows whether they are at fault. If it never answers either,
    /// no more follow.
    fn replacement_in_outage(&self, replicas: &[&Job]) -> Option<ServiceCommand> {
        let has_stopped_answering = |job: &&Job| {
            let Some(outcome) = self.services.outcomes.for_job(job) else {
                return false;
            };
            outcome.succeeded > 0
                && outcome.is_failing()
                && outcome.ejections >= REPLACE_EJECTIONS
                && job.is_serving()
                && self.state.replacement_reason(job).is_none()
        };
        // This default could disrupt a working site, so it applies only to clusters that began with it.
        let is_due =
            self.state.initial_version >= RELEASE_0_5 && replicas.iter().all(has_stopped_answering);
        is_due.then_some(ServiceCommand::Replace(replicas.first()?.id))
    }

    /// A version that takes over under traffic has to answer requests first, and is rolled back if it only fails them.
    fn check_update(
        &self,
        name: &ServiceName,
        job: &Job,
        service: &ServiceStatus,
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
        // If the old version fails too, the update is not to blame.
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

        let now_ms = self.clock.steady_ms;
        let has_traffic = self.services.has_traffic(name);
        let has_passed = new
            .iter()
            .any(|outcome| canary_passes(outcome, has_traffic, now_ms));
        // If the old version is failing, the update is probably the fix, so do not delay it.
        let is_fix = !old.is_empty() && old.iter().all(|outcome| outcome.is_failing());
        let gateways = &self.services.gateways;
        let has_no_gateway = gateways.is_empty() && gateways.is_discovery_over(now_ms);
        let ends_canary = service.is_canary && (has_passed || is_fix || has_no_gateway);
        ends_canary.then_some(ServiceCommand::SetCanary(job.id, false))
    }
}
