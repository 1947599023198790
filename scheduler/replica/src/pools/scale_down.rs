//! Which nodes a pool can do without.

use std::collections::BTreeSet;

use berth_types::NodeId;

use super::is_given_back;
use berth_state::{Copies, Node, State};

/// Nodes to give back, the newest first: those on which nothing runs and nothing will.
pub(super) fn spare<'s>(
    state: &State,
    serving: impl Iterator<Item = &'s Node>,
    keep: &BTreeSet<NodeId>,
    count: u32,
) -> Vec<NodeId> {
    if count == 0 {
        return Vec::new();
    }
    let places = state.reservations.values();
    let places = places.flat_map(|kept| &kept.placements);
    let reserved: BTreeSet<NodeId> = places.map(|place| place.node).collect();
    let going = state.nodes.values().filter(|node| is_given_back(node));
    let mut checkpoints = LocalCheckpoints::new(state, going.map(|node| node.id).collect());
    let idle = serving.filter(|node| {
        let is_wanted = keep.contains(&node.id) || reserved.contains(&node.id);
        node.drain.is_none() && node.is_idle() && !is_wanted
    });
    let idle = idle.filter(|node| checkpoints.release(node));
    idle.take(count as usize).map(|node| node.id).collect()
}

/// Newest checkpoints of unfinished jobs that lie on nodes' own disks.
pub(super) struct LocalCheckpoints<'s> {
    state: &'s State,
    newest: Vec<&'s Copies>,
    /// Nodes whose disks will not be there any more.
    going: BTreeSet<NodeId>,
}

impl<'s> LocalCheckpoints<'s> {
    pub(super) fn new(state: &'s State, going: BTreeSet<NodeId>) -> Self {
        let mut newest = Vec::new();
        let mut of = None;
        // In order of jobs, newest first.
        for (key, copies) in state.copies.iter().rev() {
            if of.replace(key.job) != Some(key.job) {
                newest.push(copies);
            }
        }
        Self {
            state,
            newest,
            going,
        }
    }

    /// Lets a node go, unless a job would lose its newest checkpoint with it.
    pub(super) fn release(&mut self, node: &Node) -> bool {
        let stays = |other: NodeId| {
            let record = self.state.nodes.get(&other);
            let is_there = record.is_some_and(|record| !record.lost);
            other != node.id && is_there && !self.going.contains(&other)
        };
        let has_last = |copies: &&Copies| {
            copies.holders().any(|holder| holder == node.id) && !copies.holders().any(stays)
        };
        let can_go = !self.newest.iter().any(has_last);
        if can_go {
            self.going.insert(node.id);
        }
        can_go
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_types::{CheckpointKey, Epoch, JobId, NodeSpec};

    use super::*;

    /// Three nodes, and checkpoints of one job by step and holders.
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
            let copies = Copies {
                origin: None,
                nodes: holders.iter().map(|id| NodeId(*id)).collect(),
            };
            state.copies.insert(key, copies);
        }
        state
    }

    fn released(state: &State) -> Vec<u32> {
        let mut checkpoints = LocalCheckpoints::new(state, BTreeSet::new());
        let nodes = state
            .nodes
            .values()
            .filter(|node| checkpoints.release(node));
        nodes.map(|node| node.id.0).collect()
    }

    #[test]
    fn the_last_copy_of_the_newest_checkpoint_stays() {
        assert_eq!(released(&state(&[])), [1, 2, 3]);
        assert_eq!(released(&state(&[(1, &[1]), (2, &[2])])), [1, 3]);
        // One after the other, or both would go.
        assert_eq!(released(&state(&[(2, &[1, 2])])), [1, 3]);
        let mut away = state(&[(2, &[1, 2])]);
        let mut lost = (*away.nodes[&NodeId(2)]).clone();
        lost.lost = true;
        away.nodes.insert(lost.id, Arc::new(lost));
        assert_eq!(released(&away), [2, 3]);
    }
}
