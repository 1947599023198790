//! Membership changes, which affect one member at a time and take effect when applied.
//!
//! The entry carries the resulting membership as well as the change. A member that joins with an empty log has no
//! membership and adopts the first recorded one, so a group can grow without a snapshot. All other members compare the
//! result with their own, and stop if it differs from the leader's.
//!
//! Applying changes late, and replaying them after a restart, is safe. A batch with entries always carries the latest
//! commit index, so a member that durably holds the next change also durably knows that the previous one is committed.
//! And raft-rs does not campaign before it has applied everything that it knows to be committed.

use bytes::Bytes;
use prost::Message as _;
use raft::eraftpb as pb;
use raft::{RawNode, StateRole};

use crate::facade::RaftNode;
use crate::message::WireConfState;
use crate::tail::LogTail;
use crate::{
    EntryKind, Membership, MembershipChange, PeerId, ProposeError, RaftEntry, RaftError, RaftRole,
    RecoveredLog,
};

/// `eraftpb.ConfChangeV2`, of which only single changes are used.
#[derive(Clone, PartialEq, prost::Message)]
struct WireChange {
    #[prost(message, repeated, tag = "2")]
    changes: Vec<WireSingleChange>,
    /// The encoded membership after the change.
    #[prost(bytes = "bytes", tag = "3")]
    context: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
struct WireSingleChange {
    #[prost(int32, tag = "1")]
    change_type: i32,
    #[prost(uint64, tag = "2")]
    node_id: u64,
}

const ADD_VOTER: i32 = pb::ConfChangeType::AddNode as i32;
const REMOVE: i32 = pb::ConfChangeType::RemoveNode as i32;
const ADD_LEARNER: i32 = pb::ConfChangeType::AddLearnerNode as i32;

fn encode(change: MembershipChange, after: &Membership) -> Vec<u8> {
    let after = WireConfState {
        voters: after.voters.clone(),
        learners: after.learners.clone(),
        ..WireConfState::default()
    };
    WireChange {
        changes: vec![WireSingleChange {
            change_type: change_type(change) as i32,
            node_id: change.peer(),
        }],
        context: Bytes::from(after.encode_to_vec()),
    }
    .encode_to_vec()
}

/// Returns the change and the resulting membership, or `None` unless `entry` is a valid membership change.
fn decode(entry: &RaftEntry) -> Option<(MembershipChange, Membership)> {
    if entry.kind != EntryKind::Membership {
        return None;
    }
    let wire = WireChange::decode(entry.change.clone()).ok()?;
    let after = WireConfState::decode(wire.context).ok()?;
    let [single] = wire.changes.as_slice() else {
        return None;
    };
    let change = match single.change_type {
        ADD_LEARNER => MembershipChange::AddLearner(single.node_id),
        ADD_VOTER => MembershipChange::Promote(single.node_id),
        REMOVE => MembershipChange::Remove(single.node_id),
        _ => return None,
    };
    let after = Membership {
        voters: after.voters,
        learners: after.learners,
    };
    let is_valid = after.is_valid() && !after.voters.is_empty() && single.node_id != 0;
    is_valid.then_some((change, after))
}

/// Treats a logged removal that leaves `id` as the only voter as committed. A crash can lose the commit index, and the
/// removed peer may by then be gone, so that no election could succeed.
///
/// The entry can never be overwritten: the one other voter needs this member's vote to lead, and so needs the entry.
pub(crate) fn commit_last_peer_removal(id: PeerId, log: &mut RecoveredLog) {
    for entry in &log.entries {
        if let Some((MembershipChange::Remove(_), after)) = decode(entry)
            && after.voters == [id]
        {
            log.hard_state.commit = log.hard_state.commit.max(entry.index);
        }
    }
}

impl RaftNode {
    /// Proposes a membership change. It is committed as an entry of kind `Membership` whose `data` is `context`; the
    /// caller then calls [`RaftNode::apply_membership`].
    ///
    /// # Errors
    /// [`ProposeError::Busy`] while another change is pending, [`ProposeError::NotReady`] until the leader has
    /// committed an entry of its term, [`ProposeError::Invalid`] for an invalid change, or for the leader's own removal
    /// (transfer leadership first).
    pub fn propose_membership(
        &mut self,
        change: MembershipChange,
        context: Bytes,
    ) -> Result<(), ProposeError> {
        self.ensure_leader()?;
        if !self.node.raft.commit_to_current_term() {
            return Err(ProposeError::NotReady);
        }
        if self.node.raft.has_pending_conf() {
            return Err(ProposeError::Busy);
        }
        let after = self
            .membership
            .with_change(change)
            .map_err(ProposeError::Invalid)?;
        if change == MembershipChange::Remove(self.id()) {
            return Err(ProposeError::Invalid(format!(
                "{} leads; transfer leadership before removing it",
                self.id()
            )));
        }
        self.propose_entries(vec![pb::Entry {
            entry_type: pb::EntryType::EntryConfChangeV2,
            data: Bytes::from(encode(change, &after)),
            context,
            ..Default::default()
        }])
    }

