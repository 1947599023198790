//! Multi-step operations: the operator adds and removes masters, the leader changes midway, and each operation must
//! still finish.

use std::ops::RangeInclusive;

use berth_state::State;
use berth_state::command::RELEASE_0_5;

use super::setup::master_id;
use super::{ChaosEvent, ChaosSim};
use crate::client::AdminOperation;
use crate::event_log::Actor;
use crate::master_host::{ClusterKind, MasterHost};
use crate::options::FaultKind;

pub(super) const OPERATIONS_FINISH: &str = "any leader finishes an operation that another began";
/// Counted from healing, or from when the call left the operator's queue if that is later.
const FINISHED_WITHIN_MS: u64 = 55_000;
/// Probability that a master is replaced because it lost its disk.
const DISK_LOSS_PER_MILLE: u32 = 400;
/// Probability that an armed interruption follows a given step.
const INTERRUPT_PER_MILLE: u32 = 500;
/// Probability that an interrupted leader crashes, rather than steps down.
const CRASH_PER_MILLE: u32 = 500;
const CRASH_DOWNTIME_MS: u64 = 2_000;
const INTERRUPT_DELAY_MS: RangeInclusive<u64> = 0..=500;
const NEW_MASTER_START_MS: u64 = 100;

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
        self.members()
            .filter(|host| host.leader_term.is_some())
            .max_by_key(|host| host.leader_term)
            .map(|host| host.number)
    }

    /// Begins replacing the master on host `old`. Returns false if it is not a member, or another change is under way.
    pub(super) fn replace_master(&mut self, old: usize) -> bool {
        if self.member_change.is_some()
            || !self.latest.state.masters.contains_key(&self.hosts[old].id)
        {
            return false;
        }
        if self.rng.fault.chance(DISK_LOSS_PER_MILLE) && self.can_lose(old) {
            self.destroy_master(old);
        }
        self.join_master(Some(old));
        true
    }

    /// Alternates between adding an extra master and removing the leader. Returns false if neither is possible now.
    pub(super) fn resize_masters(&mut self) -> bool {
        if self.member_change.is_some() {
            return false;
        }
        let Some(leader) = self.leader() else {
            return false;
        };
        if self.members().count() > self.options.masters {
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

    /// Starts a new master and has the operator add it, as a replacement for `old` if that is given.
    fn join_master(&mut self, old: Option<usize>) {
        let new = self.add_host(ClusterKind::Real, None);
        self.hosts[new].peers = self.latest.state.masters.clone().into_iter().collect();
        let change = MemberChange {
            old,
            new: Some(new),
            needs_operator: self.latest.state.cluster_version < RELEASE_0_5,
        };
        let text = format!("{change:?}");
        self.log_text(Actor::World, "changes hosts", [0; 4], &text);
        self.member_change = Some(change);
        self.calendar
            .schedule_in(NEW_MASTER_START_MS, ChaosEvent::MasterStarts(new));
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
        let mut others = self.members().filter(|host| host.number != old);
        others.all(|host| host.disk.durable_commit() >= self.member_change_index)
    }

    /// Checks that a healed cluster completes `change` in time.
    fn check_member_change_deadline(&mut self, change: MemberChange) {
        let is_queued = self.clients[self.operator()]
            .operations
            .iter()
            .any(|operation| {
                matches!(
                    operation,
                    AdminOperation::Add { .. } | AdminOperation::Remove { .. }
                )
            });
        if is_queued {
            self.member_call_queued_ms = self.now();
        }
        if let Some(healing) = &self.healing
            && self.now() >= healing.since_ms.max(self.member_call_queued_ms) + FINISHED_WITHIN_MS
        {
            self.record_violation(OPERATIONS_FINISH, format!("{change:?}"));
        }
    }

    /// Retires the old host once the change is complete, which a healed cluster must achieve by itself.
    pub(super) fn poll_member_change(&mut self) {
        let Some(change) = self.member_change else {
            return;
        };
        self.check_member_change_deadline(change);

        let Some(leader) = self.leader() else { return };
        let Some(replica) = &self.hosts[leader].replica else {
            return;
        };
        let members = replica.status().membership;
        if let Some(new) = change.new
            && !members.voters.contains(&master_id(new).0)
        {
            return;
        }
        if let Some(old) = change.old {
            let id = master_id(old);
            if members.contains(id.0) {
                if change.needs_operator {
                    self.enqueue_operation(AdminOperation::Remove { id });
                    self.member_change = Some(MemberChange {
                        needs_operator: false,
                        ..change
                    });
                }
                return;
            }
            self.destroy_master(old);
        }
        self.member_change = None;
        self.member_change_index = self.latest.index;
    }

    /// May schedule an interruption if an operation has taken a step since `before`.
    pub(super) fn maybe_interrupt_operation(&mut self, before: &State) {
        let after = &self.latest.state;
        // A new nomination counts too: it is the first step of a preemption.
        let has_stepped = || {
            before.operations != after.operations
                || before.masters != after.masters
                || before.nominations.len() < after.nominations.len()
        };
        if self.interruption_armed && has_stepped() && self.rng.fault.chance(INTERRUPT_PER_MILLE) {
            self.interruption_armed = false;
            self.calendar.schedule_in(
                self.rng.fault.in_range(INTERRUPT_DELAY_MS),
                ChaosEvent::LeaderInterrupted,
            );
        }
    }

    pub(super) fn interrupt_leader(&mut self) {
        if self.healing.is_some() {
            return;
        }
        let Some(leader) = self.leader() else { return };
        *self
            .fault_counts
            .entry(FaultKind::OperationInterrupted)
            .or_default() += 1;
        if self.rng.fault.chance(CRASH_PER_MILLE) {
            self.on_master_dies(self.current_boot(leader), CRASH_DOWNTIME_MS);
        } else {
            self.upgrade_master(leader);
        }
    }
}
