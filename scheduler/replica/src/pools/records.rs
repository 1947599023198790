//! Keeps the leader's copies of pools and instances in step with the log.

use std::sync::Arc;

use berth_state::State;
use berth_state::command::Command;
use berth_state::operations::OperationStep;
use berth_state::pools::{PoolStatus, PoolUpdate};
use berth_types::pool::{InstancePhase, MAX_PRICE_MICROS, OfferingId, PoolInstance};
use berth_types::{NodeDrain, NodeId};

use super::listings::LISTING_GRACE_MS;
use super::provider::ProviderBackoff;
use super::terminations::InstanceTermination;
use super::{ManagedPool, PoolContext, PoolManager};
use crate::leader::Leader;
use crate::{Effect, ReplicaConfig};

/// An instance's record, and what only this leader knows about it.
#[derive(Default)]
pub(super) struct TrackedInstance {
    pub(super) record: PoolInstance,
    pub(super) is_edited: bool,
    /// Proposals of the record that are not applied yet.
    pub(super) writes_in_flight: u32,
    pub(super) is_drain_in_flight: bool,
    /// The deletion of the record is proposed.
    pub(super) has_ended: bool,
    /// When it entered its phase, or this leader took over.
    pub(super) since_ms: u64,
    /// A listing that begins after this shows the instance if it exists.
    pub(super) listed_by_ms: u64,
    pub(super) unhealthy_since_ms: Option<u64>,
    /// It has registered, but not yet shown that it is healthy.
    pub(super) is_on_trial: bool,
    /// Its spec has yet to be compared with the template.
    pub(super) has_new_spec: bool,
    /// It is given back once granted. A new leader treats it as any idle node.
    pub(super) is_probe: bool,
    /// It must not return to service.
    pub(super) is_retired: bool,
    pub(super) termination: InstanceTermination,
}

impl TrackedInstance {
    pub(super) fn new(record: PoolInstance, now_ms: u64) -> Self {
        Self {
            record,
            since_ms: now_ms,
            ..Self::default()
        }
    }

    pub(super) fn edit(&mut self) -> &mut PoolInstance {
        self.is_edited = true;
        &mut self.record
    }

    pub(super) fn set_phase(&mut self, phase: InstancePhase, now_ms: u64) {
        if self.record.phase != phase {
            self.edit().phase = phase;
            self.since_ms = now_ms;
        }
    }

    pub(super) fn set_drain(
        &mut self,
        cx: &mut PoolContext<'_>,
        node: NodeId,
        drain: Option<NodeDrain>,
    ) {
        self.is_drain_in_flight = true;
        cx.proposals.push(Command::SetDrain { node, drain }, None);
    }

    /// True if the log has all that this leader has decided about the instance.
    pub(super) fn is_logged(&self) -> bool {
        !self.is_edited && self.writes_in_flight == 0 && !self.is_drain_in_flight && !self.has_ended
    }

    pub(super) fn is_starting(&self) -> bool {
        matches!(
            self.record.phase,
            InstancePhase::Launching | InstancePhase::Booting
        )
    }
}

impl ManagedPool {
    pub(super) fn new_record(&self, offering: &OfferingId, now_ms: u64) -> PoolInstance {
        let price = self.status.spec.cloud_facts(offering).price_micros;
        PoolInstance {
            pool: self.name.clone(),
            batch_size: 1,
            offering: offering.clone(),
            price_micros: price.map(|price| price.min(MAX_PRICE_MICROS)),
            revision: self.status.revision,
            requested_ms: now_ms,
            ..PoolInstance::default()
        }
    }

    pub(super) fn track(&mut self, name: &str, instance: TrackedInstance) {
        self.watched.insert(name.to_owned());
        self.instances.insert(name.to_owned(), instance);
    }

    pub(super) fn untrack(&mut self, name: &str) {
        self.watched.remove(name);
        self.instances.remove(name);
    }

    /// An instance to edit, unless it has ended.
    pub(super) fn watch(&mut self, name: &str) -> Option<&mut TrackedInstance> {
        let instance = self
            .instances
            .get_mut(name)
            .filter(|instance| !instance.has_ended)?;
        if !self.watched.contains(name) {
            self.watched.insert(name.to_owned());
        }
        Some(instance)
    }

