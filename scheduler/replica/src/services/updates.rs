//! Updates on a full cluster. The old version keeps its replicas, except those that neither the load nor the lower of the two
//! replica counts needs.

use std::collections::BTreeMap;

use berth_state::Job;
use berth_state::command::{Command, RELEASE_0_5, ServiceOrder};
use berth_types::{JobId, ServiceName};

use super::idle::in_the_way;
use crate::leader::Leader;

impl Leader<'_> {
    /// True if a replica of the service cannot be placed, and none is starting or about to free its GPUs.
    pub(super) fn is_stalled(&self, name: &ServiceName) -> bool {
        let versions = self.state.versions(name);
        let replicas = || {
            versions
                .iter()
                .flat_map(|(_, service)| self.state.replicas_of(service))
        };
        replicas().any(|job| self.rounds.waiting.contains_key(&job.id))
            && replicas().all(|job| job.serves() || job.attempt.is_none())
    }

    pub(super) fn unblock_updates(&mut self) {
        let state = self.state;
        if state.cluster_version < RELEASE_0_5 {
            return;
        }
        for name in state.served.keys() {
            for replica in self.surplus_in_the_way(name).unwrap_or_default() {
                let because = "its load allows it, and the new version needs the GPUs".to_owned();
                let order = ServiceOrder::Release { replica, because };
                self.proposals.push(Command::Serve(order), None);
                self.services
                    .released_ms
                    .insert(name.clone(), self.clock.steady_ms);
            }
        }
    }

    /// The old version's surplus replicas without which a waiting new one would fit.
    fn surplus_in_the_way(&self, name: &ServiceName) -> Option<Vec<JobId>> {
        let [(old, before), (_, after)] = self.state.versions(name)[..] else {
            return None;
        };
        let gateways = &self.services.gateways;
        if self.services.released_ms.contains_key(name)
            || !gateways.are_gathered(self.clock.steady_ms)
            || !self.is_stalled(name)
        {
            return None;
        }
        let (waiting, _) = self.blocked_replica(name)?;
        let for_load = match gateways.urls().next() {
            Some(_) => self.services.loads.get(name)?.needed_replicas()?,
            None => 0,
        };
        let ready = |service| -> Vec<&Job> {
            let replicas = self.state.replicas_of(service).map(|job| &**job);
            replicas.filter(|job| job.serves()).collect()
        };
        let (candidates, new_ready) = (ready(before), ready(after).len() as u64);
        // Smaller replicas stand in for old ones by their GPUs.
        let relieved =
            new_ready.min(new_ready * waiting.spec.min_milligpu() / old.spec.min_milligpu().max(1));
        let needed = for_load
            .max(after.wanted.min(before.wanted))
            .saturating_sub(relieved as u32);
        let spare = BTreeMap::from([(old.id, (candidates.len() as u32).saturating_sub(needed))]);
        let chosen = in_the_way(self.state, waiting, &candidates, spare);
        Some(chosen.iter().map(|job| job.id).collect())
    }
}
