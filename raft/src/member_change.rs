//! Membership changes, which affect one member at a time and take effect when applied.
//!
//! The entry carries the resulting membership as well as the change. A member that joins with an empty log has no
//! membership and adopts the first recorded one, so a group can grow without a snapshot. All other members compare the
//! result with their own, and stop if it differs from the leader's.
//!
//! Applying changes late, and replaying them after a restart, is safe. A batch with entries always carries the latest
//! commit index, so a member that durably holds the next change also durably knows that the previous one is committed.
//! And raft-rs does not campaign before it has applied everything that it knows to be committed.

use prost::Message as _;
use raft::eraftpb as pb;

use crate::facade::RaftNode;
use crate::message::WireConfState;
use crate::{
    EntryKind, Membership, MembershipChange, PeerId, ProposeError, RaftEntry, RaftError, RaftRole,
    RecoveredLog,
};
use bytes::Bytes;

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
    let (change_type, node_id) = match change {
        MembershipChange::AddLearner(id) => (ADD_LEARNER, id),
        MembershipChange::Promote(id) => (ADD_VOTER, id),
        MembershipChange::Remove(id) => (REMOVE, id),
    };
    let after = WireConfState {
        voters: after.voters.clone(),
        learners: after.learners.clone(),
        ..WireConfState::default()
    };
    WireChange {
        changes: vec![WireSingleChange {
            change_type,
            node_id,
        }],
        context: Bytes::from(after.encode_to_vec()),
    }
    .encode_to_vec()
}

fn decode(entry: &RaftEntry) -> Option<(MembershipChange, Membership)> {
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
    (after.is_valid() && !after.voters.is_empty() && single.node_id != 0).then_some((change, after))
}

/// Treats a logged removal that leaves `id` as the only voter as committed. A crash can lose the commit index, and the
/// removed peer may by then be gone, so that no election could succeed.
///
/// The entry can never be overwritten: the one other voter needs this member's vote to lead, and so needs the entry.
pub(crate) fn commit_last_peer_removal(id: PeerId, log: &mut RecoveredLog) {
    for entry in log
        .entries
        .iter()
        .filter(|entry| entry.kind == EntryKind::Membership)
    {
        if let Some((MembershipChange::Remove(_), after)) = decode(entry)
            && after.voters == [id]
        {
            log.hard_state.commit = log.hard_state.commit.max(entry.index);
        }
    }
}

impl RaftNode {
    /// Proposes a membership change. It is committed as an entry of kind `Membership` whose `data` is `context`; the caller
    /// then calls [`RaftNode::apply_membership`].
    ///
    /// # Errors
    /// [`ProposeError::Busy`] while another change is pending, [`ProposeError::NotReady`] until the leader has committed an
    /// entry of its term, [`ProposeError::Invalid`] for an invalid change, or for the leader's own removal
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
            .membership()
            .with_change(change)
            .map_err(ProposeError::Invalid)?;
        if change == MembershipChange::Remove(self.id()) {
            return Err(ProposeError::Invalid(format!(
                "{} leads; transfer leadership before removing it",
                self.id()
            )));
        }
        let mut entry = pb::Entry {
            context,
            ..Default::default()
        };
        entry.entry_type = pb::EntryType::EntryConfChangeV2;
        entry.data = Bytes::from(encode(change, &after));
        self.propose_entries(vec![entry])
    }

    /// Applies a committed membership entry and returns the resulting membership. Call this for every such entry, in
    /// log order, even if its context is ignored. An entry that is already applied changes nothing.
    ///
    /// # Errors
    /// [`RaftError::Fatal`], which stops the replica, if the entry contradicts the current membership.
    pub fn apply_membership(&mut self, entry: &RaftEntry) -> Result<Membership, RaftError> {
        self.ensure_running()?;
        if entry.index <= self.node.store().membership_index() {
            return Ok(self.membership());
        }
        let decoded = (entry.kind == EntryKind::Membership)
            .then(|| decode(entry))
            .flatten();
        let Some((change, after)) = decoded else {
            return Err(self.stop(format!(
                "entry {} is not a readable membership change",
                entry.index
            )));
        };
        let before = self.membership();
        let changes = if before.is_empty() {
            bootstrap_changes(&after)
        } else if before.with_change(change).as_ref() == Ok(&after) {
            vec![(single_change_type(change), change.peer())]
        } else {
            return Err(self.stop(format!(
                "membership entry {} says {change:?} gives {after:?}, but {before:?} is in force",
                entry.index
            )));
        };
        let removed = !after.contains(self.id());
        self.catch_panic(|node| {
            if removed && node.raft.state == raft::StateRole::Leader {
                // An earlier leader proposed this member's removal. Broadcast the commit, then step down.
                node.raft.bcast_append();
            }
            for (change_type, node_id) in changes {
                node.raft
                    .apply_conf_change(&single_conf_change(change_type, node_id))?;
            }
            if removed && node.raft.state == raft::StateRole::Leader {
                let term = node.raft.term;
                node.raft.become_follower(term, raft::INVALID_ID);
            }
            raft::Result::Ok(())
        })?
        .map_err(|e| self.stop(format!("membership entry {}: {e}", entry.index)))?;
        self.node
            .mut_store()
            .record_membership(entry.index, after.clone());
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

/// The single changes that lead from an empty membership to `after`. The intermediate memberships are never acted on.
fn bootstrap_changes(after: &Membership) -> Vec<(i32, u64)> {
    let voters = after.voters.iter().map(|v| (ADD_VOTER, *v));
    voters
        .chain(after.learners.iter().map(|l| (ADD_LEARNER, *l)))
        .collect()
}

fn single_change_type(change: MembershipChange) -> i32 {
    match change {
        MembershipChange::AddLearner(_) => ADD_LEARNER,
        MembershipChange::Promote(_) => ADD_VOTER,
        MembershipChange::Remove(_) => REMOVE,
    }
}

fn single_conf_change(change_type: i32, node_id: u64) -> pb::ConfChangeV2 {
    let mut change = pb::ConfChangeSingle {
        node_id,
        ..Default::default()
    };
    change.change_type = match change_type {
        ADD_LEARNER => pb::ConfChangeType::AddLearnerNode,
        REMOVE => pb::ConfChangeType::RemoveNode,
        _ => pb::ConfChangeType::AddNode,
    };
    let mut conf_change = pb::ConfChangeV2::default();
    conf_change.set_changes(vec![change].into());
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
        assert_eq!(
            decode(&entry(encode(change, &after))),
            Some((change, after))
        );
    }

    #[test]
    fn corrupt_changes_are_rejected() {
        assert_eq!(decode(&entry(vec![])), None);
        assert_eq!(decode(&entry(vec![0xff; 9])), None);
        let overlap = Membership {
            voters: vec![1, 2],
            learners: vec![2],
        };
        assert_eq!(
            decode(&entry(encode(MembershipChange::Promote(2), &overlap))),
            None
        );
    }
}
