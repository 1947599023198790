//! Read-only accessors of a Raft member.

use raft::{ProgressState, StateRole};

use crate::facade::RaftNode;
use crate::status::{LogSize, PeerProgress, ProgressKind, RaftRole, RaftStatus};
use crate::{Membership, PeerId, SnapshotMeta};

impl RaftNode {
    /// Only a leader tracks its peers' progress, so `peers` is empty on other members.
    pub fn status(&self) -> RaftStatus {
        let raft = &self.node.raft;
        let last_index = raft.raft_log.last_index();
        let mut peers: Vec<PeerProgress> = raft
            .prs()
            .iter()
            .filter(|(id, _)| raft.state == StateRole::Leader && **id != self.config.id)
            .map(|(id, progress)| PeerProgress {
                id: *id,
                matched: progress.matched,
                state: match progress.state {
                    ProgressState::Probe => ProgressKind::Probe,
                    ProgressState::Replicate => ProgressKind::Replicate,
                    ProgressState::Snapshot => ProgressKind::Snapshot,
                },
                recent_active: self.is_recently_active(*id),
                lag: last_index.saturating_sub(progress.matched),
            })
            .collect();
        peers.sort_unstable_by_key(|progress| progress.id);
        RaftStatus {
            id: self.config.id,
            role: self.role(),
            term: raft.term,
            leader: self.leader(),
            commit: raft.raft_log.committed,
            applied: self.applied,
            last_index,
            first_index: raft.raft_log.first_index(),
            membership: self.membership.clone(),
            peers,
            ready_to_lead: self.is_ready_to_lead(),
            transferring_to: raft.lead_transferee,
            failure: self.failure.clone(),
        }
    }

    /// Size of the log in memory.
    pub fn log_size(&self) -> LogSize {
        self.node.store().size()
    }

    pub fn id(&self) -> PeerId {
        self.config.id
    }

    /// This member's role. A sole voter elects itself before its vote is durable. Until then it counts as a candidate,
    /// because after a crash it may vote for another member in the same term.
    pub fn role(&self) -> RaftRole {
        match self.node.raft.state {
            StateRole::Follower => RaftRole::Follower,
            StateRole::PreCandidate => RaftRole::PreCandidate,
            StateRole::Candidate => RaftRole::Candidate,
            StateRole::Leader if self.is_vote_in_flight() => RaftRole::Candidate,
            StateRole::Leader => RaftRole::Leader,
        }
    }

    pub fn term(&self) -> u64 {
        self.node.raft.term
    }

    /// The leader of the current term, if known.
    pub fn leader(&self) -> Option<PeerId> {
        match self.node.raft.leader_id {
            raft::INVALID_ID => None,
            // This member still counts as a candidate; see `role`.
            _ if self.node.raft.state == StateRole::Leader && self.is_vote_in_flight() => None,
            id => Some(id),
        }
    }

    /// Whether this member leads and has committed an entry of its own term.
    pub fn is_ready_to_lead(&self) -> bool {
        self.role() == RaftRole::Leader && self.node.raft.commit_to_current_term()
    }

    pub fn commit_index(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// The membership as of the last applied entry.
    pub fn membership(&self) -> Membership {
        self.membership.clone()
    }

    /// The fatal error that stopped this member, if any.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Metadata for a snapshot of the state at `index`. `None` if that index is compacted or not applied yet.
    pub fn snapshot_meta(&self, index: u64) -> Option<SnapshotMeta> {
        if index > self.applied {
            return None;
        }
        self.node.store().meta_at(index)
    }
}
