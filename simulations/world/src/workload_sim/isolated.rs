//! A lower bound on completion times: each job runs as if it had the cluster to itself, on its fastest allocation.
//!
//! The candidates are the shapes that schedulers hand out on nodes of one kind: powers of two up to a node, whole
//! nodes, and the job's minimum and maximum size. Jobs that can change shape and batch size as they run do so at no
//! cost ([`JobModel::solo_run`](super::JobModel::solo_run)), and every job pays for one start. Contention and faults
//! are ignored.

use std::sync::Arc;

use berth_types::{FinalOutcome, GoodputLedger, JobSpec, MILLI, NodeId, NodeSpec};

use super::behaviour::{AllocatedNode, SimAllocation, SimStopReason};
use super::outcome::{SimJobOutcome, SimOutcome};
use super::settings::SimSettings;
use super::trace::{JobTruth, RecordedEnd, TraceJob};

/// A job that has not ended after this many events is assumed to run for ever.
const MAX_EVENTS: usize = 1_000_000;

/// The result of running one job without contention.
#[derive(Clone, Debug, PartialEq)]
pub struct SoloRun {
    /// Time from submission to end.
    pub run_ms: u64,
    pub end: RecordedEnd,
    /// The GPU time used, by class.
    pub ledger: GoodputLedger,
    /// The GPU models used, in order of first use.
    pub gpu_models: Vec<Arc<str>>,
}

/// Runs each job of the trace alone on the cluster. Jobs that never end, or fit nowhere, count as unfinished.
pub fn run_solo(settings: &SimSettings) -> SimOutcome {
    let kinds = node_kinds(settings);
    let run_alone = |job| solo_outcome(job, settings, &kinds);
    let jobs: Vec<SimJobOutcome> = settings.trace.jobs.iter().map(run_alone).collect();
    let first_ms = jobs.iter().map(|job| job.submit_ms).min().unwrap_or(0);
    let last_ms = jobs.iter().filter_map(|job| job.end_ms).max().unwrap_or(0);
    let span_ms = last_ms.saturating_sub(first_ms);
    SimOutcome {
        unfinished: jobs.iter().filter(|job| job.end_ms.is_none()).count() as u64,
        starts: jobs.len() as u64,
        end_ms: last_ms,
        capacity: settings.cluster.milligpu().saturating_mul(span_ms),
        jobs,
        ..SimOutcome::default()
    }
}

fn solo_outcome(job: &TraceJob, settings: &SimSettings, kinds: &[NodeKind<'_>]) -> SimJobOutcome {
    let choices = candidate_allocations(&job.spec, kinds);
    let reconfiguring = match &job.truth {
        JobTruth::Rigid(_) => None,
        JobTruth::Model(model) => model.solo_run(job, &choices),
    };
    let best = reconfiguring.or_else(|| {
        choices
            .iter()
            .filter_map(|allocation| run_on(job, settings, allocation))
            .min_by_key(|run| run.run_ms)
    });
    let mut outcome = SimJobOutcome {
        key: job.key.clone(),
        submit_ms: job.submit_ms,
        ..SimJobOutcome::default()
    };
    if let Some(best) = best {
        outcome.first_start_ms = Some(job.submit_ms);
        outcome.end_ms = Some(job.submit_ms.saturating_add(best.run_ms));
        outcome.placed_ms = best.run_ms;
        outcome.outcome = Some(match best.end {
            RecordedEnd::Completed => FinalOutcome::Completed,
            RecordedEnd::Failed => FinalOutcome::Failed { code: 1 },
            RecordedEnd::Cancelled => FinalOutcome::Cancelled,
        });
        outcome.ledger = best.ledger;
        outcome.gpu_models = best.gpu_models;
    }
    outcome
}

/// Runs a job to its end on one fixed allocation. `None` if it never ends.
fn run_on(job: &TraceJob, settings: &SimSettings, allocation: &SimAllocation) -> Option<SoloRun> {
    let mut behaviour = job.instantiate(settings);
    behaviour.on_start(allocation, 0);
    for _ in 0..MAX_EVENTS {
        let due_ms = behaviour.due_ms()?;
        let Some(ended) = behaviour.advance(due_ms) else {
            continue;
        };
        let mut gpu_models: Vec<Arc<str>> = Vec::new();
        for node in allocation.nodes.iter().filter(|node| node.gpus > 0) {
            if !gpu_models.contains(&node.gpu_model) {
                gpu_models.push(Arc::clone(&node.gpu_model));
            }
        }
        return Some(SoloRun {
            run_ms: ended.at_ms,
            end: ended.end,
            ledger: behaviour
                .on_stop(due_ms, SimStopReason::Ended)
                .scaled_by(allocation.milligpu),
            gpu_models,
        });
    }
    None
}

/// The nodes with the same GPU model and count.
struct NodeKind<'c> {
    gpu_model: Arc<str>,
    speed: f64,
    gpus_per_node: u32,
    nodes: Vec<(NodeId, &'c NodeSpec)>,
}

fn node_kinds(settings: &SimSettings) -> Vec<NodeKind<'_>> {
    let mut kinds: Vec<NodeKind<'_>> = Vec::new();
    for (id, node) in (1u32..).zip(&settings.cluster.nodes) {
        // On a node with mixed GPUs, only those of the first model count.
        let model = node.gpus.first().map_or("", |gpu| gpu.model.as_str());
        let gpus = node.gpus.iter().filter(|gpu| gpu.model == model).count() as u32;
        let is_same_kind =
            |kind: &NodeKind<'_>| &*kind.gpu_model == model && kind.gpus_per_node == gpus;
        let index = kinds.iter().position(is_same_kind).unwrap_or_else(|| {
            kinds.push(NodeKind {
                gpu_model: model.into(),
                speed: settings.cluster.speed(model),
                gpus_per_node: gpus,
                nodes: Vec::new(),
            });
            kinds.len() - 1
        });
        kinds[index].nodes.push((NodeId(id), node));
    }
    kinds
}

