//! Operations of several steps: the operator changes the masters, leaders change in the middle, and each operation must finish.

use berth_state::State;
use berth_state::command::RELEASE_0_5;

use super::setup::master_id;
use super::{Event, World};
use crate::client::Operation;
use crate::event_log::Actor;
use crate::master_host::{Host, Realm};
use crate::options::FaultKind;
use crate::report::Violation;

pub(super) const FINISHES: &str = "any leader finishes an operation that another began";
/// From healing. The call may still wait behind the operator's others.
const FINISHED_WITHIN_MS: u64 = 55_000;

/// Hosts that leave and join.
#[derive(Clone, Copy, Debug)]
pub(super) struct MemberChange {
    old: Option<usize>,
    new: Option<usize>,
    /// The cluster version may be too low to log a replacement, so the operator removes the old master.
    needs_operator: bool,
}

impl World<'_> {
    /// The host that serves in the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let leaders = self
            .members()
            .into_iter()
            .filter(|host| self.hosts[*host].leads.is_some());
        leaders.max_by_key(|host| self.hosts[*host].leads)
    }

    pub(super) fn replace_master(&mut self, old: usize) -> bool {
        if self.member_change.is_some() || !self.newest.1.masters.contains_key(&self.hosts[old].id)
        {
            return false;
        }
        if self.fates.fault.chance(400) && self.can_lose(old) {
            // Its disk is gone for good: that is why it is replaced.
            self.destroy_master(old);
        }
        self.join_master(Some(old));
        true
    }

    pub(super) fn resize_masters(&mut self) -> bool {
        let Some(leader) = self.leader().filter(|_| self.member_change.is_none()) else {
            return false;
        };
        if self.members().len() > self.options.masters {
            self.member_change = Some(MemberChange {
                old: Some(leader),
                new: None,
                needs_operator: false,
            });
            self.operate(Operation::Remove {
                id: master_id(leader),
            });
        } else {
            self.join_master(None);
        }
        true
    }

    fn join_master(&mut self, old: Option<usize>) {
        let new = self.add_host(Realm::Real, None);
        self.hosts[new].peers = self.newest.1.masters.clone().into_iter().collect();
        let change = MemberChange {
            old,
            new: Some(new),
            needs_operator: self.newest.1.cluster_version < RELEASE_0_5,
        };
        self.say(
            Actor::World,
            "changes hosts",
            [0; 4],
            &format!("{change:?}"),
        );
        self.member_change = Some(change);
        self.calendar.after(100, Event::MasterStarts(new));
        self.operate(Operation::Add {
            id: master_id(new),
            info: Host::address(new),
            replaces: old.map(master_id),
        });
    }

    pub(super) fn destroy_master(&mut self, host: usize) {
        self.crash_master(host);
        self.hosts[host].removed = true;
    }

    /// True if every master but `old` knows from its own disk that the newest change of members is committed: before
    /// that, whoever destroys one for good may take the majority away.
    fn can_lose(&self, old: usize) -> bool {
        let mut others = self.members().into_iter().filter(|host| *host != old);
        others.all(|host| self.hosts[host].disk.durable_commit() >= self.members_changed)
    }

    /// Retires the old host once the change is complete, which a healed cluster must achieve by itself.
    pub(super) fn watch_member_change(&mut self) {
        let Some(change) = self.member_change else {
            return;
        };
        let is_in_time = (self.healing.as_ref())
            .is_none_or(|healing| self.now() < healing.since_ms + FINISHED_WITHIN_MS);
        self.judge(Violation::unless(is_in_time, FINISHES, || {
            format!("{change:?}")
        }));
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
                self.operate(Operation::Remove { id });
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
                self.members_changed = self.newest.0;
            }
        }
    }

    /// Returns false, because the fault counts when it strikes.
    pub(super) fn arm_interruption(&mut self) -> bool {
        self.interrupts = true;
        false
    }

    /// May schedule an interruption if an operation has taken a step since `before`.
    pub(super) fn watch_operations(&mut self, before: &State) {
        let after = &self.newest.1;
        let has_stepped = || {
            before.operations != after.operations
                || before.masters != after.masters
                || before.reservations.len() < after.reservations.len()
        };
        if self.interrupts && has_stepped() && self.fates.fault.chance(500) {
            self.interrupts = false;
            self.calendar
                .after(self.fates.fault.between(0, 500), Event::LeaderInterrupted);
        }
    }

    pub(super) fn interrupt_leader(&mut self) {
        let Some(leader) = self.leader().filter(|_| self.healing.is_none()) else {
            return;
        };
        *self
            .faults
            .entry(FaultKind::OperationInterrupted)
            .or_default() += 1;
        if self.fates.fault.chance(500) {
            self.on_master_dies(self.boot_of(leader), 2_000);
        } else {
            self.upgrade_master(leader);
        }
    }
}
