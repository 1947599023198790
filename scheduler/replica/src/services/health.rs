//! What requests show of a replica's health: one that fails them is restarted, a version that fails them is rolled back, and one that
//! is only too busy for its liveness probe may finish them.

use berth_state::command::{Command, RELEASE_0_5, REQUESTS_SINCE, ServiceOrder};
use berth_state::{Job, ServiceProgress};
use berth_types::{Readiness, ServiceName};

use super::Services;
use super::outcomes::Outcome;
use crate::leader::Leader;

/// A replica is restarted at this ejection, that is, after two probes have failed too.
const RESTART_AT: u32 = 3;
/// Meanwhile, the other replicas must have answered so many requests, and failed at most one in so many. Otherwise the requests or a
/// dependency may be at fault.
const WITNESSES: (u64, u64) = (5, 10);
/// Without such witnesses, one replica is replaced at this ejection, after a minute of failed probes.
const REPLACE_AT: u32 = 6;
/// A canary passes after so many successes, and is rolled back at this ejection.
const CANARY: (u64, u32) = (3, 2);
/// It also passes after so long without a failure if it has a success or there is no traffic, and after so long in any case.
const CANARY_MS: (u64, u64) = (30_000, 300_000);
/// After its last request, a replica has so long to pass its liveness probe again.
const REVIVAL_MS: u64 = 15_000;

impl Services {
    /// What to record of a probe's verdict. A server that computes in the thread that answers probes is silent while it works.
    pub(crate) fn defer_death(&mut self, job: &Job, verdict: Readiness, now_ms: u64) -> Readiness {
        let may_work = self.gateways.open(job.id) > 0 || !self.gateways.are_gathered(now_ms);
        let outcome = self.outcomes.entry(job, now_ms);
        match verdict {
            Readiness::Dead(why) if may_work || outcome.dying.is_some() => {
                let text = format!("{why}; its requests in flight may finish first");
                outcome.dying.get_or_insert((now_ms, why));
                Readiness::NotReady(text)
            }
            verdict => {
                outcome.dying = None;
                verdict
            }
        }
    }
}

fn restart(replica: &Job, why: String) -> ServiceOrder {
    ServiceOrder::RecordReadiness {
        job: replica.id,
        epoch: replica.epoch,
        readiness: Readiness::Dead(why),
    }
}

