//! The datasets that nodes keep, as an agent's store does: what was not used for longest goes.

use std::collections::BTreeMap;

use berth_state::command::Command;
use berth_types::{JobSpec, NodeId, SupplyNote};

use super::{Run, TwinError};
use crate::workload_sim::behaviour::Held;

/// By node, last used last: each source, and when its fetch is over.
pub(super) type Stores = BTreeMap<NodeId, Vec<(String, u64)>>;

impl Run<'_> {
    /// Has an attempt's nodes fetch what they lack. Returns how long the slowest takes.
    pub(super) fn fetch_datasets(
        &mut self,
        spec: &JobSpec,
        held: &Held,
        now_ms: u64,
    ) -> Result<u64, TwinError> {
        let Some(datasets) = self.setting.datasets else {
            return Ok(0);
        };
        let (mut all_ms, mut commands) = (now_ms, Vec::new());
        for node in held
            .nodes
            .iter()
            .filter_map(|held| self.lane.state.nodes.get(&held.node))
        {
            let (store, mut ready_ms) = (self.stores.entry(node.id).or_default(), now_ms);
            for source in spec.dataset_sources() {
                let known = store.iter().position(|(stored, _)| stored == source);
                self.outcome.fetches += u64::from(known.is_none());
                let over_ms = known.map_or(ready_ms + datasets.fetch_ms, |at| store.remove(at).1);
                store.push((source.clone(), over_ms));
                ready_ms = ready_ms.max(over_ms);
            }
            store.drain(..store.len().saturating_sub(datasets.kept));
            all_ms = all_ms.max(ready_ms);
            let sources = store.iter().map(|(source, _)| source.clone()).collect();
            commands.push(Command::RecordSupply(SupplyNote::Datasets {
                node: node.name().to_owned(),
                sources,
            }));
        }
        if datasets.told {
            self.lane.commit(now_ms, commands)?;
        }
        Ok(all_ms - now_ms)
    }
}
