//! Checks that no resource is overcommitted.
//!
//! No GPU is allocated beyond one whole, unless a pair of jobs shares it. A node's nominations and its tasks that are
//! not stopping fit its capacity. Stopping tasks may briefly hold resources that are already nominated.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{AttemptPhase, MILLI, NodeId, TaskPhase, TaskRecord};

use super::ViolationReport;
use crate::{ResourceClaim, State};

#[derive(Default)]
struct CommittedUsage {
    gpus: BTreeMap<u16, u64>,
    millicpu: u64,
    mem_bytes: u64,
}

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let shared = shared_gpus(state);
    let max_milligpu =
        |node: NodeId, gpu: usize| MILLI * (1 + u32::from(shared.contains(&(node, gpu))));
    for (id, node) in &state.nodes {
        for (gpu, used) in node.gpus.iter().enumerate() {
            report.expect(
                used.milligpu <= max_milligpu(*id, gpu),
                "GPU_OVERCOMMIT",
                || {
                    format!(
                        "GPU {gpu} of node {id} is used for {} thousandths",
                        used.milligpu
                    )
                },
            );
        }
    }
    for (id, committed) in committed_usage(state) {
        let Some(node) = state.nodes.get(&id) else {
            report.expect(false, "NODE_UNKNOWN", || {
                format!("something is placed on node {id}")
            });
            continue;
        };
        for (gpu, milligpu) in committed.gpus {
            let exists = usize::from(gpu) < node.spec.gpus.len();
            report.expect(
                exists && milligpu <= u64::from(max_milligpu(id, gpu.into())),
                "GPU_PROMISED",
                || format!("{milligpu} thousandths of GPU {gpu} of node {id} are promised"),
            );
        }
        let capacity = u64::from(node.spec.millicpu);
        report.expect(committed.millicpu <= capacity, "CPU_OVERCOMMIT", || {
            format!(
                "{} of {capacity} thousandths of CPUs of node {id}",
                committed.millicpu
            )
        });
        let capacity = node.spec.mem_bytes;
        report.expect(committed.mem_bytes <= capacity, "MEM_OVERCOMMIT", || {
            format!(
                "{} of {capacity} bytes of memory of node {id}",
                committed.mem_bytes
            )
        });
    }
}

/// GPUs that both jobs of a pair hold.
fn shared_gpus(state: &State) -> BTreeSet<(NodeId, usize)> {
    let pairs = state.active_jobs().filter_map(|job| {
        let other = state.sharing_partner(job)?;
        Some(
            job.attempt
                .as_ref()?
                .tasks
                .iter()
                .zip(&other.attempt.as_ref()?.tasks),
        )
    });
    let is_live = |task: &TaskRecord| !matches!(task.phase, TaskPhase::Ended { .. });
    let live_pairs = pairs
        .flatten()
        .filter(|(a, b)| a.placement == b.placement && is_live(a) && is_live(b));
    live_pairs
        .flat_map(|(task, _)| {
            let gpus = task.placement.gpus.iter();
            gpus.map(|share| (task.placement.node, usize::from(share.gpu)))
        })
        .collect()
}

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
        let attempt = job
            .attempt
            .iter()
            .filter(|_| !job.is_checkpoint_requested());
        let not_stopping = attempt.filter(|a| !matches!(a.phase, AttemptPhase::Stopping(_)));
        for task in not_stopping.flat_map(|a| a.workers()) {
            if !matches!(task.phase, TaskPhase::Ended { .. }) {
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
