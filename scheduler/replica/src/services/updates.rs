//! Unblocks rolling updates of services on a full cluster, by releasing old replicas to make room for new ones.
//!
//! Enough replicas keep serving to cover both the load and the smaller of the two versions' replica counts.

use std::collections::BTreeMap;

use berth_state::command::{Command, RELEASE_0_5, ServiceCommand};
use berth_state::{Job, ServiceStatus, State};
use berth_types::{JobId, JobSpec, ServiceName};

use super::idle::select_for_release;
use crate::leader::Leader;

fn serving_replicas<'s>(state: &'s State, version: &'s ServiceStatus) -> Vec<&'s Job> {
    let replicas = state.replicas_of(version).map(|job| &**job);
    replicas.filter(|job| job.is_serving()).collect()
}

/// How many old replicas `new_count` new ones replace. Smaller ones count in proportion to their GPUs.
fn replaced_count(new_count: u64, old_spec: &JobSpec, new_spec: &JobSpec) -> u32 {
    let by_gpus = new_count * new_spec.min_milligpu() / old_spec.min_milligpu().max(1);
    new_count.min(by_gpus) as u32
}

impl Leader<'_> {
    /// True if a replica of the service cannot be placed, and none is starting or about to free its GPUs.
    pub(super) fn is_stalled(&self, name: &ServiceName) -> bool {
        let versions = self.state.service_versions(name);
        let replicas = || {
            versions
                .iter()
                .flat_map(|(_, service)| self.state.replicas_of(service))
        };
        replicas().any(|job| self.rounds.wait_reasons.contains_key(&job.id))
            && replicas().all(|job| job.is_serving() || job.attempt.is_none())
    }

    pub(super) fn unblock_updates(&mut self) {
        let state = self.state;
        if state.cluster_version < RELEASE_0_5 {
            return;
        }
        for name in state.services.keys() {
            for replica in self.old_replicas_to_release(name) {
                let reason = "its load allows it, and the new version needs the GPUs".to_owned();
                let command = ServiceCommand::Release { replica, reason };
                self.proposals.push(Command::Serve(command), None);
                self.services
                    .release_cooldowns
                    .insert(name.clone(), self.clock.steady_ms);
            }
        }
    }

    /// False until the last release has had time to take effect, and a new leader has heard from the gateways.
    fn may_release_for(&self, name: &ServiceName) -> bool {
        !self.services.release_cooldowns.contains_key(name)
            && self
                .services
                .gateways
                .is_discovery_over(self.clock.steady_ms)
    }

    /// The replicas that the service's load needs; `None` while that is unknown.
    fn replicas_for_load(&self, name: &ServiceName) -> Option<u32> {
        // Without a gateway the load is never measured, so only the replica counts apply.
        if self.services.gateways.is_empty() {
            return Some(0);
        }
        self.services.loads.get(name)?.needed_replicas()
    }

    /// Returns spare replicas of the old version whose release would let a pending new replica fit.
    fn old_replicas_to_release(&self, name: &ServiceName) -> Vec<JobId> {
        let state = self.state;
        let [(old_job, old_status), (_, new_status)] = state.service_versions(name)[..] else {
            return Vec::new();
        };
        if !self.may_release_for(name) || !self.is_stalled(name) {
            return Vec::new();
        }
        let Some(blocked) = self.blocked_replica(name) else {
            return Vec::new();
        };
        let Some(needed_for_load) = self.replicas_for_load(name) else {
            return Vec::new();
        };

        let min_serving = needed_for_load.max(new_status.desired.min(old_status.desired));
        let new_count = serving_replicas(state, new_status).len() as u64;
        let old_to_keep =
            min_serving.saturating_sub(replaced_count(new_count, &old_job.spec, &blocked.job.spec));
        let old_replicas = serving_replicas(state, old_status);
        let spare_count = (old_replicas.len() as u32).saturating_sub(old_to_keep);

        let spare_by_service = BTreeMap::from([(old_job.id, spare_count)]);
        let selected = select_for_release(state, blocked.job, &old_replicas, spare_by_service);
        selected.iter().map(|job| job.id).collect()
    }
}
