//! A node pool and its provider. No instance may leak, and none may be deleted under a job.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::Plan;
use berth_planner::policy::is_pool_node_name;
use berth_replica::{Input, PoolConfig, ProviderRequest};
use berth_types::DrainCause;

use super::operations::OPERATIONS_FINISH;
use super::{ChaosEvent, ChaosSim, HostBoot};
use crate::event_log::Actor;
use crate::machine::SimMachine;
use crate::master_host::ClusterKind;
use crate::options::FaultKind;

const POOL_NAME: &str = "burst";
const MAX_NODES: u32 = 3;
const BOOT_MS: u64 = 2_000;
const CALL_SUCCEEDS_PER_MILLE: u32 = 850;
const BOOTS_PER_MILLE: u32 = 800;
const MAX_CALL_MS: u64 = 1_500;
/// Counted from healing. Covers a boot timeout, a new leader's wait and the back-off after failed calls.
const SETTLED_WITHIN_MS: u64 = 300_000;

#[derive(Default)]
pub(super) struct PoolModel {
    /// The pool size that plans ask for until the faults stop.
    target: u32,
    /// The instances that exist, by machine, and whether they can boot.
    instances: BTreeMap<usize, bool>,
    pending_calls: Vec<ProviderCall>,
}

/// A provider command in progress. It has taken effect, but its caller gets the result only at `ends_ms`.
struct ProviderCall {
    ends_ms: u64,
    caller: HostBoot,
    result: Input,
}

pub(super) fn is_member(node: &str) -> bool {
    is_pool_node_name(POOL_NAME, node)
}

impl ChaosSim<'_> {
    /// Adds the pool's machines, which are copies of the first machine and stay off until launched.
    pub(super) fn add_pool(&mut self) {
        let mut faults = self.options.faults.iter();
        if !faults.any(|(kind, _)| *kind == FaultKind::PoolResized) {
            return;
        }
        let node = Arc::clone(&self.machines[0].full_spec);
        for index in 0..MAX_NODES {
            let number = self.machines.len();
            let mut spec = (*node).clone();
            spec.name = format!("{POOL_NAME}-{index}");
            spec.address = format!("10.0.1.{index}");
            for gpu in &mut spec.gpus {
                gpu.uuid.push_str(&spec.name);
            }
            let skew_ms = 0;
            let incarnation = 1;
            let mut machine =
                SimMachine::new(number, spec, self.options.masters, skew_ms, incarnation);
            machine.has_power = false;
            self.machines.push(machine);
        }
        self.replica_config.pools.push(PoolConfig {
            name: POOL_NAME.to_owned(),
            node,
            min_nodes: 0,
            max_nodes: MAX_NODES,
            boot_ms: BOOT_MS,
            price_per_hour: 1.0,
        });
    }

    pub(super) fn resize_pool(&mut self) {
        self.pool.target = self.rng.fault.pick(&[0, 0, 1, MAX_NODES]).unwrap_or(0);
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
        request: ProviderRequest,
    ) {
        // An impostor belongs to another cluster, so these instances are not its own.
        if self.hosts[caller.host].cluster == ClusterKind::Impostor {
            return;
        }
        let is_healed = self.healing.is_some();
        let mut ok = is_healed || self.rng.fault.chance(CALL_SUCCEEDS_PER_MILLE);
        let machine = self
            .machines
            .iter()
            .position(|machine| machine.spec.name == node);
        match (request, machine) {
            (ProviderRequest::Bring, Some(machine)) => {
                let boots = is_healed || self.rng.fault.chance(BOOTS_PER_MILLE);
                self.pool.instances.entry(machine).or_insert(boots);
                self.calendar
                    .schedule_in(BOOT_MS, ChaosEvent::MachineStarts(machine));
            }
            (ProviderRequest::Bring, None) => ok = false,
            (ProviderRequest::TakeAway, Some(machine)) if ok => {
                self.delete_instance(machine, &node)
            }
            (ProviderRequest::TakeAway, _) => {}
        }

        self.log_text(
            Actor::Master(caller.host),
            "calls the provider",
            [0; 4],
            &format!("{request:?} {node}: {ok}"),
        );
        let ends_ms = self.now() + self.rng.fault.between(0, MAX_CALL_MS);
        let result = Input::Provided { node, request, ok };
        self.pool.pending_calls.push(ProviderCall {
            ends_ms,
            caller,
            result,
        });
    }

    fn delete_instance(&mut self, machine: usize, name: &str) {
        if let Some(node) = self.latest.state.node_named(name)
            && !node.is_idle()
        {
            self.record_violation("only an idle instance is deleted", name);
        }
        self.pool.instances.remove(&machine);
        self.cut_power(machine);
        self.machines[machine].lose_disk();
    }

    /// True if no operation is recorded, and every instance is a live node that its pool keeps.
    pub(super) fn is_pool_settled(&self) -> bool {
        let state = &self.latest.state;
        let is_kept = |machine: &usize| {
            let node = state.node_named(&self.machines[*machine].spec.name);
            node.is_some_and(|node| {
                let drain = node.drain.as_ref();
                !node.lost && drain.is_none_or(|drain| drain.cause() != DrainCause::ScaleDown)
            })
        };
        state.operations.instances.is_empty() && self.pool.instances.keys().all(is_kept)
    }

    /// Delivers the provider's results, and checks that the pool settles after healing.
    pub(super) fn poll_pool(&mut self) {
        let now = self.now();
        let ended = self
            .pool
            .pending_calls
            .extract_if(.., |call| call.ends_ms <= now);
        for ProviderCall { caller, result, .. } in Vec::from_iter(ended) {
            if self.is_master_running(caller) {
                self.step_master(caller.host, result);
            }
        }

        if let Some(healing) = &self.healing
            && now > healing.since_ms + SETTLED_WITHIN_MS
            && self.latest.state.jobs.is_empty()
            && !self.is_pool_settled()
        {
            let detail = format!(
                "machines {:?} exist, and the log has {:?}",
                self.pool.instances, self.latest.state.operations
            );
            self.record_violation(OPERATIONS_FINISH, detail);
        }
    }
}
