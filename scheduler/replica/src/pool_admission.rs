//! Counts the nodes that pools could launch, so that no job is rejected for lack of them.

use std::sync::Arc;

use berth_state::pools::{GrownCluster, PoolStatus};

use super::leader::Leader;

impl Leader<'_> {
    pub(super) fn grown_cluster(&self) -> GrownCluster<'_> {
        let state = self.state;
        let mut cluster = GrownCluster::new(state);
        // A cluster without nodes accepts any size, unless its site file says what nodes it will have.
        if state.nodes.is_empty() && state.site_pools().is_empty() {
            return cluster;
        }
        for name in state.site_pools().keys() {
            if let Some(status) = state.pool(name) {
                cluster.add_pool(name, status);
            }
        }
        for pool in &self.config.pools {
            let spec = Arc::new(pool.to_spec());
            // What was observed under another configuration no longer holds.
            match state.pool(&pool.name) {
                Some(status) if status.spec == spec => cluster.add_pool(&pool.name, status),
                _ => cluster.add_pool(&pool.name, &PoolStatus::new(spec)),
            }
        }
        cluster
    }
}
