//! Jobs whose trainers wait for a server that never exits.

use std::sync::Arc;

use berth_types::{GroupSpec, NodeSpec, RoleSpec, ServiceProbe, TaskKey};

use super::ChaosSim;
use crate::checkers::CheckResult;
use crate::report::ChaosViolation;
use crate::workload::{ChaosWorkload, SERVER_ROLE};

/// For a fifth of the seeds, adds a server role to every other job, unless it has several groups already.
pub(super) fn add_server_roles(workload: &mut ChaosWorkload, nodes: &mut [NodeSpec], seed: u64) {
    if seed % 5 != 3 {
        return;
    }
    // Each server leases a port.
    for node in nodes {
        node.port_count = node.port_count.max(100);
    }
    for (number, job) in workload.jobs.iter_mut().enumerate().step_by(2) {
        let spec = Arc::make_mut(&mut job.spec);
        let [trainer] = spec.groups.as_mut_slice() else {
            continue;
        };
        trainer.role = Some(Arc::new(RoleSpec {
            after: vec![SERVER_ROLE.into()],
            ..RoleSpec::default()
        }));
        spec.speculation = None;
        spec.groups.push(GroupSpec {
            name: SERVER_ROLE.into(),
            command: vec!["simulated".into(), number.to_string()],
            // Half of the servers are gangs, and half are independent tasks.
            gang: number % 4 == 0,
            role: Some(Arc::new(RoleSpec {
                ready: Some(ServiceProbe::Port),
                ..RoleSpec::default()
            })),
            ..GroupSpec::default()
        });
    }
}

impl ChaosSim<'_> {
    /// Checks that a newly started trainer's server has really passed a readiness probe.
    pub(super) fn check_role_order(&self, machine: usize, key: TaskKey) -> CheckResult {
        let process = self.machines[machine].keeper.processes.get(&key);
        let needs_server = process.is_some_and(|process| {
            process.launch.group.name != SERVER_ROLE
                && process.launch.env.contains_key("BERTH_ROLE_SERVER_ADDR")
        });
        ChaosViolation::ensure(
            !needs_server || self.passed_probes.contains(&(key.job, key.epoch)),
            "a role starts only after those that it waits for are ready",
            || format!("{key:?} has started before its server"),
        )
    }
}