    /// Applies a committed membership entry and returns the resulting membership. Call this for every such entry, in
    /// log order, even if its context is ignored. An entry that is already applied changes nothing.
    ///
    /// # Errors
    /// [`RaftError::Fatal`], which stops the replica, if the entry contradicts the current membership.
    pub fn apply_membership(&mut self, entry: &RaftEntry) -> Result<Membership, RaftError> {
        self.ensure_running()?;
        let index = entry.index;
        if index <= self.node.store().membership_index() {
            return Ok(self.membership());
        }
        let Some((change, after)) = decode(entry) else {
            return Err(self.stop(format!("entry {index} is not a readable membership change")));
        };
        let before = self.membership();
        let changes = if before.is_empty() {
            bootstrap_changes(&after)
        } else if before.with_change(change).as_ref() == Ok(&after) {
            vec![change]
        } else {
            return Err(self.stop(format!(
                "membership entry {index} says {change:?} gives {after:?}, but {before:?} is in force"
            )));
        };

        let is_removed = !after.contains(self.id());
        self.catch_panic(|node| apply_changes(node, &changes, is_removed))?
            .map_err(|error| self.stop(format!("membership entry {index}: {error}")))?;
        let tail = self.node.mut_store();
        tail.record_membership(index, after.clone());
        self.membership = after.clone();
        self.override_election_timeout();
        Ok(after)
    }

    /// True when this member leads and may start a membership change now.
    pub fn can_change_membership(&self) -> bool {
        self.role() == RaftRole::Leader
            && self.node.raft.commit_to_current_term()
            && !self.node.raft.has_pending_conf()
            && self.node.raft.lead_transferee.is_none()
    }
}

fn apply_changes(
    node: &mut RawNode<LogTail>,
    changes: &[MembershipChange],
    is_removed: bool,
) -> raft::Result<()> {
    if is_removed && node.raft.state == StateRole::Leader {
        // An earlier leader proposed this member's removal. Broadcast the commit, then step down.
        node.raft.bcast_append();
    }
    for change in changes {
        node.raft.apply_conf_change(&to_conf_change(*change))?;
    }
    if is_removed && node.raft.state == StateRole::Leader {
        let term = node.raft.term;
        node.raft.become_follower(term, raft::INVALID_ID);
    }
    Ok(())
}

/// The single changes that lead from an empty membership to `after`. The intermediate memberships are never acted on.
fn bootstrap_changes(after: &Membership) -> Vec<MembershipChange> {
    use MembershipChange::{AddLearner, Promote};
    // For raft-rs, a promotion also adds a voter that was not a learner.
    let voters = after.voters.iter().copied().map(Promote);
    let learners = after.learners.iter().copied().map(AddLearner);
    voters.chain(learners).collect()
}

fn change_type(change: MembershipChange) -> pb::ConfChangeType {
    match change {
        MembershipChange::AddLearner(_) => pb::ConfChangeType::AddLearnerNode,
        MembershipChange::Promote(_) => pb::ConfChangeType::AddNode,
        MembershipChange::Remove(_) => pb::ConfChangeType::RemoveNode,
    }
}

fn to_conf_change(change: MembershipChange) -> pb::ConfChangeV2 {
    let single = pb::ConfChangeSingle {
        change_type: change_type(change),
        node_id: change.peer(),
        ..Default::default()
    };
    let mut conf_change = pb::ConfChangeV2::default();
    conf_change.set_changes(vec![single].into());
    conf_change
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(change: Vec<u8>) -> RaftEntry {
        RaftEntry {
            change: change.into(),
            kind: EntryKind::Membership,
            ..RaftEntry::normal(1, 1, Bytes::new())
        }
    }

    #[test]
    fn change_round_trips_through_an_entry() {
        let after = Membership::new([1, 2, 3], [4]);
        let change = MembershipChange::AddLearner(4);
        let encoded = encode(change, &after);
        assert_eq!(decode(&entry(encoded)), Some((change, after)));
    }

    #[test]
    fn corrupt_changes_are_rejected() {
        assert_eq!(decode(&entry(vec![])), None);
        assert_eq!(decode(&entry(vec![0xff; 9])), None);
        let overlap = Membership {
            voters: vec![1, 2],
            learners: vec![2],
        };
        let encoded = encode(MembershipChange::Promote(2), &overlap);
        assert_eq!(decode(&entry(encoded)), None);
    }
}
