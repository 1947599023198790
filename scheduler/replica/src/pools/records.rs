//! Writes launches, drains and terminations to the log, and resumes them on a new leader.

use std::collections::BTreeMap;

use berth_state::command::{Command, RELEASE_0_5};
use berth_state::operations::{InstancePhase, OperationStep, PoolInstance};
use berth_state::{Node, State};

use super::{LaunchStage, PoolConfig, PoolManager, SETTLE_MS, is_released};
use crate::leader::Leader;

/// How many records of each instance are proposed and not applied yet.
#[derive(Default)]
pub(crate) struct PendingInstanceRecords {
    counts: BTreeMap<String, u32>,
}

impl PendingInstanceRecords {
    /// True if any later leader will find the instance in this phase, or the cluster version is too low to record it.
    pub(super) fn is_logged(&self, state: &State, name: &str, phase: InstancePhase) -> bool {
        state.cluster_version < RELEASE_0_5
            || (!self.counts.contains_key(name) && logged_phase(state, name) == Some(phase))
    }

    pub(crate) fn on_applied(&mut self, name: &str) {
        if let Some(count) = self.counts.get_mut(name)
            && *count > 1
        {
            *count -= 1;
        } else {
            self.counts.remove(name);
        }
    }
}

fn logged_phase(state: &State, name: &str) -> Option<InstancePhase> {
    Some(state.operations.instances.get(name)?.phase)
}

fn logged_instances<'s>(
    pool: &PoolConfig,
    state: &'s State,
) -> impl Iterator<Item = (&'s String, InstancePhase)> {
    state
        .operations
        .instances
        .iter()
        .filter(|(_, instance)| instance.pool == pool.name)
        .map(|(name, instance)| (name, instance.phase))
}

impl PoolManager {
    /// Takes over what earlier leaders began. Their provider commands may still run, so none is repeated at once.
    pub(super) fn resume(&mut self, pool: &PoolConfig, state: &State, now_ms: u64) {
        let retry = LaunchStage::Due(now_ms + pool.boot_ms.min(SETTLE_MS));
        let wait = LaunchStage::Booting(now_ms.saturating_add(pool.boot_timeout_ms()));
        for (name, phase) in logged_instances(pool, state) {
            match phase {
                InstancePhase::Launching => {
                    self.launching.insert(name.clone(), retry);
                }
                // Launches are matched to their pool by name, so one with any other name would never time out.
                InstancePhase::Booting if pool.owns_name(name) => {
                    self.launching.insert(name.clone(), wait);
                }
                InstancePhase::Terminating => {
                    // A new leader removes nothing before `removals_from_ms`, since lost nodes may be reconnecting.
                    self.terminating
                        .add(&pool.name, name, self.removals_from_ms);
                }
                InstancePhase::Booting | InstancePhase::Draining | InstancePhase::Running => {}
            }
        }
    }

    /// Nodes that were lost during a scale-down drain. They look terminated, but the provider was never asked to
    /// delete them.
    pub(super) fn lost_while_draining<'s>(
        &self,
        pool: &PoolConfig,
        state: &'s State,
    ) -> Vec<&'s Node> {
        logged_instances(pool, state)
            .filter(|(name, _)| self.desired_phase(state, name) == Some(InstancePhase::Draining))
            .filter_map(|(name, _)| state.node_named(name).map(AsRef::as_ref))
            .filter(|node: &&Node| node.lost && node.is_idle())
            .collect()
    }

    /// The phase that the log should have for an instance; `None` if it should have no record.
    fn desired_phase(&self, state: &State, name: &str) -> Option<InstancePhase> {
        match self.launching.get(name) {
            Some(LaunchStage::Due(_) | LaunchStage::Requested) => Some(InstancePhase::Launching),
            Some(LaunchStage::Booting(_)) => Some(InstancePhase::Booting),
            None if self.terminating.contains(name) => Some(InstancePhase::Terminating),
            // A drain stays in the log for as long as its node is drained for a scale-down.
            None => logged_phase(state, name).filter(|phase| {
                *phase == InstancePhase::Draining
                    && state.node_named(name).is_some_and(|node| is_released(node))
            }),
        }
    }
}

impl Leader<'_> {
    /// Proposes the records of a pool that are out of date. An instance with a record in flight waits for a later call.
    pub(super) fn record_instances(&mut self, pool: &PoolConfig) {
        let pools = &*self.pools;
        let state = self.state;
        let changed: BTreeMap<String, Option<InstancePhase>> = logged_instances(pool, state)
            .map(|(name, _)| name)
            .chain(pools.launching.keys().filter(|name| pool.owns_name(name)))
            .chain(pools.terminating.names_in(&pool.name))
            .filter(|name| !pools.records.counts.contains_key(*name))
            .map(|name| (name.clone(), pools.desired_phase(state, name)))
            .filter(|(name, phase)| *phase != logged_phase(state, name))
            .collect();
        for (name, phase) in changed {
            self.record_instance(pool, &name, phase);
        }
    }

    /// Proposes an instance's record. A `phase` of `None` deletes it.
    pub(super) fn record_instance(
        &mut self,
        pool: &PoolConfig,
        name: &str,
        phase: Option<InstancePhase>,
    ) {
        let instance = phase.map(|phase| PoolInstance {
            pool: pool.name.clone(),
            phase,
            ..PoolInstance::default()
        });
        let command = Command::RecordOperation(OperationStep::SetInstance(
            name.to_owned(),
            instance.map(Box::new),
        ));
        let is_queued = self.proposals.try_push(command, None);
        if is_queued {
            let counts = &mut self.pools.records.counts;
            *counts.entry(name.to_owned()).or_default() += 1;
        }
    }
}
