//! Simulates each node's dataset cache, with LRU eviction as in the agent.

use std::collections::BTreeMap;

use berth_state::command::Command;
use berth_types::{InputUpdate, JobSpec, NodeId};

use super::{SimEngine, WorkloadSimError};
use crate::workload_sim::behaviour::SimAllocation;

#[derive(Debug)]
pub(super) struct CachedDataset {
    source: String,
    /// When the fetch completes.
    fetched_ms: u64,
}

/// Each node's datasets, least recently used first.
pub(super) type DatasetCaches = BTreeMap<NodeId, Vec<CachedDataset>>;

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
        for allocated in &allocation.nodes {
            let Some(node) = self.log.state.nodes.get(&allocated.node) else {
                continue;
            };
            let cache = self.dataset_caches.entry(node.id).or_default();
            let mut ready_ms = now_ms;
            for source in spec.dataset_sources() {
                let dataset = match cache.iter().position(|cached| cached.source == *source) {
                    Some(index) => cache.remove(index),
                    None => {
                        // A node fetches the job's datasets one after another.
                        self.outcome.fetches += 1;
                        CachedDataset {
                            source: source.clone(),
                            fetched_ms: ready_ms + datasets.fetch_ms,
                        }
                    }
                };
                ready_ms = ready_ms.max(dataset.fetched_ms);
                cache.push(dataset);
            }
            cache.drain(..cache.len().saturating_sub(datasets.capacity));
            all_ready_ms = all_ready_ms.max(ready_ms);
            commands.push(Command::RecordSupply(InputUpdate::Datasets {
                node: node.name().to_owned(),
                sources: cache.iter().map(|cached| cached.source.clone()).collect(),
            }));
        }
        if datasets.is_reported {
            self.log.commit(now_ms, commands)?;
        }
        Ok(all_ready_ms - now_ms)
    }
}
