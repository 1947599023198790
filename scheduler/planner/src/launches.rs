//! Checks the launches that a policy proposes, and adds those that deadlines need.

use std::collections::BTreeMap;

use crate::Plan;
use crate::deadlines::RentalFilter;
use crate::policy::{ClusterSnapshot, LaunchRequest};
use crate::round::SchedulingRound;

impl SchedulingRound<'_> {
    /// Gives the plan, which has the proposal's pool targets, its launches. Those for deadlines go first.
    pub(crate) fn add_launches(&mut self, proposed: &[LaunchRequest]) {
        let claims = std::mem::take(&mut self.deadlines.claims);
        let mut launches = claims.launches;
        // The job may have got owned nodes since, or have been rejected.
        launches.retain(|launch| launch.job.is_none_or(|job| !self.decided.contains(&job)));
        let (overruled, allowed): (Vec<_>, Vec<_>) = proposed.iter().cloned().partition(|launch| {
            let filter = launch.job.and_then(|job| self.deadlines.filters.get(&job));
            let is_served = launch.job.is_some_and(|job| claims.jobs.contains(&job));
            is_served
                || (filter == Some(&RentalFilter::NoSpot) && launch.offering.is_spot())
                || claims.surplus.contains_key(&launch.pool)
        });

        for pool in self.view.pools.iter() {
            let count = |launches: &[LaunchRequest]| {
                let own = launches.iter().filter(|launch| launch.pool == pool.name);
                own.fold(0u32, |sum, launch| sum.saturating_add(launch.count))
            };
            let size = pool.nodes + pool.provisioning;
            let forced = count(&launches);
            let wanted = self.plan.pools.get(&pool.name).copied().unwrap_or(size);
            let target = match claims.surplus.get(&pool.name) {
                Some(_) if forced > 0 => size + forced,
                Some(surplus) => {
                    let released = u32::try_from(surplus.len()).unwrap_or(u32::MAX);
                    wanted.min(size.saturating_sub(released))
                }
                None if claims.awaited.contains(&pool.name) || count(&overruled) > 0 => {
                    wanted.saturating_sub(count(&overruled)).max(size) + forced
                }
                None => continue,
            };
            let target = target.min(pool.max_nodes).max(pool.min_nodes);
            self.plan.pools.insert(pool.name.clone(), target);
        }
        for node in claims.surplus.values().flatten() {
            self.plan.keep_nodes.remove(node);
            self.plan.replaced_nodes.insert(*node);
        }
        self.plan.keep_nodes.extend(claims.held);
        let kept = &self.plan.keep_nodes;
        self.plan.replaced_nodes.retain(|node| !kept.contains(node));
        launches.extend(allowed);
        plan_launches(self.view, &launches, &mut self.plan);
    }
}

/// Copies the valid launches into a plan that has its pool targets. A refused launch takes its nodes out of the target,
/// since they would otherwise come one by one and on demand.
fn plan_launches(view: &ClusterSnapshot, launches: &[LaunchRequest], plan: &mut Plan) {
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
            && offering
                .is_some_and(|offering| launch.count <= pool.max_launch_size(offering, view.now_ms))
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
