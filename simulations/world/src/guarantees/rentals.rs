//! The exceptions that deadlines and waits for spot make to the other guarantees. See `docs/design/spot.md`.

use berth_planner::{ClusterSnapshot, Plan, deadline_slack_ms, live_placements};
use berth_state::{Job, JobStart};
use berth_types::{NodeSpec, TaskPlacement};

/// True if `waiting` may not use the nodes of `start`, or has to leave them to an urgent job.
pub(super) fn may_pass(
    view: &ClusterSnapshot,
    plan: &Plan,
    start: &JobStart,
    waiting: &Job,
) -> bool {
    let nodes = || nodes_of(view, &start.placements);
    let is_start_urgent = view
        .state
        .job(start.job)
        .is_some_and(|job| is_urgent(view, job));
    (plan.waits_for_spot.contains(&waiting.id) && nodes().any(is_on_demand))
        || (is_urgent(view, waiting) && nodes().any(|node| node.admission.spot))
        || (is_start_urgent && nodes().all(is_on_demand))
}

pub(super) fn must_leave_spot(view: &ClusterSnapshot, job: &Job) -> bool {
    if !is_urgent(view, job) {
        return false;
    }
    let tasks = live_placements(job);
    let mut nodes = nodes_of(view, &tasks);
    nodes.any(|node| node.admission.spot)
}

fn is_urgent(view: &ClusterSnapshot, job: &Job) -> bool {
    deadline_slack_ms(view, job) == Some(0)
}

fn is_on_demand(node: &NodeSpec) -> bool {
    node.cloud.is_some() && !node.admission.spot
}

fn nodes_of<'a>(
    view: &'a ClusterSnapshot,
    tasks: &'a [TaskPlacement],
) -> impl Iterator<Item = &'a NodeSpec> {
    let nodes = tasks
        .iter()
        .filter_map(|task| view.state.nodes.get(&task.node));
    nodes.map(|node| &*node.spec)
}
