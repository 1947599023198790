//! Checks that no node's GPUs, CPUs or memory are oversubscribed.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::{MILLI, NodeId, TaskPhase};

use super::InvariantResult;

/// The resources allocated to tasks on one node.
#[derive(Default)]
struct AllocatedTotals {
    /// Thousandths allocated, by GPU index.
    gpus: BTreeMap<u16, u64>,
    millicpu: u64,
    mem_bytes: u64,
}

fn totals_by_node(state: &State) -> BTreeMap<NodeId, AllocatedTotals> {
    let mut nodes: BTreeMap<NodeId, AllocatedTotals> = BTreeMap::new();
    for job in state.jobs.values() {
        // GPUs shared by a pair of jobs count once, for the job with the lower id.
        let partner = state.sharing_partner(job);
        let counts_gpus = partner.is_none_or(|other| other.id >= job.id);
        let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
        for task in tasks.filter(|task| !matches!(task.phase, TaskPhase::Ended { .. })) {
            let totals = nodes.entry(task.placement.node).or_default();
            if counts_gpus {
                for share in &task.placement.gpus {
                    *totals.gpus.entry(share.gpu).or_insert(0) += u64::from(share.milligpu);
                }
            }
            if let Some(group) = job.spec.groups.get(usize::from(task.placement.group)) {
                totals.millicpu += u64::from(group.resources.millicpu);
                totals.mem_bytes += group.resources.mem_bytes;
            }
        }
    }
    nodes
}

pub(super) fn check(state: &State) -> InvariantResult {
    for (id, totals) in totals_by_node(state) {
        let Some(node) = state.nodes.get(&id) else {
            return Err(format!(
                "ROOM: tasks are placed on node {id}, which does not exist"
            ));
        };
        let spec = &node.spec;
        for (&gpu, &milli) in &totals.gpus {
            if milli > u64::from(MILLI) || usize::from(gpu) >= spec.gpus.len() {
                return Err(format!(
                    "ROOM: {milli} thousandths of GPU {gpu} of node {id} are allocated"
                ));
            }
        }
        if totals.millicpu > u64::from(spec.millicpu) || totals.mem_bytes > spec.mem_bytes {
            return Err(format!(
                "ROOM: {} milli-CPUs and {} bytes of node {id} are allocated",
                totals.millicpu, totals.mem_bytes
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::workload_sim::checks::fixtures::{State, add_running_job, state};

    fn check_after(change: impl FnOnce(&mut State)) -> Result<(), String> {
        let mut state = state();
        // Each task is `(node, [(GPU, thousandths)])`. Together, these jobs fill GPU 0 of node 1.
        add_running_job(&mut state, 1, &[(1, &[(0, 600)])]);
        add_running_job(&mut state, 2, &[(1, &[(0, 400)]), (2, &[(1, 1_000)])]);
        change(&mut state);
        super::check(&state)
    }

    #[test]
    fn gpu_may_be_full_but_not_oversubscribed() {
        assert_eq!(check_after(|_| {}), Ok(()));
        let error = check_after(|state| add_running_job(state, 3, &[(1, &[(0, 1)])])).unwrap_err();
        assert!(error.contains("1001 thousandths of GPU 0 of node 1"));
    }

    #[test]
    fn unknown_gpus_and_nodes_are_detected() {
        let gpu = check_after(|state| add_running_job(state, 3, &[(2, &[(7, 10)])]));
        assert!(gpu.unwrap_err().contains("GPU 7"));
        let node = check_after(|state| add_running_job(state, 3, &[(9, &[])]));
        assert!(node.unwrap_err().contains("node 9"));
    }

    #[test]
    fn cpu_oversubscription_is_detected() {
        // Node 2 has four CPUs and already runs one task. Add five more, with one CPU each.
        let tasks: Vec<(u32, &[(u16, u32)])> = (0..5).map(|_| (2, &[][..])).collect();
        let cpu = check_after(|state| add_running_job(state, 3, &tasks));
        assert!(cpu.unwrap_err().contains("6000 milli-CPUs"));
    }
}
