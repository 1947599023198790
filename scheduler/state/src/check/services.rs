//! Checks that a service lists exactly its replicas, has no attempt itself, and has its desired number of replicas
//! unless another version stands in.

use std::collections::{BTreeMap, BTreeSet};

use super::ViolationReport;
use crate::apply::MAX_UNFINISHED;
use crate::{JobKind, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    check_membership(state, report);
    // Near the limit of unfinished jobs, a service may not get its replicas.
    if state.jobs.len() < MAX_UNFINISHED / 2 {
        check_replica_counts(state, report);
    }
}

fn check_membership(state: &State, report: &mut ViolationReport) {
    let mut replicas = BTreeMap::<_, BTreeSet<_>>::new();
    let mut services = BTreeSet::new();
    for (id, job) in &state.jobs {
        if let Some(replica) = &job.replica {
            replicas.entry(replica.service).or_default().insert(*id);
        }
        if job.kind() == JobKind::Service {
            services.insert(*id);
        }
    }
    let indexed: BTreeSet<_> = state.services.values().flatten().copied().collect();
    report.expect(indexed == services, "SERVICE_INDEX", || {
        format!("{indexed:?} are not {services:?}")
    });
    for job in services.iter().filter_map(|id| state.job(*id)) {
        let recorded = job.service.as_ref().map(|service| &service.replicas);
        let actual = replicas.remove(&job.id).unwrap_or_default();
        let is_valid = recorded == Some(&actual) && job.attempt.is_none();
        report.expect(is_valid, "SERVICE_REPLICAS", || {
            format!("service {} counts {recorded:?}", job.id)
        });
    }
    report.expect(replicas.is_empty(), "REPLICA_ALONE", || {
        format!("{replicas:?} have no service")
    });
}

fn check_replica_counts(state: &State, report: &mut ViolationReport) {
    for name in state.services.keys() {
        // During an update, several versions share the load.
        if let [(job, service)] = state.service_versions(name)[..] {
            let replicas = state.replicas_of(service);
            let live = replicas.filter(|job| !job.is_being_cancelled()).count();
            let desired = service.desired as usize;
            report.expect(live >= desired, "REPLICAS_MISSING", || {
                format!("service {} wants {desired} replicas and has {live}", job.id)
            });
        }
    }
}