/// The allocations that a job could get, each on nodes of a single kind.
fn candidate_allocations(spec: &JobSpec, kinds: &[NodeKind<'_>]) -> Vec<SimAllocation> {
    let mut choices = Vec::new();
    for kind in kinds {
        let is_allowed = |node: &NodeSpec| {
            spec.groups
                .iter()
                .all(|group| group.constraints().accepts_node(node))
        };
        let allowed = kind.nodes.iter().filter(|(_, node)| is_allowed(node));
        let nodes: Vec<NodeId> = allowed.map(|(id, _)| *id).collect();
        if nodes.is_empty() {
            continue;
        }
        for workers in candidate_sizes(spec, kind) {
            if let Some(allocation) = packed_allocation(spec, kind, &nodes, workers) {
                choices.push(allocation);
            }
        }
    }
    choices
}

/// The sizes to try, each as a worker count per group. Only an elastic single-group job can exceed its minimum.
fn candidate_sizes(spec: &JobSpec, kind: &NodeKind<'_>) -> Vec<Vec<u32>> {
    let group = match spec.groups.as_slice() {
        [group] if group.max_workers > group.min_workers => group,
        groups => return vec![groups.iter().map(|group| group.min_workers).collect()],
    };
    let gpus_per_worker = group.resources.milligpu / MILLI;
    let workers_per_node = kind
        .gpus_per_node
        .checked_div(gpus_per_worker)
        .unwrap_or(1)
        .max(1);
    let powers_of_two = (0..31).map(|power| 1u32 << power);
    let whole_nodes =
        (1..=kind.nodes.len() as u32).map(|nodes| nodes.saturating_mul(workers_per_node));
    powers_of_two
        .take_while(|size| *size < workers_per_node)
        .chain(whole_nodes)
        .chain([group.min_workers, group.max_workers])
        .filter(|size| (group.min_workers.max(1)..=group.max_workers).contains(size))
        .map(|size| vec![size])
        .collect()
}

/// Packs the workers onto as few of `nodes` as possible. `None` if their GPUs do not fit.
fn packed_allocation(
    spec: &JobSpec,
    kind: &NodeKind<'_>,
    nodes: &[NodeId],
    workers: Vec<u32>,
) -> Option<SimAllocation> {
    let groups = spec.groups.iter().zip(&workers);
    let milligpu: u64 = groups
        .map(|(group, count)| u64::from(group.resources.milligpu) * u64::from(*count))
        .sum();
    let milligpu_per_node = u64::from(kind.gpus_per_node) * u64::from(MILLI);
    let node_count = match milligpu_per_node {
        0 => 1,
        _ => usize::try_from(milligpu.div_ceil(milligpu_per_node).max(1)).ok()?,
    };

    let mut workers_left: u32 = workers.iter().sum();
    let mut gpus_left = milligpu.div_ceil(u64::from(MILLI)) as u32;
    let mut allocated = Vec::new();
    for (index, node) in nodes.get(..node_count)?.iter().enumerate() {
        let gpus = gpus_left.min(kind.gpus_per_node);
        gpus_left -= gpus;
        let node_workers = workers_left.div_ceil((node_count - index) as u32);
        workers_left -= node_workers;
        allocated.push(AllocatedNode {
            node: *node,
            gpu_model: if gpus > 0 {
                Arc::clone(&kind.gpu_model)
            } else {
                "".into()
            },
            speed: kind.speed,
            workers: node_workers,
            gpus,
        });
    }
    Some(SimAllocation {
        nodes: allocated,
        workers,
        milligpu,
        network_slowdown: 1.0,
    })
}
