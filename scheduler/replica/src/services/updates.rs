//! Unblocks rolling updates of services on a full cluster, by stopping old replicas to make room for new ones.
//!
//! Enough replicas keep serving to cover both the load and the smaller of the two versions' replica counts.

use std::collections::BTreeMap;

use berth_state::Job;
use berth_state::command::{Command, RELEASE_0_5, ServiceCommand};
use berth_types::{JobId, ServiceName};

use super::idle::select_victims;
use crate::leader::Leader;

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
            for replica in self.blocking_surplus(name).unwrap_or_default() {
                let reason = "its load allows it, and the new version needs the GPUs".to_owned();
                let command = ServiceCommand::Release { replica, reason };
                self.proposals.push(Command::Serve(command), None);
                self.services
                    .released_ms
                    .insert(name.clone(), self.clock.steady_ms);
            }
        }
    }

    /// Returns surplus replicas of the old version whose release would let a pending new replica fit.
    fn blocking_surplus(&self, name: &ServiceName) -> Option<Vec<JobId>> {
        let [(old, old_service), (_, new_service)] = self.state.service_versions(name)[..] else {
            return None;
        };
        let gateways = &self.services.gateways;
        // Let a recent release take effect, and let a new leader hear from the gateways first.
        if self.services.released_ms.contains_key(name)
            || !gateways.is_discovery_over(self.clock.steady_ms)
            || !self.is_stalled(name)
        {
            return None;
        }
        let waiting = self.blocked_replica(name)?.job;

        // Without a gateway the load is never measured, so only the replica counts apply.
        let needed_for_load = if gateways.is_empty() {
            0
        } else {
            self.services.loads.get(name)?.needed_replicas()?
        };
        let ready = |service| -> Vec<&Job> {
            let replicas = self.state.replicas_of(service).map(|job| &**job);
            replicas.filter(|job| job.is_serving()).collect()
        };
        let candidates = ready(old_service);
        let new_ready = ready(new_service).len() as u64;
        // Smaller new replicas count as replacements in proportion to their GPUs.
        let replaced =
            new_ready.min(new_ready * waiting.spec.min_milligpu() / old.spec.min_milligpu().max(1));
        let needed = needed_for_load
            .max(new_service.desired.min(old_service.desired))
            .saturating_sub(replaced as u32);
        let spare = BTreeMap::from([(old.id, (candidates.len() as u32).saturating_sub(needed))]);
        let victims = select_victims(self.state, waiting, &candidates, spare);
        Some(victims.iter().map(|job| job.id).collect())
    }
}