impl Leader<'_> {
    /// Makes the first replica of an update under traffic a canary. This has to enter the log ahead of its readiness.
    pub(crate) fn begin_canary(&mut self, replica: &Job) {
        let service = replica.parent().and_then(|id| self.state.job(id));
        let Some(name) = service.map(|job| ServiceName::of(&job.spec)) else {
            return;
        };
        // A new leader does not know yet whether there is traffic.
        let has_traffic = (self.services.loads.get(&name)).is_some_and(|load| load.has_traffic())
            || !self.services.gateways.are_gathered(self.clock.steady_ms);
        if let [.., _, (job, service)] = self.state.versions(&name)[..]
            && !service.is_proven()
            && has_traffic
            && self.state.cluster_version >= REQUESTS_SINCE
        {
            (self.proposals).push(Command::Serve(ServiceOrder::SetCanary(job.id, true)), None);
        }
    }

    pub(super) fn judge_replicas(&mut self) {
        let (state, mut orders) = (self.state, Vec::new());
        (self.services.outcomes.0).retain(|(id, epoch), _| {
            (state.job(*id)).is_some_and(|job| job.epoch == *epoch && job.attempt.is_some())
        });
        for name in state.served.keys() {
            let versions = state.versions(name);
            let replicas = versions.iter().flat_map(|(_, own)| state.replicas_of(own));
            let replicas = Vec::from_iter(replicas.map(|job| &**job));
            orders.extend(self.overdue(&replicas));
            if let [.., (_, before), (job, service)] = versions[..]
                && state.cluster_version >= REQUESTS_SINCE
            {
                orders.extend(self.judge_update(name, (job, service), before));
            } else if let [(job, service)] = versions[..] {
                orders
                    .extend((service.is_canary).then_some(ServiceOrder::SetCanary(job.id, false)));
            }
            orders.extend(self.outliers(&replicas));
            orders.extend(self.replacement_in_outage(&replicas));
        }
        for order in orders {
            self.proposals.push(Command::Serve(order), None);
        }
    }

    /// The replicas whose liveness probe has failed, once their requests or their `drain` are over.
    fn overdue(&mut self, replicas: &[&Job]) -> Vec<ServiceOrder> {
        let now_ms = self.clock.steady_ms;
        let overdue = replicas.iter().filter_map(|job| {
            let outcome = self.services.outcomes.0.get_mut(&(job.id, job.epoch))?;
            let drain_ms = job.spec.service.as_ref()?.drain_ms;
            let is_idle = now_ms.abs_diff(outcome.used_ms) >= REVIVAL_MS;
            let is_over =
                |(since_ms, _): &mut (u64, _)| is_idle || now_ms.abs_diff(*since_ms) >= drain_ms;
            let (_, why) = outcome.dying.take_if(is_over)?;
            Some(restart(job, why))
        });
        overdue.collect()
    }

    /// The replicas that fail requests while the others answer theirs.
    fn outliers(&mut self, replicas: &[&Job]) -> Vec<ServiceOrder> {
        let outcomes = &mut self.services.outcomes;
        let healthy =
            (replicas.iter().filter_map(|job| outcomes.of(job))).filter(|one| one.ejections == 0);
        let (succeeded, failed) = healthy.fold((0, 0), |sums, one| {
            (sums.0 + one.succeeded, sums.1 + one.failed)
        });
        let outliers = replicas.iter().filter_map(|job| {
            let outcome = outcomes.0.get_mut(&(job.id, job.epoch))?;
            if outcome.ejections == 0 || !job.serves() {
                outcome.others_before = None;
                return None;
            }
            // The sums fall when a replica leaves, and the comparison starts again.
            (outcome.others_before).take_if(|before| before.0 > succeeded || before.1 > failed);
            let before = *outcome.others_before.get_or_insert((succeeded, failed));
            let (good, bad) = (succeeded - before.0, failed - before.1);
            let is_alone = good >= WITNESSES.0 && bad * WITNESSES.1 <= good;
            let is_idle = self.services.gateways.open(job.id) == 0;
            (outcome.ejections >= RESTART_AT && outcome.is_failing() && is_alone && is_idle).then(
                || {
                    outcome.others_before = None;
                    restart(
                        job,
                        format!("{}, while other replicas answer theirs", outcome.describe()),
                    )
                },
            )
        });
        outliers.collect()
    }

    /// If all replicas have stopped answering, a new one shows whether they are at fault. If it never answers either, no more follow.
    fn replacement_in_outage(&self, replicas: &[&Job]) -> Option<ServiceOrder> {
        let has_stopped_answering = |job: &&Job| {
            let outcome = self.services.outcomes.of(job);
            outcome.is_some_and(|one| {
                one.succeeded > 0 && one.is_failing() && one.ejections >= REPLACE_AT
            }) && job.serves()
                && self.state.why_to_leave(job).is_none()
        };
        let is_due =
            self.state.initial_version >= RELEASE_0_5 && replicas.iter().all(has_stopped_answering);
        is_due.then_some(ServiceOrder::Replace(replicas.first()?.id))
    }

    /// A version that takes over under traffic has to answer requests first, and is rolled back if it only fails them.
    fn judge_update(
        &self,
        name: &ServiceName,
        (job, service): (&Job, &ServiceProgress),
        before: &ServiceProgress,
    ) -> Option<ServiceOrder> {
        if !service.is_proven() {
            return None;
        }
        let outcomes_of = |service| {
            let replicas = self.state.replicas_of(service);
            Vec::from_iter(replicas.filter_map(|replica| self.services.outcomes.of(replica)))
        };
        let (new, old) = (outcomes_of(service), outcomes_of(before));
        let is_broken = |one: &&Outcome| one.ejections >= CANARY.1 && one.is_failing();
        let works = |one: &&Outcome| one.succeeded > 0 && one.ejections == 0;
        if let Some(broken) = new.iter().find(|one| is_broken(one))
            && !new.iter().any(works)
            && (old.is_empty() || old.iter().any(works))
        {
            let why = format!(
                "its replicas are ready, but one fails requests: {}",
                broken.describe()
            );
            return Some(ServiceOrder::RollBack(job.id, why));
        }
        let has_traffic = (self.services.loads.get(name)).is_some_and(|load| load.has_traffic());
        let passes = |one: &&Outcome| {
            let age_ms = self.clock.steady_ms.abs_diff(one.known_ms);
            one.succeeded >= CANARY.0 && one.ejections == 0
                || age_ms
                    >= if one.failed == 0 && (one.succeeded > 0 || !has_traffic) {
                        CANARY_MS.0
                    } else {
                        CANARY_MS.1
                    }
        };
        // An update of a version that fails is likely its fix.
        let is_fix = !old.is_empty() && old.iter().all(|one| one.is_failing());
        let has_gateway = self.services.gateways.urls().next().is_some()
            || !self.services.gateways.are_gathered(self.clock.steady_ms);
        (service.is_canary && (new.iter().any(passes) || is_fix || !has_gateway))
            .then_some(ServiceOrder::SetCanary(job.id, false))
    }
}
