//! Who leads: when this master begins to serve and when it stops, and who is told of that and of the other masters.

use berth_raft::Raft;
use berth_types::{MasterId, MasterInfo};

use super::clock::Office;
use super::leader::Memory;
use super::{Effect, Replica};
use berth_state::Revocations;
use berth_state::command::Command;

/// What the shell and agents were told last.
#[derive(Default)]
pub(super) struct Told {
    /// Leader, term, whether this master serves.
    office: (Option<MasterId>, u64, bool),
    /// All masters, learners included.
    pub(super) masters: Vec<(MasterId, MasterInfo)>,
    revoked: Revocations,
}

impl Told {
    /// Where the leader listens, if that is another master.
    pub(super) fn leader(&self, raft: &Raft) -> Option<MasterInfo> {
        let leader = raft.leader().filter(|id| *id != raft.id())?;
        let mut masters = self.masters.iter();
        let found = masters.find(|(id, _)| id.0 == leader);
        found.map(|(_, info)| info.clone())
    }
}

impl Replica {
    /// True while another master leads.
    pub(super) fn follows(&self) -> bool {
        let leader = self.raft.leader();
        leader.is_some_and(|id| id != self.config.id.0)
    }

    /// Compares Raft's role with what this replica does. True if something changed.
    pub(super) fn follow_leadership(&mut self, out: &mut Vec<Effect>) -> bool {
        let caught_up = self.raft.ready_to_lead() && self.applied >= self.raft.commit();
        let mut changed = false;
        if !self.raft.ready_to_lead() {
            self.bootstrapping = false;
            self.clock.on_deposed();
            self.stop_serving("leadership has moved", out);
        } else if self.lead.is_some() && self.must_set_time() {
            self.stop_serving("the cluster's time is being set", out);
        } else if self.lead.is_none() && caught_up && self.state.cluster_id != 0 {
            let office = self.take_office();
            changed = !matches!(office, Office::Waits);
            if let Office::Taken = office {
                self.versions.forget();
                self.offices = self.offices.wrapping_add(1);
                let term = self.raft.term();
                self.lead = Some(Memory::new(
                    &self.config,
                    &self.state,
                    self.now_ms,
                    term,
                    self.offices,
                ));
            }
        }
        let now = (
            self.raft.leader().map(MasterId),
            self.raft.term(),
            self.lead.is_some(),
        );
        if now != self.told.office {
            self.told.office = now;
            let (leader, term, is_self) = now;
            let leader =
                leader.map(|id| (id, self.state.masters.get(&id).cloned().unwrap_or_default()));
            out.push(Effect::LeaderChanged {
                leader,
                term,
                is_self,
            });
            self.reroute(out);
            // Rerouting has emptied the queue of commands, a bootstrap that waits there included.
            self.bootstrapping &= self.lead.is_some();
            changed = true;
        }
        // Last: nothing above may drop what is queued here.
        if self.raft.ready_to_lead()
            && self.state.cluster_id == 0
            && caught_up
            && !self.bootstrapping
            && let Some(bootstrap) = &self.config.bootstrap
        {
            let (cluster_id, masters) = (bootstrap.cluster_id, bootstrap.masters.clone());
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

    /// Lets the agents go; they connect again to whoever serves.
    fn stop_serving(&mut self, reason: &str, out: &mut Vec<Effect>) {
        let Some(memory) = self.lead.take() else {
            return;
        };
        // From here on this master's time is the wall clock's again.
        self.read_clock();
        let leader = self.told.leader(&self.raft);
        memory.agents.close_all(reason, leader.as_ref(), out);
    }

    /// Tells the shell and agents whom to talk to, if that has changed.
    pub(super) fn tell_peers(&mut self, out: &mut Vec<Effect>) {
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
        let mut has_news = !revoked.ptr_eq(&self.told.revoked);
        if has_news {
            self.told.revoked = revoked.clone();
        }
        if masters != self.told.masters {
            self.told.masters.clone_from(&masters);
            out.push(Effect::MastersChanged(masters));
            has_news = true;
        }
        if has_news {
            self.if_leading(|leader| leader.agents.tell_peers());
        }
    }
}
