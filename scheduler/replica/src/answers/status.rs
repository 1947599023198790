//! The cluster at a glance.

use berth_api::{MasterView, NodeCounts, StatusView};
use berth_state::query;
use berth_types::{MasterId, NodeState};

use crate::leader::Leader;

impl Leader<'_> {
    pub(super) fn status_view(&self) -> StatusView {
        let raft = self.raft.status();
        let masters = self
            .state
            .masters
            .iter()
            .map(|(id, info)| self.master_view(&raft, *id, info.clone()))
            .collect();
        let mut nodes = NodeCounts::default();
        let (mut used, mut usable) = (0u64, 0u64);
        for node in self.state.nodes.values() {
            match node.state() {
                NodeState::Ready if node.resting => nodes.quarantined += 1,
                NodeState::Ready => nodes.ready += 1,
                NodeState::Draining => nodes.draining += 1,
                NodeState::Lost => nodes.lost += 1,
            }
            used += node
                .gpus
                .iter()
                .map(|gpu| u64::from(gpu.milligpu.min(berth_types::MILLI)))
                .sum::<u64>();
            if node.state() != NodeState::Lost {
                usable += node.usable_gpus() as u64 * u64::from(berth_types::MILLI);
            }
        }
        StatusView {
            cluster_id: self.state.cluster_id,
            cluster_version: self.state.cluster_version,
            term: raft.term,
            applied: self.applied,
            masters,
            jobs: query::jobs_by_state(self.state),
            nodes,
            milligpu: (used, usable),
            policy: self.config.policy.clone(),
            rounds: (self.rounds.count, self.rounds.last_took_ms * 1000),
            time_ms: self.now_ms.max(self.state.time_ms),
            alarm: self.alarm_text(),
        }
    }

    pub(super) fn alarm_text(&self) -> String {
        let alarm = self.state.alarm.as_deref().or(self.alarm);
        alarm.unwrap_or_default().to_owned()
    }

    fn master_view(
        &self,
        raft: &berth_raft::Status,
        id: MasterId,
        info: berth_types::MasterInfo,
    ) -> MasterView {
        let peer = raft.peers.iter().find(|p| p.id == id.0);
        let own = id == self.config.id;
        MasterView {
            id,
            info,
            leader: own,
            voter: raft.membership.voters.contains(&id.0),
            matched: if own {
                raft.last_index
            } else {
                peer.map_or(0, |p| p.matched)
            },
            reachable: own || peer.is_some_and(|p| p.recent_active),
            clock_ahead_ms: None,
        }
    }
}
