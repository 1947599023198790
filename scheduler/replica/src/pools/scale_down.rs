//! Chooses the nodes to release when a pool scales down.

use std::collections::BTreeSet;

use berth_types::NodeId;

use super::is_released;
use berth_state::{CheckpointCopies, Node, State};

/// Up to `count` nodes, in the order of `serving`, that are idle and not reserved for a job that is about to start.
pub(super) fn nodes_to_release<'s>(
    state: &State,
    serving: impl Iterator<Item = &'s Node>,
    keep: &BTreeSet<NodeId>,
    count: u32,
) -> Vec<NodeId> {
    if count == 0 {
        return Vec::new();
    }
    let nominations = state.nominations.values();
    let placements = nominations.flat_map(|nomination| &nomination.placements);
    let nominated: BTreeSet<NodeId> = placements.map(|placement| placement.node).collect();
    let released = state.nodes.values().filter(|node| is_released(node));
    let mut checkpoints = LocalCheckpoints::new(state, released.map(|node| node.id).collect());

    let mut chosen = Vec::new();
    for node in serving {
        let is_needed =
            keep.contains(&node.id) || nominated.contains(&node.id) || state.awaits_builds(node);
        if is_needed || node.drain.is_some() || !node.is_idle() {
            continue;
        }
        if checkpoints.try_release(node) {
            chosen.push(node.id);
        }
        if chosen.len() == count as usize {
            break;
        }
    }
    chosen
}

/// The newest checkpoints of unfinished jobs that are only on nodes' local disks.
pub(super) struct LocalCheckpoints<'s> {
    state: &'s State,
    newest: Vec<&'s CheckpointCopies>,
    /// Nodes that an upload needs.
    uploading: BTreeSet<NodeId>,
    /// Nodes whose disks are going away.
    released: BTreeSet<NodeId>,
}

impl<'s> LocalCheckpoints<'s> {
    pub(super) fn new(state: &'s State, released: BTreeSet<NodeId>) -> Self {
        let mut newest = Vec::new();
        let mut last_job = None;
        // In reverse key order, each job's newest checkpoint comes first.
        for (key, copies) in state.checkpoint_copies.iter().rev() {
            if last_job != Some(key.job) {
                last_job = Some(key.job);
                let store = state.durable_checkpoints(key.job).first();
                let is_superseded = store.is_some_and(|durable| durable.key(key.job) > *key);
                if !is_superseded && state.durable_record(*key).is_none() {
                    newest.push(copies);
                }
            }
        }
        Self {
            state,
            newest,
            uploading: state.nodes_with_uploads(),
            released,
        }
    }

    /// Releases a node, unless an upload needs it or it has the last copy of a job's newest checkpoint.
    pub(super) fn try_release(&mut self, node: &Node) -> bool {
        let keeps_its_copy = |other: NodeId| {
            let record = self.state.nodes.get(&other);
            let is_present = record.is_some_and(|record| !record.lost);
            other != node.id && is_present && !self.released.contains(&other)
        };
        let has_last_copy = |copies: &&CheckpointCopies| {
            copies.holders().any(|holder| holder == node.id)
                && !copies.holders().any(keeps_its_copy)
        };
        let can_release =
            !self.uploading.contains(&node.id) && !self.newest.iter().any(has_last_copy);
        if can_release {
            self.released.insert(node.id);
        }
        can_release
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_state::{CheckpointUpload, JobStore, NodeShard};
    use berth_types::{CheckpointKey, CheckpointShard, Epoch, JobId, NodeSpec, StoreUrl};

    use super::*;

    /// Three nodes, and one job's checkpoints, each given as `(step, nodes that hold it)`.
    fn state(checkpoints: &[(u64, &[u32])]) -> State {
        let mut state = State::new();
        for id in 1..=3 {
            let spec = Arc::new(NodeSpec::default());
            let node = Node::new(NodeId(id), spec, 1, 0);
            state.nodes.insert(node.id, Arc::new(node));
        }
        for (step, holders) in checkpoints {
            let key = CheckpointKey {
                job: JobId(1),
                epoch: Epoch(1),
                step: *step,
            };
            let copies = CheckpointCopies {
                origin: None,
                nodes: holders.iter().map(|id| NodeId(*id)).collect(),
            };
            state.checkpoint_copies.insert(key, copies);
        }
        state
    }

    fn released_nodes(state: &State) -> Vec<u32> {
        let mut checkpoints = LocalCheckpoints::new(state, BTreeSet::new());
        let nodes = state
            .nodes
            .values()
            .filter(|node| checkpoints.try_release(node));
        nodes.map(|node| node.id.0).collect()
    }

    #[test]
    fn open_upload_keeps_its_node_and_durable_checkpoint_frees_all() {
        let mut state = state(&[(2, &[1, 2])]);
        let record = berth_fixtures::checkpoint(Epoch(1), 2, "s3://lab/job/step");
        let shard = CheckpointShard {
            index: 0,
            count: 1,
            record: record.clone(),
        };
        let mut store = JobStore::new(StoreUrl::parse("s3://lab/job").unwrap());
        store.upload = Some(CheckpointUpload {
            checkpoint: record.key(JobId(1)),
            shards: vec![NodeShard {
                node: NodeId(1),
                shard,
            }],
        });
        state.job_stores.insert(JobId(1), Arc::new(store.clone()));
        assert_eq!(released_nodes(&state), [2, 3]);

        store.upload = None;
        store.checkpoints.push(record);
        state.job_stores.insert(JobId(1), Arc::new(store));
        assert_eq!(released_nodes(&state), [1, 2, 3]);
    }

    #[test]
    fn last_copy_of_the_newest_checkpoint_is_kept() {
        assert_eq!(released_nodes(&state(&[])), [1, 2, 3]);
        // Node 1 has only an older checkpoint.
        assert_eq!(released_nodes(&state(&[(1, &[1]), (2, &[2])])), [1, 3]);
        // Releasing the first holder makes the second one the last.
        assert_eq!(released_nodes(&state(&[(2, &[1, 2])])), [1, 3]);

        // A lost node's copy does not count.
        let mut with_lost_node = state(&[(2, &[1, 2])]);
        let mut lost = (*with_lost_node.nodes[&NodeId(2)]).clone();
        lost.lost = true;
        with_lost_node.nodes.insert(lost.id, Arc::new(lost));
        assert_eq!(released_nodes(&with_lost_node), [2, 3]);
    }
}
