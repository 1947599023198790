//! The cluster's status summary: masters, node and job counts, and the alarm.

use berth_api::{MasterView, NodeCounts, StatusView};
use berth_raft::RaftStatus;
use berth_state::query;
use berth_types::{MasterId, MasterInfo};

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
        let totals = self.state.index.nodes;
        let terminated = query::terminated_count(self.state);
        let nodes = NodeCounts {
            ready: totals.ready,
            quarantined: totals.quarantined,
            draining: totals.draining,
            lost: totals.lost.saturating_sub(terminated),
            terminated,
        };
        let last_round_us = self.rounds.last_duration_ms * 1000;
        StatusView {
            cluster_id: self.state.cluster_id,
            cluster_version: self.state.cluster_version,
            term: raft.term,
            applied: self.applied,
            masters,
            jobs: query::jobs_by_state(self.state),
            nodes,
            milligpu: (totals.used_milligpu, totals.usable_milligpu),
            policy: self.config.policy.clone(),
            rounds: (self.rounds.count, last_round_us),
            time_ms: self.now_ms.max(self.state.time_ms),
            alarm: self.alarm_text(),
            backups: self.backups.cloned(),
        }
    }

    /// Why scheduling is stopped; empty if it is not.
    pub(super) fn alarm_text(&self) -> String {
        let alarm = self.state.alarm.as_deref().or(self.alarm);
        alarm.unwrap_or_default().to_owned()
    }

    fn master_view(&self, raft: &RaftStatus, id: MasterId, info: MasterInfo) -> MasterView {
        let peer = raft.peers.iter().find(|peer| peer.id == id.0);
        let is_self = id == self.config.id;
        MasterView {
            id,
            info,
            leader: is_self,
            voter: raft.membership.voters.contains(&id.0),
            matched: if is_self {
                raft.last_index
            } else {
                peer.map_or(0, |peer| peer.matched)
            },
            reachable: is_self || peer.is_some_and(|peer| peer.recent_active),
            // The master that received the call fills in these two.
            clock_ahead_ms: None,
            is_disk_full: false,
            store_error: String::new(),
        }
    }
}