    pub(super) fn watched_instances(&self) -> impl Iterator<Item = (&String, &TrackedInstance)> {
        self.watched
            .iter()
            .filter_map(|name| self.instances.get_key_value(name))
    }

    pub(super) fn propose_records(&mut self, cx: &mut PoolContext<'_>) {
        for name in &self.watched {
            let Some(instance) = self.instances.get_mut(name) else {
                continue;
            };
            if instance.is_edited && self.uses_log && !instance.has_ended {
                let record = Box::new(instance.record.clone());
                let step = OperationStep::SetInstance(name.clone(), Some(record));
                cx.proposals.push(Command::RecordOperation(step), None);
                instance.writes_in_flight += 1;
            }
            instance.is_edited = false;
        }
    }

    /// Deletes the record of an instance that is gone. Its name stays taken until that is applied.
    pub(super) fn end_instance(&mut self, cx: &mut PoolContext<'_>, name: &str, reason: &str) {
        if self
            .instances
            .get(name)
            .is_some_and(|instance| instance.is_edited)
        {
            // A grant that has only just become known is still charged.
            self.propose_records(cx);
        }
        let Some(instance) = self.watch(name) else {
            return;
        };
        instance.has_ended = true;
        let update = PoolUpdate::EndInstance {
            node: name.to_owned(),
            launch_key: instance.record.launch_key.clone(),
            reason: reason.to_owned(),
        };
        if self.uses_log {
            self.propose(cx, update);
        } else {
            self.untrack(name);
        }
    }

    /// Takes over an instance from an earlier leader, whose call may still run.
    fn resume(&mut self, config: &ReplicaConfig, name: &str, record: &PoolInstance, now_ms: u64) {
        let timeout_ms = self.call_timeout_ms(config);
        let mut instance = TrackedInstance::new(record.clone(), now_ms);
        instance.listed_by_ms = (now_ms + LISTING_GRACE_MS).saturating_add(timeout_ms);
        if record.is_restored && self.has_up_down_scripts() {
            // No listing would ever free its slot.
            instance.edit().is_restored = false;
        }
        if record.phase == InstancePhase::Launching && !instance.record.is_restored {
            self.resume_launch(&record.launch_key, now_ms);
        }
        self.track(name, instance);
    }

    fn read_status(&mut self, state: &State) {
        let Some(status) = state.pool(&self.name) else {
            return;
        };
        if !self.uses_log {
            if status.spec != self.status.spec {
                return;
            }
            self.uses_log = true;
            for (name, instance) in &mut self.instances {
                if state.operations.instances.get(name) != Some(&instance.record) {
                    instance.is_edited = true;
                    instance.has_new_spec = true;
                    self.watched.insert(name.clone());
                }
            }
            self.templates.clear();
        }
        let old = std::mem::replace(&mut self.status, status.clone());
        let is_reconfigured = old.spec != status.spec || old.is_removed != status.is_removed;
        if is_reconfigured {
            self.retry_now();
            self.watched.extend(self.instances.keys().cloned());
        }
        if is_reconfigured
            || self.templates.is_empty()
            || old.catalogue != status.catalogue
            || old.observed != status.observed
        {
            self.build_templates();
        }
    }

    /// Ends all back-offs, since an operator may have removed their cause.
    fn retry_now(&mut self) {
        self.backoff = ProviderBackoff::default();
        self.refusals.clear();
        self.unaffordable_until_ms = 0;
    }
}

