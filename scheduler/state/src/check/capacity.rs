//! Checks that no resource is overcommitted.
//!
//! No GPU is allocated beyond one whole, unless a pair of jobs shares it. A node's nominations and its tasks that are
//! not stopping fit its capacity. Stopping tasks may briefly hold resources that are already nominated.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{AttemptPhase, MILLI, NodeId};

use super::{ViolationReport, is_live};
use crate::{ResourceClaim, State};

#[derive(Default)]
struct CommittedUsage {
    gpus: BTreeMap<u16, u64>,
    millicpu: u64,
    mem_bytes: u64,
}

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let shared = shared_gpus(state);
    let max_milligpu = |node: NodeId, gpu: usize| {
        if shared.contains(&(node, gpu)) {
            2 * MILLI
        } else {
            MILLI
        }
    };
    for (id, node) in &state.nodes {
        for (gpu, used) in node.gpus.iter().map(|gpu| gpu.milligpu).enumerate() {
            report.expect(used <= max_milligpu(*id, gpu), "GPU_OVERCOMMIT", || {
                format!("GPU {gpu} of node {id} is used for {used} thousandths")
            });
        }
    }

    for (id, committed) in committed_usage(state) {
        let Some(node) = state.nodes.get(&id) else {
            report.add("NODE_UNKNOWN", || {
                format!("something is placed on node {id}")
            });
            continue;
        };
        for (gpu, milligpu) in committed.gpus {
            let exists = usize::from(gpu) < node.spec.gpus.len();
            let fits = milligpu <= u64::from(max_milligpu(id, gpu.into()));
            report.expect(exists && fits, "GPU_PROMISED", || {
                format!("{milligpu} thousandths of GPU {gpu} of node {id} are promised")
            });
        }
        let capacity = u64::from(node.spec.millicpu);
        report.expect(committed.millicpu <= capacity, "CPU_OVERCOMMIT", || {
            let used = committed.millicpu;
            format!("{used} of {capacity} thousandths of CPUs of node {id}")
        });
        let capacity = node.spec.mem_bytes;
        report.expect(committed.mem_bytes <= capacity, "MEM_OVERCOMMIT", || {
            let used = committed.mem_bytes;
            format!("{used} of {capacity} bytes of memory of node {id}")
        });
    }
}

/// GPUs that both jobs of a pair hold.
fn shared_gpus(state: &State) -> BTreeSet<(NodeId, usize)> {
    let mut shared = BTreeSet::new();
    for job in state.active_jobs() {
        let partner = state
            .sharing_partner(job)
            .and_then(|other| other.attempt.as_ref());
        let (Some(attempt), Some(partner)) = (&job.attempt, partner) else {
            continue;
        };
        for (task, other) in attempt.tasks.iter().zip(&partner.tasks) {
            if task.placement == other.placement && is_live(task) && is_live(other) {
                for share in &task.placement.gpus {
                    shared.insert((task.placement.node, usize::from(share.gpu)));
                }
            }
        }
    }
    shared
}

/// Sums the resources that will stay in use on each node: those of nominations, and of tasks that are not leaving.
fn committed_usage(state: &State) -> BTreeMap<NodeId, CommittedUsage> {
    let mut nodes: BTreeMap<NodeId, CommittedUsage> = BTreeMap::new();
    let mut add = |claim: ResourceClaim<'_>| {
        let committed = nodes.entry(claim.node).or_default();
        committed.millicpu += u64::from(claim.millicpu);
        committed.mem_bytes = committed.mem_bytes.saturating_add(claim.mem_bytes);
        for share in claim.gpus {
            *committed.gpus.entry(share.gpu).or_insert(0) += u64::from(share.milligpu);
        }
    };
    for job in state.jobs.values() {
        // A job that was asked for a checkpoint is about to be evicted.
        if let Some(attempt) = &job.attempt
            && !matches!(attempt.phase, AttemptPhase::Stopping(_))
            && !job.is_checkpoint_requested()
        {
            for task in attempt.workers().filter(|task| is_live(task)) {
                add(ResourceClaim::new(job, &task.placement));
            }
        }
        let copies = state.speculations_of(job.id);
        for (_, copy) in copies.filter(|(_, copy)| copy.is_needed()) {
            add(ResourceClaim::new(job, &copy.task.placement));
        }
    }
    for (job, nomination) in &state.nominations {
        if let Some(job) = state.jobs.get(job) {
            for placement in &nomination.placements {
                add(ResourceClaim::new(job, placement));
            }
        }
    }
    nodes
}
