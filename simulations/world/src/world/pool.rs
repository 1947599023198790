//! A node pool and its provider. No instance may leak, and none may be deleted under a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::Plan;
use berth_planner::policy::is_name_of_pool;
use berth_replica::{GIVEN_BACK, Input, PoolConfig, ProviderRequest};

use super::operations::FINISHES;
use super::{Event, HostBoot, World};
use crate::event_log::Actor;
use crate::machine::{Keeper, Machine};
use crate::master_host::Realm;
use crate::options::FaultKind;
use crate::report::Violation;

const NAME: &str = "burst";
const MAX_NODES: u32 = 3;
const BOOT_MS: u64 = 2_000;
/// From healing: a boot timeout, a new leader's wait and the back-off after failed calls.
const SETTLED_WITHIN_MS: u64 = 300_000;

#[derive(Default)]
pub(super) struct Pool {
    target: u32,
    /// The instances that exist, by machine, and whether they can boot.
    instances: BTreeMap<usize, bool>,
    /// Results of provider commands, and when they end.
    results: Vec<(u64, HostBoot, Input)>,
}

pub(super) fn is_member(node: &str) -> bool {
    is_name_of_pool(NAME, node)
}

impl World<'_> {
    /// Its machines are like the first one, and off until they are launched.
    pub(super) fn add_pool(&mut self) {
        if !self
            .options
            .faults
            .iter()
            .any(|(kind, _)| *kind == FaultKind::PoolResized)
        {
            return;
        }
        let node = Arc::clone(&self.machines[0].full_spec);
        for index in 0..MAX_NODES {
            let (number, mut spec) = (self.machines.len(), (*node).clone());
            (spec.name, spec.address) = (format!("{NAME}-{index}"), format!("10.0.1.{index}"));
            for gpu in &mut spec.gpus {
                gpu.uuid.push_str(&spec.name);
            }
            let mut machine = Machine::new(number, spec, self.options.masters, 0, 1);
            machine.power = false;
            self.machines.push(machine);
        }
        self.replica_config.pools.push(PoolConfig {
            name: NAME.to_owned(),
            node,
            min_nodes: 0,
            max_nodes: MAX_NODES,
            boot_ms: BOOT_MS,
            price_per_hour: 1.0,
        });
    }

    pub(super) fn resize_pool(&mut self) -> bool {
        self.pool.target = self.fates.fault.pick(&[0, 0, 1, MAX_NODES]).unwrap_or(0);
        true
    }

    /// Stands in for the autoscaler.
    pub(super) fn set_pool_target(&self, plan: &mut Plan) {
        let target = if self.healing.is_some() {
            0
        } else {
            self.pool.target
        };
        for pool in &self.replica_config.pools {
            plan.pools.insert(pool.name.clone(), target);
        }
    }

    pub(super) fn can_boot(&self, machine: usize) -> bool {
        !is_member(&self.machines[machine].spec.name)
            || self.pool.instances.get(&machine) == Some(&true)
    }

    /// A failed `up` leaves its instance behind, and a failed `down` does nothing.
    pub(super) fn call_provider(
        &mut self,
        caller: HostBoot,
        node: String,
        wanted: ProviderRequest,
    ) {
        if self.hosts[caller.host].realm == Realm::Impostor {
            return;
        }
        let is_healed = self.healing.is_some();
        let mut ok = is_healed || self.fates.fault.chance(850);
        let machine = self
            .machines
            .iter()
            .position(|machine| machine.spec.name == node);
        match (wanted, machine) {
            (ProviderRequest::Bring, Some(machine)) => {
                let boots = is_healed || self.fates.fault.chance(800);
                self.pool.instances.entry(machine).or_insert(boots);
                self.calendar.after(BOOT_MS, Event::MachineStarts(machine));
            }
            (ProviderRequest::Bring, None) => ok = false,
            (ProviderRequest::TakeAway, Some(machine)) if ok => {
                self.delete_instance(machine, &node)
            }
            (ProviderRequest::TakeAway, _) => {}
        }
        self.say(
            Actor::Master(caller.host),
            "calls the provider",
            [0; 4],
            &format!("{wanted:?} {node}: {ok}"),
        );
        let ends_ms = self.now() + self.fates.fault.between(0, 1_500);
        self.pool
            .results
            .push((ends_ms, caller, Input::Provided { node, wanted, ok }));
    }

    fn delete_instance(&mut self, machine: usize, name: &str) {
        let is_idle = self
            .newest
            .1
            .node_named(name)
            .is_none_or(|node| node.is_idle());
        self.judge(Violation::unless(
            is_idle,
            "only an idle instance is deleted",
            || name.to_owned(),
        ));
        self.pool.instances.remove(&machine);
        self.lose_machine(machine);
        self.machines[machine].keeper = Keeper::default();
        self.machines[machine].copies.clear();
    }

    /// True if no operation is recorded, and every instance is a live node that its pool keeps.
    pub(super) fn is_pool_settled(&self) -> bool {
        let state = &self.newest.1;
        let is_kept = |machine: &usize| {
            let node = state.node_named(&self.machines[*machine].spec.name);
            node.is_some_and(|node| {
                !node.lost
                    && node
                        .drain
                        .as_ref()
                        .is_none_or(|drain| drain.reason != GIVEN_BACK)
            })
        };
        state.operations.instances.is_empty() && self.pool.instances.keys().all(is_kept)
    }

    pub(super) fn watch_pool(&mut self) {
        let now = self.now();
        let ended = self
            .pool
            .results
            .extract_if(.., |(ends_ms, ..)| *ends_ms <= now);
        for (_, caller, result) in Vec::from_iter(ended) {
            if self.runs(caller) {
                self.step_master(caller.host, result);
            }
        }
        if (self.healing.as_ref()).is_some_and(|healing| now > healing.since_ms + SETTLED_WITHIN_MS)
            && self.newest.1.jobs.is_empty()
        {
            self.judge(Violation::unless(self.is_pool_settled(), FINISHES, || {
                format!(
                    "machines {:?} exist, and the log has {:?}",
                    self.pool.instances, self.newest.1.operations
                )
            }));
        }
    }
}
