//! Starts and stops serving as the leader, and announces changes of leader and membership.

use berth_raft::RaftNode;
use berth_types::{MasterId, MasterInfo};

use super::clock::TakeoverStatus;
use super::leader::LeaderMemory;
use super::{Effect, Replica};
use berth_state::Revocations;
use berth_state::command::Command;

/// The leader, masters and revocations last announced to the shell and the agents.
#[derive(Default)]
pub(super) struct AnnouncedPeers {
    /// `(leader, term, whether this master serves)`.
    leadership: (Option<MasterId>, u64, bool),
    /// All masters, learners included.
    pub(super) masters: Vec<(MasterId, MasterInfo)>,
    revoked: Revocations,
}

impl AnnouncedPeers {
    /// Where the leader listens, if that is another master.
    pub(super) fn leader(&self, raft: &RaftNode) -> Option<MasterInfo> {
        let leader = raft.leader().filter(|id| *id != raft.id())?;
        let mut masters = self.masters.iter();
        let found = masters.find(|(id, _)| id.0 == leader);
        found.map(|(_, info)| info.clone())
    }
}

impl Replica {
    /// True while another master leads.
    pub(super) fn is_follower(&self) -> bool {
        let leader = self.raft.leader();
        leader.is_some_and(|id| id != self.config.id.0)
    }

    /// Starts or stops serving to match the Raft role. Returns whether anything changed.
    pub(super) fn sync_leadership(&mut self, out: &mut Vec<Effect>) -> bool {
        let caught_up = self.raft.is_ready_to_lead() && self.applied >= self.raft.commit_index();
        let mut changed = false;
        if !self.raft.is_ready_to_lead() {
            self.bootstrapping = false;
            self.clock.on_deposed();
            self.stop_serving("leadership has moved", out);
        } else if self.leader_memory.is_some() && self.must_set_time() {
            self.stop_serving("the cluster's time is being set", out);
        } else if self.leader_memory.is_none() && caught_up && self.state.cluster_id != 0 {
            let takeover = self.try_take_over();
            changed = !matches!(takeover, TakeoverStatus::Waiting);
            if let TakeoverStatus::Ready = takeover {
                self.versions.reset();
                self.tenures = self.tenures.wrapping_add(1);
                let term = self.raft.term();
                self.leader_memory = Some(LeaderMemory::new(
                    &self.config,
                    &self.state,
                    self.now_ms,
                    term,
                    self.tenures,
                ));
            }
        }
        let current = (
            self.raft.leader().map(MasterId),
            self.raft.term(),
            self.leader_memory.is_some(),
        );
        if current != self.announced.leadership {
            self.announced.leadership = current;
            let (leader, term, is_self) = current;
            let leader =
                leader.map(|id| (id, self.state.masters.get(&id).cloned().unwrap_or_default()));
            out.push(Effect::LeaderChanged {
                leader,
                term,
                is_self,
            });
            self.reroute(out);
            // Rerouting has emptied the command queue, including any queued bootstrap.
            self.bootstrapping &= self.leader_memory.is_some();
            changed = true;
        }
        // Queue the bootstrap last, so that nothing above drops it.
        if self.raft.is_ready_to_lead()
            && self.state.cluster_id == 0
            && caught_up
            && !self.bootstrapping
            && let Some(bootstrap) = &self.config.bootstrap
        {
            let cluster_id = bootstrap.cluster_id;
            let masters = bootstrap.masters.clone();
            self.proposals.push(
                Command::Bootstrap {
                    cluster_id,
                    masters,
                },
                None,
            );
            self.bootstrapping = true;
            changed = true;
        }
        changed
    }

    /// Drops the leader's memory and disconnects the agents, which reconnect to the next leader.
    fn stop_serving(&mut self, reason: &str, out: &mut Vec<Effect>) {
        let Some(memory) = self.leader_memory.take() else {
            return;
        };
        // A master that does not serve uses its wall clock.
        self.update_now();
        let leader = self.announced.leader(&self.raft);
        memory.agents.close_all(reason, leader.as_ref(), out);
    }

    /// Announces the masters and revocations to the shell and the agents, if they have changed.
    pub(super) fn announce_peers(&mut self, out: &mut Vec<Effect>) {
        let masters: Vec<_> = match (&self.config.bootstrap, self.state.masters.is_empty()) {
            (Some(bootstrap), true) => bootstrap.masters.clone(),
            _ => self
                .state
                .masters
                .iter()
                .map(|(id, info)| (*id, info.clone()))
                .collect(),
        };
        let revoked = &self.state.certificates.revoked;
        let mut has_changed = !revoked.ptr_eq(&self.announced.revoked);
        if has_changed {
            self.announced.revoked = revoked.clone();
        }
        if masters != self.announced.masters {
            self.announced.masters.clone_from(&masters);
            out.push(Effect::MastersChanged(masters));
            has_changed = true;
        }
        if has_changed {
            self.if_leading(|leader| leader.agents.broadcast_peers());
        }
    }
}
