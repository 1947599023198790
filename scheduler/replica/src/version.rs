//! The cluster version: the newest command set that every master can apply.
//!
//! A master stops for good on a command from a newer binary, so none is proposed before all masters can read it. Each
//! follower reports its version to the leader. Once none is behind, a log entry raises the cluster version, which
//! enables the commands gated by [`Command::min_cluster_version`]. Masters are upgraded one by one, in any order.

use std::collections::BTreeMap;

use berth_state::command::{CLUSTER_VERSION, Command};
use berth_types::MasterId;

use super::leader::Leader;
use super::{Effect, PeerMessage, Replica};

/// How often a follower reports its version while the cluster version is older.
const REPORT_INTERVAL_MS: u64 = 500;

#[derive(Default)]
pub(super) struct MasterVersions {
    /// When this master last reported its version.
    last_sent_ms: u64,
    /// On the leader: the versions that the other masters reported.
    reported: BTreeMap<MasterId, u32>,
    /// On the leader: the highest version proposed so far.
    proposed: u32,
}

impl MasterVersions {
    /// The newest version that all masters can apply. A master that has not reported counts as version 0.
    pub(super) fn common_version(&self, raft: &berth_raft::RaftNode) -> u32 {
        let members = raft.membership();
        let others = members
            .voters
            .iter()
            .chain(&members.learners)
            .filter(|id| **id != raft.id());
        others
            .map(|id| self.reported.get(&MasterId(*id)).copied().unwrap_or(0))
            .fold(CLUSTER_VERSION, u32::min)
    }

    /// Clears the reports, which a leader collects anew in each term.
    pub(super) fn reset(&mut self) {
        self.reported.clear();
        self.proposed = 0;
    }

    pub(super) fn on_report(&mut self, from: MasterId, version: u32) {
        self.reported.insert(from, version);
    }
}

impl Replica {
    /// Sends this follower's version to the leader if the cluster version is older.
    pub(super) fn report_version(&mut self, out: &mut Vec<Effect>) {
        let is_behind = self.state.cluster_version < CLUSTER_VERSION;
        let is_due = self.versions.last_sent_ms + REPORT_INTERVAL_MS <= self.clock.steady_ms;
        if is_behind
            && is_due
            && let Some(leader) = self.raft.leader()
            && leader != self.config.id.0
        {
            self.versions.last_sent_ms = self.clock.steady_ms;
            out.push(Effect::SendPeer {
                to: MasterId(leader),
                message: PeerMessage::Version {
                    version: CLUSTER_VERSION,
                },
            });
        }
    }
}

impl Leader<'_> {
    /// Proposes the highest cluster version that all masters support.
    pub(super) fn raise_version(&mut self) {
        let current = self.state.cluster_version.max(self.versions.proposed);
        if current >= CLUSTER_VERSION {
            return;
        }
        let version = self.versions.common_version(self.raft);
        if version > current {
            self.versions.proposed = version;
            self.proposals
                .push(Command::SetClusterVersion { version }, None);
        }
    }
}
