//! The cluster's version: what every master can apply.
//!
//! A master that meets a command of a newer binary stops for good, so nobody proposes one before all can read it. Each
//! follower tells the leader what it knows; once nobody is behind, the log raises the version, and with it opens the commands
//! that [`Command::since`] holds back. Masters are upgraded one by one, in any order.

use std::collections::BTreeMap;

use berth_types::MasterId;

use super::leader::Leader;
use super::{Effect, PeerMessage, Replica};
use berth_state::command::{CLUSTER_VERSION, Command};

/// How often a follower says what it can apply, while the cluster is behind it.
const TELL_EVERY_MS: u64 = 500;

/// What masters can apply.
#[derive(Default)]
pub(super) struct Versions {
    /// When this master told it last.
    told_ms: u64,
    /// At the leader: what the others said.
    heard: BTreeMap<MasterId, u32>,
    /// At the leader: on its way into the log.
    proposed: u32,
}

impl Versions {
    /// The newest version that all masters can apply. One that has said nothing may be of any age.
    pub(super) fn common(&self, raft: &berth_raft::Raft) -> u32 {
        let members = raft.membership();
        let others =
            (members.voters.iter().chain(&members.learners)).filter(|id| **id != raft.id());
        others
            .map(|id| self.heard.get(&MasterId(*id)).copied().unwrap_or(0))
            .fold(CLUSTER_VERSION, u32::min)
    }

    /// A leader's own count begins anew with each term of office.
    pub(super) fn forget(&mut self) {
        self.heard.clear();
        self.proposed = 0;
    }

    pub(super) fn on_told(&mut self, from: MasterId, version: u32) {
        self.heard.insert(from, version);
    }
}

impl Replica {
    /// A follower of a cluster that is behind it tells its leader so.
    pub(super) fn tell_version(&mut self, out: &mut Vec<Effect>) {
        let behind = self.state.cluster_version < CLUSTER_VERSION;
        let due = self.versions.told_ms + TELL_EVERY_MS <= self.clock.steady_ms;
        let leader = self.raft.leader().filter(|id| *id != self.config.id.0);
        if let (true, true, Some(leader)) = (behind, due, leader) {
            self.versions.told_ms = self.clock.steady_ms;
            let (to, version) = (MasterId(leader), CLUSTER_VERSION);
            let message = PeerMessage::Version { version };
            out.push(Effect::SendPeer { to, message });
        }
    }
}

impl Leader<'_> {
    /// Raises the version as far as everybody can follow.
    pub(super) fn raise_version(&mut self) {
        let now = self.state.cluster_version.max(self.versions.proposed);
        if now >= CLUSTER_VERSION {
            return;
        }
        let version = self.versions.common(self.raft);
        if version > now {
            self.versions.proposed = version;
            self.proposals
                .push(Command::SetClusterVersion { version }, None);
        }
    }
}
