//! Jobs whose trainers wait for a server that never exits.

use std::sync::Arc;

use berth_types::{Check, GroupSpec, JobSpec, NodeSpec, RoleSpec, TaskKey};

use super::World;
use crate::checkers::Checked;
use crate::report::Violation;
use crate::workload::{SERVER, Workload};

/// Some jobs of a fifth of the seeds get a server.
pub(super) fn vary(load: &mut Workload, nodes: &mut [NodeSpec], seed: u64) {
    if seed % 5 != 3 {
        return;
    }
    for node in nodes {
        node.port_count = node.port_count.max(100);
    }
    for (number, job) in load.jobs.iter_mut().enumerate().step_by(2) {
        let spec: &mut JobSpec = Arc::make_mut(&mut job.spec);
        let [trainer] = spec.groups.as_mut_slice() else {
            continue;
        };
        trainer.role = Some(Arc::new(RoleSpec {
            after: vec![SERVER.into()],
            ..RoleSpec::default()
        }));
        spec.speculation = None;
        spec.groups.push(GroupSpec {
            name: SERVER.into(),
            command: vec!["simulated".into(), number.to_string()],
            gang: number % 4 == 0,
            role: Some(Arc::new(RoleSpec {
                ready: Some(Check::Port),
                ..RoleSpec::default()
            })),
            ..GroupSpec::default()
        });
    }
}

impl World<'_> {
    /// Judges a task that a machine has just started by what the probes have really answered.
    pub(super) fn check_role_order(&self, machine: usize, key: TaskKey) -> Checked {
        let process = self.machines[machine].keeper.processes.get(&key);
        let waits = process.is_some_and(|process| {
            process.launch.group.name != SERVER
                && process.launch.env.contains_key("BERTH_ROLE_SERVER_ADDR")
        });
        Violation::unless(
            !waits || self.passed_probes.contains(&(key.job, key.epoch)),
            "a role starts only after those that it waits for are ready",
            || format!("{key:?} has started before its server"),
        )
    }
}
