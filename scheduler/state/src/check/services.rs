//! Checks that a service lists exactly its replicas, has no attempt itself, and has its desired number of replicas
//! unless another version stands in.

use std::collections::{BTreeMap, BTreeSet};

use super::ViolationReport;
use crate::State;
use crate::apply::MAX_UNFINISHED;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let mut replicas = BTreeMap::<_, BTreeSet<_>>::new();
    let mut services = BTreeSet::new();
    for (id, job) in &state.jobs {
        if let Some(replica) = &job.replica {
            replicas.entry(replica.service).or_default().insert(*id);
        }
        services.extend(job.service.as_ref().map(|_| *id));
    }
    let indexed: BTreeSet<_> = state.services.values().flatten().copied().collect();
    report.expect(indexed == services, "SERVICE_INDEX", || {
        format!("{indexed:?} are not {services:?}")
    });
    for job in services.iter().filter_map(|id| state.job(*id)) {
        let recorded = job.service.as_ref().map(|service| &service.replicas);
        let actual = replicas.remove(&job.id);
        let holds = recorded == Some(&actual.unwrap_or_default()) && job.attempt.is_none();
        report.expect(holds, "SERVICE_REPLICAS", || {
            format!("service {} counts {recorded:?}", job.id)
        });
    }
    report.expect(replicas.is_empty(), "REPLICA_ALONE", || {
        format!("{replicas:?} have no service")
    });
    for name in state
        .services
        .keys()
        .filter(|_| state.jobs.len() < MAX_UNFINISHED / 2)
    {
        if let [(job, service)] = state.service_versions(name)[..] {
            let live = state
                .replicas_of(service)
                .filter(|job| !job.is_being_cancelled())
                .count();
            report.expect(live >= service.desired as usize, "REPLICAS_MISSING", || {
                format!(
                    "service {} wants {} replicas and has {live}",
                    job.id, service.desired
                )
            });
        }
    }
}
