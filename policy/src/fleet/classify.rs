//! Decides which jobs a [`GpuFleet`](super::GpuFleet) manages, at which sizes, and whether they may change now.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::policy::ClusterSnapshot;
use berth_planner::{Job, Node};
use berth_types::{AttemptPhase, GpuShare, GroupSpec, MILLI, NodeId, TaskPlacement};

use super::inventory::{GpuAllocation, ManagedJob};

/// Returns `None` unless the job is a single gang with one whole GPU per worker, on at most one kind. A job that
/// selects nodes qualifies only while it runs, because a GPU count does not show where it can start.
pub(super) fn managed_job<'a>(
    job: &'a Arc<Job>,
    view: &'a ClusterSnapshot,
    kind_of: &BTreeMap<NodeId, usize>,
) -> Option<ManagedJob<'a>> {
    let [group] = job.spec.groups.as_slice() else {
        return None;
    };
    let is_plain_gang = group.resources.milligpu == MILLI && (group.gang || group.max_workers == 1);
    let fixed = fixed_size(job, view);
    // An elastic job that may not be resized keeps its initial size, so the planner gives it the largest that fits.
    let takes_largest = fixed.is_none()
        && group.min_workers < group.max_workers
        && !berth_planner::may_resize(view, job);
    // Also left to the planner: jobs that wait for lost nodes, jobs that must start at once or never, and pods.
    if !is_plain_gang
        || takes_largest
        || job.fencing.is_some()
        || job.spec.start_now
        || !job.kind().yields_for_speed()
    {
        return None;
    }

    let mut gpus: Vec<(NodeId, u16)> = occupied_gpus(job, view).collect();
    let mut allocation = None;
    if let Some((first_node, _)) = gpus.first() {
        let kind = *kind_of.get(first_node)?;
        // A job that spans several kinds is left unmanaged.
        if gpus.iter().any(|(id, _)| kind_of.get(id) != Some(&kind)) {
            return None;
        }
        gpus.sort_unstable();
        allocation = Some(GpuAllocation { kind, gpus });
    }

    let mut allowed_nodes = None;
    let mut max_gpus = group.max_workers;
    if group.selects_nodes() {
        // Sizes assume packed workers, so a job that spreads its workers keeps its size.
        if group.resources.per_node != 0 {
            return None;
        }
        let nodes = reachable_nodes(group, allocation.as_ref()?, view, kind_of);
        max_gpus = max_gpus.min(nodes.iter().map(|node| node.spec.gpus.len() as u32).sum());
        allowed_nodes = Some(nodes.iter().map(|node| node.id).collect());
    }
    let (min_gpus, max_gpus) =
        fixed.map_or((group.min_workers.max(1), max_gpus), |size| (size, size));
    let is_immovable = must_stay(job, view);
    let in_transition = is_in_transition(job, view);
    Some(ManagedJob {
        job,
        estimate: view.estimates.get(&job.id),
        gpu_range: (min_gpus, max_gpus.max(min_gpus)),
        allocation,
        pinned: in_transition || is_immovable,
        avoided_gpus: 0,
        is_irregular: false,
        eligible_kinds: Vec::new(),
        allowed_nodes,
        is_immovable: is_immovable && !in_transition,
    })
}

/// True if a job waits for a start, stop, resize or checkpoint, or for its begin time.
fn is_in_transition(job: &Job, view: &ClusterSnapshot) -> bool {
    view.state.nominations.contains_key(&job.id)
        || view.state.next_specs.contains_key(&job.id)
        || job.not_before_ms > view.now_ms
        || job.is_checkpoint_requested()
        || job
            .attempt
            .as_ref()
            .is_some_and(|attempt| !matches!(attempt.phase, AttemptPhase::Running))
}

/// The only size that the planner gives a job which may not be resized.
fn fixed_size(job: &Job, view: &ClusterSnapshot) -> Option<u32> {
    match &job.attempt {
        Some(_) if berth_planner::may_resize(view, job) => None,
        Some(attempt) => Some(attempt.size() as u32),
        None => berth_planner::required_size(view, job),
    }
}

/// True if the planner would refuse to stop or move a running job.
fn must_stay(job: &Job, view: &ClusterSnapshot) -> bool {
    let is_outranked = || {
        view.state
            .pending
            .get_min()
            .is_some_and(|key| key.priority.0 > job.spec.priority)
    };
    let grows = false;
    job.attempt.is_some()
        && !berth_planner::can_restart_losslessly(view, job)
        && !job.can_regroup(grows)
        && !is_outranked()
}

/// The nodes to which a running group can spread.
fn reachable_nodes<'a>(
    group: &GroupSpec,
    allocation: &GpuAllocation,
    view: &'a ClusterSnapshot,
    kind_of: &BTreeMap<NodeId, usize>,
) -> Vec<&'a Node> {
    let node = |id: &NodeId| view.state.nodes.get(id).map(|node| &**node);
    let first = allocation.gpus.first().and_then(|(id, _)| node(id));
    let in_domain = |other: &Node| {
        let domain = group.within.zip(first);
        domain.is_none_or(|(within, first)| within.is_same_domain(&first.spec, &other.spec))
    };
    let of_kind = kind_of.iter().filter(|(_, kind)| **kind == allocation.kind);
    let nodes = of_kind.filter_map(|(id, _)| node(id));
    nodes
        .filter(|node| group.constraints().accepts_node(&*node.spec) && in_domain(node))
        .collect()
}

/// Returns the GPUs that are allocated to or nominated for a job.
pub(super) fn occupied_gpus<'a>(
    job: &'a Job,
    view: &'a ClusterSnapshot,
) -> impl Iterator<Item = (NodeId, u16)> + 'a {
    placements(job, view).flat_map(|placement| {
        let gpu = |share: &GpuShare| (placement.node, share.gpu);
        placement.gpus.iter().map(gpu)
    })
}

/// Returns a job's current and nominated task placements.
pub(super) fn placements<'a>(
    job: &'a Job,
    view: &'a ClusterSnapshot,
) -> impl Iterator<Item = &'a TaskPlacement> + 'a {
    let tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
    let allocated = tasks.map(|task| &task.placement);
    let nominated = view.state.nominations.get(&job.id);
    // A moving job holds both placements until it has left the old one.
    let nominated = nominated
        .into_iter()
        .flat_map(|nomination| &nomination.placements);
    allocated.chain(nominated)
}
