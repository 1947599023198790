//! A service knows its replicas, has one for each that is wanted unless another version stands in, and has no attempt itself.

use std::collections::{BTreeMap, BTreeSet};

use super::Report;
use crate::State;
use crate::apply::MAX_UNFINISHED;

pub(super) fn check(state: &State, report: &mut Report) {
    let (mut replicas, mut services) = (BTreeMap::<_, BTreeSet<_>>::new(), BTreeSet::new());
    for (id, job) in &state.jobs {
        if let Some(of) = &job.replica {
            replicas.entry(of.service).or_default().insert(*id);
        }
        services.extend(job.service.as_ref().map(|_| *id));
    }
    let indexed = BTreeSet::from_iter(state.served.values().flatten().copied());
    report.expect(indexed == services, "SERVICE_INDEX", || {
        format!("{indexed:?} are not {services:?}")
    });
    for job in services.iter().filter_map(|id| state.job(*id)) {
        let (known, real) = (
            job.service.as_ref().map(|own| &own.replicas),
            replicas.remove(&job.id),
        );
        let holds = known == Some(&real.unwrap_or_default()) && job.attempt.is_none();
        report.expect(holds, "SERVICE_REPLICAS", || {
            format!("service {} counts {known:?}", job.id)
        });
    }
    report.expect(replicas.is_empty(), "REPLICA_ALONE", || {
        format!("{replicas:?} have no service")
    });
    for name in state
        .served
        .keys()
        .filter(|_| state.jobs.len() < MAX_UNFINISHED / 2)
    {
        if let [(job, service)] = state.versions(name)[..] {
            let live = state
                .replicas_of(service)
                .filter(|job| !job.is_being_cancelled())
                .count();
            report.expect(live >= service.wanted as usize, "REPLICAS_MISSING", || {
                format!(
                    "service {} wants {} replicas and has {live}",
                    job.id, service.wanted
                )
            });
        }
    }
}
