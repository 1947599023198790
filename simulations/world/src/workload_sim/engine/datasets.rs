//! Simulates each node's dataset cache, with LRU eviction as in the agent.

use std::collections::BTreeMap;

use berth_state::command::Command;
use berth_types::{InputUpdate, JobSpec, NodeId};

use super::{SimEngine, WorkloadSimError};
use crate::workload_sim::behaviour::SimAllocation;

/// Each node's cached sources and the times at which their fetches complete, least recently used first.
pub(super) type DatasetCaches = BTreeMap<NodeId, Vec<(String, u64)>>;

impl SimEngine<'_> {
    /// Fetches the datasets missing on an attempt's nodes. Returns the slowest node's delay in milliseconds.
    pub(super) fn fetch_datasets(
        &mut self,
        spec: &JobSpec,
        allocation: &SimAllocation,
        now_ms: u64,
    ) -> Result<u64, WorkloadSimError> {
        let Some(datasets) = self.settings.datasets else {
            return Ok(0);
        };
        let mut all_ready_ms = now_ms;
        let mut commands = Vec::new();
        for node in allocation
            .nodes
            .iter()
            .filter_map(|allocated| self.log.state.nodes.get(&allocated.node))
        {
            let cache = self.dataset_caches.entry(node.id).or_default();
            let mut ready_ms = now_ms;
            for source in spec.dataset_sources() {
                let cached = cache.iter().position(|(stored, _)| stored == source);
                self.outcome.fetches += u64::from(cached.is_none());
                let fetched_ms =
                    cached.map_or(ready_ms + datasets.fetch_ms, |index| cache.remove(index).1);
                cache.push((source.clone(), fetched_ms));
                ready_ms = ready_ms.max(fetched_ms);
            }
            cache.drain(..cache.len().saturating_sub(datasets.capacity));
            all_ready_ms = all_ready_ms.max(ready_ms);
            let sources = cache.iter().map(|(source, _)| source.clone()).collect();
            commands.push(Command::RecordSupply(InputUpdate::Datasets {
                node: node.name().to_owned(),
                sources,
            }));
        }
        if datasets.is_reported {
            self.log.commit(now_ms, commands)?;
        }
        Ok(all_ready_ms - now_ms)
    }
}
