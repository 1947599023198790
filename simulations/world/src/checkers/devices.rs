//! Checks that no GPU is oversubscribed, unless two jobs may share it, and that no two gangs hold one rendezvous port.

use std::collections::BTreeMap;

use berth_agent_protocol::LaunchTask;
use berth_types::{MILLI, TaskKey};

use super::CheckResult;
use crate::machine::SimMachine;
use crate::report::ChaosViolation;
use crate::workload::shares_gpus;

/// Checks the machine on which `key` was just started.
pub(crate) fn check(machines: &[SimMachine], number: usize, key: TaskKey) -> CheckResult {
    let Some(machine) = machines.get(number) else {
        return Ok(());
    };
    let mut used: BTreeMap<u16, u32> = BTreeMap::new();
    for process in machine.keeper.processes.values() {
        for share in &process.launch.gpus {
            *used.entry(share.gpu).or_default() += share.milligpu;
        }
    }
    let live: Vec<&TaskKey> = machine.keeper.processes.keys().collect();
    for (gpu, milligpu) in used {
        let exists = usize::from(gpu) < machine.full_spec.gpus.len();
        let launches = machine
            .keeper
            .processes
            .values()
            .map(|process| &process.launch);
        let mut tenants =
            launches.filter(|launch| launch.gpus.iter().any(|share| share.gpu == gpu));
        let is_pair = milligpu == 2 * MILLI
            && tenants.all(|launch| {
                launch
                    .command
                    .get(1)
                    .and_then(|number| number.parse().ok())
                    .is_some_and(shares_gpus)
            });
        ChaosViolation::ensure(
            exists && (milligpu <= MILLI || is_pair),
            "no GPU is used twice",
            || {
                format!(
                    "GPU {gpu} of machine {number} holds {milligpu} thousandths after {key:?}: {live:?}"
                )
            },
        )?;
    }
    let processes = &machine.keeper.processes;
    let port = processes
        .get(&key)
        .and_then(|process| leased_port(&process.launch));
    let clash = processes.values().find(|other| {
        other.key.job != key.job && port.is_some() && leased_port(&other.launch) == port
    });
    ChaosViolation::ensure(clash.is_none(), "no port is leased twice", || {
        format!(
            "{key:?} has port {port:?} on machine {number}, and so has {:?}",
            clash.map(|p| p.key)
        )
    })
}

/// The rendezvous port that a task holds on its machine. A copy of an independent task only connects to its gang's.
fn leased_port(launch: &LaunchTask) -> Option<u16> {
    let is_first = launch.key.rank.0 == 0 && !launch.env.contains_key("BERTH_COPY");
    Some(launch.master_port).filter(|port| is_first && *port != 0)
}