impl PoolManager {
    /// Follows the log's pools. One of the site file hides a `[[pools]]` table of the same name.
    pub(super) fn read_statuses(&mut self, config: &ReplicaConfig, state: &State, now_ms: u64) {
        self.by_name.retain(|name, pool| match state.pool(name) {
            Some(status) => status.spec.provider == pool.status.spec.provider,
            None => !pool.uses_log,
        });
        for (name, status) in &state.operations.pools {
            if !status.spec.has_up_down_scripts() && !self.by_name.contains_key(name) {
                let pool = ManagedPool {
                    name: name.clone(),
                    status: status.clone(),
                    ..ManagedPool::default()
                };
                self.add_pool(config, state, pool, now_ms);
            }
        }
        for (index, table) in config.pools.iter().enumerate() {
            if !self.by_name.contains_key(&table.name) {
                let pool = ManagedPool {
                    name: table.name.clone(),
                    status: PoolStatus::new(Arc::new(table.to_spec())),
                    table_index: Some(index),
                    table_node: Some(Arc::clone(&table.node)),
                    ..ManagedPool::default()
                };
                self.add_pool(config, state, pool, now_ms);
                for node in state.nodes.values() {
                    self.adopt_node(state, node, now_ms);
                }
            }
        }
        for pool in self.by_name.values_mut() {
            pool.read_status(state);
        }
    }

    fn add_pool(
        &mut self,
        config: &ReplicaConfig,
        state: &State,
        mut pool: ManagedPool,
        now_ms: u64,
    ) {
        let name = pool.name.clone();
        for (node, record) in state.instances_of(&name) {
            pool.resume(config, node, record, now_ms);
        }
        pool.build_templates();
        pool.read_status(state);
        self.by_name.insert(name, pool);
    }

    pub(super) fn pool_of(&self, node: &str) -> Option<&ManagedPool> {
        self.by_name
            .values()
            .find(|pool| pool.instances.contains_key(node))
    }

    pub(super) fn pool_of_mut(&mut self, node: &str) -> Option<&mut ManagedPool> {
        self.by_name
            .values_mut()
            .find(|pool| pool.instances.contains_key(node))
    }
}

impl Leader<'_> {
    pub(crate) fn update_pools_after(&mut self, command: &Command, out: &mut Vec<Effect>) {
        match command {
            Command::ApplyConfig(..) => {
                self.pools
                    .read_statuses(self.config, self.state, self.now_ms)
            }
            Command::RecordOperation(OperationStep::UpdatePool(pool, update)) => {
                self.pools
                    .read_statuses(self.config, self.state, self.now_ms);
                self.on_pool_updated(pool, update, out);
            }
            Command::RecordOperation(OperationStep::SetInstance(name, _)) => {
                self.on_record_applied(name);
            }
            Command::SetDrain { node, .. } => {
                if let Some(name) = self.state.name_of_node(*node)
                    && let Some(pool) = self.pools.pool_of_mut(name)
                    && let Some(instance) = pool.watch(name)
                {
                    instance.is_drain_in_flight = false;
                }
            }
            _ => {}
        }
    }

    fn on_pool_updated(&mut self, pool: &str, update: &PoolUpdate, out: &mut Vec<Effect>) {
        let Some(pool) = self.pools.by_name.get_mut(pool) else {
            return;
        };
        match update {
            PoolUpdate::BeginLaunch(records) => {
                for name in records.keys() {
                    self.on_record_applied(name);
                }
            }
            PoolUpdate::EndInstance { node, .. }
                if !self.state.operations.instances.contains_key(node) =>
            {
                pool.untrack(node);
                self.close_session_of(node, "this node's instance has ended", out);
                self.rounds.request_for_policy();
            }
            PoolUpdate::Resume { .. } => pool.retry_now(),
            PoolUpdate::Adopt { .. } => {
                pool.retry_now();
                pool.adopt_restored();
            }
            PoolUpdate::Warn(text) => pool.listings.on_warning_committed(text),
            _ => {}
        }
    }

    fn on_record_applied(&mut self, name: &str) {
        let logged = self.state.operations.instances.get(name);
        if let Some(pool) = self.pools.pool_of_mut(name) {
            if let Some(instance) = pool.instances.get_mut(name) {
                instance.writes_in_flight = instance.writes_in_flight.saturating_sub(1);
            }
            if logged.is_none() {
                // The record is deleted, or `apply` has refused its launch.
                pool.untrack(name);
            }
        } else if let Some(record) = logged
            && let Some(pool) = self.pools.by_name.get_mut(&record.pool)
        {
            // This master proposed it before it last lost its memory.
            pool.resume(self.config, name, record, self.now_ms);
        }
    }
}
