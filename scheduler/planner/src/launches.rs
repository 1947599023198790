//! Checks the launches that a policy proposes.

use std::collections::BTreeMap;

use crate::Plan;
use crate::policy::{ClusterSnapshot, LaunchRequest};

/// Copies the valid launches into a plan that has its pool targets. A refused launch takes its nodes out of the target,
/// since they would otherwise come one by one and on demand.
pub(crate) fn plan_launches(view: &ClusterSnapshot, launches: &[LaunchRequest], plan: &mut Plan) {
    let mut growth: BTreeMap<&str, u32> = BTreeMap::new();
    let mut refused = Vec::new();
    for launch in launches {
        let Some(pool) = view.pools.iter().find(|pool| pool.name == launch.pool) else {
            plan.stats.refused += 1;
            continue;
        };
        let grown = growth.entry(&pool.name).or_default();
        let target = plan.pools.get(&pool.name).copied().unwrap_or(0);
        let room = target.saturating_sub(pool.nodes + pool.provisioning + *grown);
        let offering = pool.offering(&launch.offering);
        if (1..=room).contains(&launch.count)
            && offering.is_some_and(|offering| pool.is_available(offering, view.now_ms))
            && suits_its_job(view, launch)
        {
            *grown += launch.count;
            plan.launches.push(launch.clone());
        } else {
            refused.push((pool, launch.count));
        }
    }
    for (pool, count) in refused {
        plan.stats.refused += 1;
        if let Some(target) = plan.pools.get_mut(&pool.name) {
            let size = pool.nodes + pool.provisioning + growth[pool.name.as_str()];
            *target -= count.min(target.saturating_sub(size.max(pool.min_nodes)));
        }
    }
}

fn suits_its_job(view: &ClusterSnapshot, launch: &LaunchRequest) -> bool {
    let Some(id) = launch.job else {
        return true;
    };
    let job = view.state.job(id);
    job.is_some_and(|job| job.spec.spot || !launch.offering.is_spot())
}
