//! Checks that each pool has a bounded status, and is charged for exactly its granted instances.

use berth_types::pods::MAX_SELECTORS;
use berth_types::pool::MAX_POOL_ITEMS;

use super::ViolationReport;
use crate::State;
use crate::pools::MAX_FAILED_LAUNCHES;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    for (name, spec) in state.site_pools() {
        let is_current = state
            .pool(name)
            .is_some_and(|status| *status.spec == *spec && !status.is_removed);
        report.expect(is_current, "POOL_STATUS", || {
            format!("the status of pool {name} lacks its configuration")
        });
    }
    for (name, instance) in &state.operations.instances {
        report.expect(state.pool(&instance.pool).is_some(), "POOL_STATUS", || {
            format!("the pool of instance {name} has no status")
        });
    }
    for (name, status) in &state.operations.pools {
        let is_bounded = status.observed.len() <= MAX_POOL_ITEMS
            && status.refused_selectors.len() <= MAX_SELECTORS
            && status.failed_launches.len() <= MAX_FAILED_LAUNCHES;
        report.expect(is_bounded, "POOL_STATUS", || {
            format!("the status of pool {name} is too large")
        });

        let mut rate_micros = 0u64;
        let mut unpriced = 0;
        for (_, instance) in state.instances_of(name) {
            match instance.price_micros {
                _ if instance.granted_ms.is_none() => {}
                Some(price) => rate_micros = rate_micros.saturating_add(price),
                None => unpriced += 1,
            }
        }
        let spending = &status.spending;
        let is_exact = spending.rate_micros == rate_micros && spending.unpriced == unpriced;
        report.expect(is_exact, "POOL_SPENDING", || {
            format!("pool {name} is not charged for exactly its instances")
        });
    }
}
