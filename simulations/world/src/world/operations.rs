//! Multi-step operations: the operator adds and removes masters, the leader changes midway, and each operation must
//! still finish.

use berth_state::State;
use berth_state::command::RELEASE_0_5;

use super::setup::master_id;
use super::{ChaosEvent, ChaosSim};
use crate::client::AdminOperation;
use crate::event_log::Actor;
use crate::master_host::{ClusterKind, MasterHost};
use crate::options::FaultKind;
use crate::report::ChaosViolation;

pub(super) const OPERATIONS_FINISH: &str = "any leader finishes an operation that another began";
/// Counted from healing. Allows for the call being queued behind the operator's other calls.
const FINISHED_WITHIN_MS: u64 = 55_000;

/// The leaving and the joining host of a membership change.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberChange {
    old: Option<usize>,
    new: Option<usize>,
    /// The cluster version may be too low to log a replacement, so the operator removes the old master.
    needs_operator: bool,
}

impl ChaosSim<'_> {
    /// The host that serves in the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let leaders = self
            .member_hosts()
            .into_iter()
            .filter(|host| self.hosts[*host].leader_term.is_some());
        leaders.max_by_key(|host| self.hosts[*host].leader_term)
    }

    pub(super) fn replace_master(&mut self, old: usize) -> bool {
        if self.member_change.is_some()
            || !self.latest.state.masters.contains_key(&self.hosts[old].id)
        {
            return false;
        }
        if self.rng.fault.chance(400) && self.can_lose(old) {
            // The master is being replaced because it lost its disk.
            self.destroy_master(old);
        }
        self.join_master(Some(old));
        true
    }

    pub(super) fn resize_masters(&mut self) -> bool {
        let Some(leader) = self.leader().filter(|_| self.member_change.is_none()) else {
            return false;
        };
        if self.member_hosts().len() > self.options.masters {
            self.member_change = Some(MemberChange {
                old: Some(leader),
                new: None,
                needs_operator: false,
            });
            self.enqueue_operation(AdminOperation::Remove {
                id: master_id(leader),
            });
        } else {
            self.join_master(None);
        }
        true
    }

    fn join_master(&mut self, old: Option<usize>) {
        let new = self.add_host(ClusterKind::Real, None);
        self.hosts[new].peers = self.latest.state.masters.clone().into_iter().collect();
        let change = MemberChange {
            old,
            new: Some(new),
            needs_operator: self.latest.state.cluster_version < RELEASE_0_5,
        };
        self.log_text(
            Actor::World,
            "changes hosts",
            [0; 4],
            &format!("{change:?}"),
        );
        self.member_change = Some(change);
        self.calendar
            .schedule_in(100, ChaosEvent::MasterStarts(new));
        self.enqueue_operation(AdminOperation::Add {
            id: master_id(new),
            info: MasterHost::address(new),
            replaces: old.map(master_id),
        });
    }

    pub(super) fn destroy_master(&mut self, host: usize) {
        self.crash_master(host);
        self.hosts[host].removed = true;
    }

    /// True if every master but `old` has durably recorded that the latest membership change is committed. Until then,
    /// destroying a master could lose the quorum.
    fn can_lose(&self, old: usize) -> bool {
        let mut others = self.member_hosts().into_iter().filter(|host| *host != old);
        others.all(|host| self.hosts[host].disk.durable_commit() >= self.member_change_index)
    }

    /// Retires the old host once the change is complete, which a healed cluster must achieve by itself.
    pub(super) fn poll_member_change(&mut self) {
        let Some(change) = self.member_change else {
            return;
        };
        let is_in_time = self
            .healing
            .as_ref()
            .is_none_or(|healing| self.now() < healing.since_ms + FINISHED_WITHIN_MS);
        self.record_verdict(ChaosViolation::ensure(
            is_in_time,
            OPERATIONS_FINISH,
            || format!("{change:?}"),
        ));
        let Some(leader) = self
            .leader()
            .and_then(|host| self.hosts[host].replica.as_ref())
        else {
            return;
        };
        let members = leader.status().membership;
        if change
            .new
            .is_some_and(|new| !members.voters.contains(&master_id(new).0))
        {
            return;
        }
        match change
            .old
            .map(master_id)
            .filter(|id| members.contains(id.0))
        {
            Some(id) if change.needs_operator => {
                self.enqueue_operation(AdminOperation::Remove { id });
                self.member_change = Some(MemberChange {
                    needs_operator: false,
                    ..change
                });
            }
            Some(_) => {}
            None => {
                if let Some(old) = change.old {
                    self.destroy_master(old);
                }
                self.member_change = None;
                self.member_change_index = self.latest.index;
            }
        }
    }

    /// Returns false, because the fault is counted only when the interruption happens.
    pub(super) fn arm_interruption(&mut self) -> bool {
        self.interruption_armed = true;
        false
    }

    /// May schedule an interruption if an operation has taken a step since `before`.
    pub(super) fn maybe_interrupt_operation(&mut self, before: &State) {
        let after = &self.latest.state;
        let has_stepped = || {
            before.operations != after.operations
                || before.masters != after.masters
                || before.nominations.len() < after.nominations.len()
        };
        if self.interruption_armed && has_stepped() && self.rng.fault.chance(500) {
            self.interruption_armed = false;
            self.calendar.schedule_in(
                self.rng.fault.between(0, 500),
                ChaosEvent::LeaderInterrupted,
            );
        }
    }

    pub(super) fn interrupt_leader(&mut self) {
        let Some(leader) = self.leader().filter(|_| self.healing.is_none()) else {
            return;
        };
        *self
            .fault_counts
            .entry(FaultKind::OperationInterrupted)
            .or_default() += 1;
        if self.rng.fault.chance(500) {
            self.on_master_dies(self.current_boot(leader), 2_000);
        } else {
            self.upgrade_master(leader);
        }
    }
}
