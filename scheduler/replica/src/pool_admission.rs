//! Counts the nodes that pools could launch, so that no job is rejected for lack of them.

use berth_state::pools::GrownCluster;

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
            if !state.site_pools().contains_key(&pool.name)
                && let Some(status) = self.pools.status(&pool.name)
            {
                cluster.add_pool(&pool.name, status);
            }
        }
        cluster
    }
}
