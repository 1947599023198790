//! Disaster recovery: all masters are lost, and new ones start from a backup while tasks run on.
//!
//! Clients and checkers forget what the backup lacks. The models of gateways, bridges, steps, notifications and the
//! pool cannot, so seeds that have one restore nothing.

use berth_raft::{Membership, RaftSnapshot, RecoveredLog, SnapshotMeta};
use berth_state::codec::encode_state;
use berth_state::{DEFAULT_ID_BUMP, State};

use super::setup::master_id;
use super::{AppliedState, ChaosEvent, ChaosSim};
use crate::disk::SimDisk;
use crate::event_log::Actor;
use crate::master_host::{ClusterKind, MasterHost};

/// Long enough for all messages of the old masters to have left the network.
const OUTAGE_MS: u64 = 3_500;
/// Higher than every term of the old cluster, as with `berth restore`.
const RESTORED_TERM: u64 = 1_000;

#[derive(Default)]
pub(super) struct RestoreProgress {
    backup: Option<State>,
    /// When the new masters start. Stays set, since a run has one restore at most.
    due_ms: Option<u64>,
}

impl ChaosSim<'_> {
    /// Takes a backup on the first call, and destroys the masters on the second. Returns whether it destroyed them.
    pub(super) fn back_up_or_lose_masters(&mut self) -> bool {
        // The models that cannot be rewound add either clients after the operator, or a pool.
        let has_other_models = self.clients.len() > self.operator() + 1
            || !self.replica_config.pools.is_empty()
            || self.cloud.is_enabled();
        let due_ms = self.now() + OUTAGE_MS;
        let outlasts_faults = due_ms >= self.options.safety_ms;
        if has_other_models || self.restore.due_ms.is_some() || outlasts_faults {
            return false;
        }
        if self.restore.backup.is_none() {
            // A restored cluster waits only for the nodes that are in service in its backup.
            let state = &self.latest.state;
            let awaited = state
                .nodes
                .values()
                .filter(|node| !node.lost && node.drain.is_none());
            if awaited.count() == self.machines.len() {
                self.restore.backup = Some(state.clone());
                self.log_event(Actor::World, "takes a backup", [0; 4]);
            }
            return false;
        }
        for host in self.member_hosts() {
            self.destroy_master(host);
        }
        self.member_change = None;
        self.restore.due_ms = Some(due_ms);
        true
    }

    pub(super) fn restore_if_due(&mut self) {
        let now_ms = self.now();
        if self.restore.due_ms.is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }
        let Some(mut state) = self.restore.backup.take() else {
            return;
        };
        self.log_event(Actor::World, "restores the backup", [0; 4]);
        self.rewind(&state);

        let hosts: Vec<_> = (0..self.options.masters)
            .map(|_| self.add_host(ClusterKind::Real, None))
            .collect();
        state.masters = hosts
            .iter()
            .map(|host| (master_id(*host), MasterHost::address(*host)))
            .collect();
        state.restore(DEFAULT_ID_BUMP);
        let index = self.latest.index + 1;
        let recovered = restored_log(&state, index);
        for host in &hosts {
            let mut disk = SimDisk::new(recovered.clone(), self.options.disk);
            let history = self.checkers.finished.all().cloned().collect();
            disk.append_history(history, &mut self.rng.disk);
            disk.finish_flush(&mut self.rng.disk);
            self.hosts[*host].disk = disk;
            self.calendar
                .schedule_in(10, ChaosEvent::MasterStarts(*host));
        }

        for machine in &mut self.machines {
            machine.configured_hosts.clone_from(&hosts);
            machine.load_masters();
        }
        self.latest = AppliedState { index, state };
    }

    /// Makes checkers, clients and machines forget what happened after the backup.
    fn rewind(&mut self, backup: &State) {
        self.checkers.rewind(backup);
        for (number, client) in self.clients.iter_mut().enumerate() {
            client.jobs.retain(|job| backup.was_issued(*job));
            client.operations.clear();
            // A dropped call gets no response, so nothing else would wake its client.
            if client.call.take().is_some() {
                self.calendar.schedule_in(1, ChaosEvent::ClientActs(number));
            }
        }
        // A task that ended after the backup may run again.
        for machine in &mut self.machines {
            machine
                .spawned
                .retain(|key| machine.keeper.records.contains_key(key));
        }
    }
}

/// A log that consists of a committed snapshot of `state` at `index`.
fn restored_log(state: &State, index: u64) -> RecoveredLog {
    let membership = Membership::from_voters(state.masters.keys().map(|id| id.0));
    let meta = SnapshotMeta {
        index,
        term: RESTORED_TERM,
        membership: membership.clone(),
    };
    let data = encode_state(state);
    let mut log = RecoveredLog {
        snapshot: Some(RaftSnapshot { meta, data }),
        membership,
        ..RecoveredLog::default()
    };
    log.hard_state.term = RESTORED_TERM;
    log.hard_state.commit = index;
    log
}
