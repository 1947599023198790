//! Where the logs, results and checkpoints of pools' nodes have gone.
//!
//! A pool gives a node's name and id to one machine after another, so the machine that ran a task is found by time.

use berth_types::NodeId;
use berth_types::inheritance::InheritedCheckpoint;
use berth_types::outputs::{MOVED_RETENTION_MS, NodeDeparture};
use serde::{Deserialize, Serialize};

use crate::{Node, State};

/// Per node.
pub const MAX_MOVES: usize = 32;
/// Consecutive moves to one holder within this time count as one, and expire with the first.
const MERGE_WINDOW_MS: u64 = MOVED_RETENTION_MS / 28;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeOutputs {
    /// When the node's last machine was given up.
    pub terminated_ms: Option<u64>,
    /// The start of the last drain in which the outputs were saved or given up.
    pub settled_drain_ms: Option<u64>,
    /// Oldest first.
    pub moves: Vec<OutputMove>,
}

/// A holder has the outputs of the attempts that began in this period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputMove {
    pub holder: NodeId,
    pub from_ms: u64,
    pub until_ms: u64,
    pub is_complete: bool,
    /// When the holder got the oldest of them.
    #[serde(default)]
    pub moved_ms: u64,
}

/// Stored in the log, so variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutputStep {
    /// Saving begins, to this holder or else to the site's store.
    Begin(Option<NodeId>),
    /// Everything is there.
    Finish(Option<NodeId>),
    /// Says what is not saved, and why.
    Abandon(String),
}

impl NodeOutputs {
    /// Records that `holder` begins to take what the current machine has.
    pub(crate) fn begin_move(&mut self, holder: NodeId, now_ms: u64) {
        let from_ms = self.terminated_ms.unwrap_or(0);
        self.moves
            .retain(|old| old.is_complete || old.holder != holder || old.from_ms != from_ms);
        self.moves.push(OutputMove {
            holder,
            from_ms,
            until_ms: now_ms,
            is_complete: false,
            moved_ms: now_ms,
        });
        if self.moves.len() > MAX_MOVES {
            self.moves.remove(0);
        }
    }

    pub(crate) fn finish_move(&mut self, holder: NodeId, now_ms: u64) {
        self.begin_move(holder, now_ms);
        let Some(mut new) = self.moves.pop() else {
            return;
        };
        new.is_complete = true;
        match self.moves.last_mut() {
            Some(last)
                if last.holder == holder
                    && last.is_complete
                    && last.until_ms >= new.from_ms
                    && now_ms < last.moved_ms.saturating_add(MERGE_WINDOW_MS) =>
            {
                last.until_ms = now_ms
            }
            _ => self.moves.push(new),
        }
    }

    /// `since_ms` is when the node entered its current state.
    pub(crate) fn terminate(&mut self, since_ms: u64, now_ms: u64) {
        // Nothing has run since a move in this drain, so it can adjoin the next machine's.
        if let Some(last) = self.moves.last_mut()
            && last.until_ms >= since_ms
        {
            last.until_ms = now_ms;
        }
        self.terminated_ms = Some(now_ms);
    }

    fn moves_at(&self, used_ms: u64) -> impl Iterator<Item = &OutputMove> {
        self.moves
            .iter()
            .rev()
            .filter(move |moved| (moved.from_ms..=moved.until_ms).contains(&used_ms))
    }
}

impl State {
    /// Why the machine that was `node` at `used_ms` is gone for good, if it is.
    pub fn node_departure(&self, node: NodeId, used_ms: u64) -> Option<NodeDeparture> {
        if self.removed_nodes.contains_key(&node) {
            return Some(NodeDeparture::Removed);
        }
        let terminated_ms = self.operations.outputs.get(&node)?.terminated_ms?;
        (used_ms <= terminated_ms).then_some(NodeDeparture::Terminated)
    }

    /// The moves of what `node` ran at `used_ms` to holders that still exist, newest first.
    pub fn output_moves(&self, node: NodeId, used_ms: u64) -> impl Iterator<Item = &OutputMove> {
        self.operations
            .outputs
            .get(&node)
            .into_iter()
            .flat_map(move |outputs| outputs.moves_at(used_ms))
            .filter(move |moved| self.nodes.contains_key(&moved.holder))
    }

    /// True if a drained node has nothing left to wait for.
    pub fn has_settled_outputs(&self, node: &Node) -> bool {
        self.operations
            .outputs
            .get(&node.id)
            .is_some_and(|outputs| outputs.settled_drain_ms == Some(node.since_ms))
    }

    /// The node to resume an inherited checkpoint from: the holder if it was moved, or else the one that wrote it.
    pub fn inherited_checkpoint_node(&self, checkpoint: &InheritedCheckpoint) -> Option<NodeId> {
        let writer = checkpoint.node?;
        let moved = self.output_moves(writer, checkpoint.used_ms).find(|moved| {
            moved.is_complete && self.time_ms < moved.moved_ms.saturating_add(MOVED_RETENTION_MS)
        });
        Some(moved.map_or(writer, |moved| moved.holder))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_machine_of_a_node_has_its_own_holder() {
        // A machine lasts 100 ms. The third is lost before its drain.
        let holders = [Some(1), Some(1), None, Some(1), Some(2)].map(|id| id.map(NodeId));
        let mut outputs = NodeOutputs::default();
        for (start_ms, holder) in (0_u64..).step_by(100).zip(holders) {
            if let Some(holder) = holder {
                outputs.begin_move(holder, start_ms + 81);
                outputs.finish_move(holder, start_ms + 85);
            }
            outputs.terminate(start_ms + 80, start_ms + 90);
        }
        for (used_ms, holder) in (10_u64..).step_by(100).zip(holders) {
            let found: Vec<NodeId> = outputs
                .moves_at(used_ms)
                .map(|moved| moved.holder)
                .collect();
            assert_eq!(found, holder.as_slice(), "at {used_ms}");
        }
        assert_eq!(outputs.moves.len(), 3);

        outputs.finish_move(NodeId(2), MOVED_RETENTION_MS);
        let earlier = outputs.moves_at(410).next().map(|moved| moved.until_ms);
        assert_eq!(earlier, Some(490), "a later move has prolonged it");

        for holder in 0..100 {
            outputs.finish_move(NodeId(holder), 1_000);
        }
        assert_eq!(outputs.moves.len(), MAX_MOVES);
    }
}
