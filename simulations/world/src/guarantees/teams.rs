//! Checks that no start exceeds a total limit of a team or a QOS, or takes GPUs on an exhausted budget.
//!
//! Totals are recomputed from the jobs and the usage report, independently of the sums that the planner reads.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::{ClusterSnapshot, Plan, live_placements};
use berth_state::{Job, State, query};
use berth_types::{JobId, ResourceAmounts, TaskPlacement, Team, TeamId, TrackedResource};

use super::GuaranteeResult;

type PlacementsByJob = BTreeMap<JobId, Vec<TaskPlacement>>;

/// A job's team and its ancestors.
pub(super) fn lineage<'a>(
    state: &'a State,
    job: &Job,
) -> impl Iterator<Item = (&'a String, &'a Team)> {
    // A job without a team may still name a Slurm account, which must not be looked up.
    let name = if job.spec.team() == TeamId::ROOT {
        ""
    } else {
        job.spec.account()
    };
    state.teams.config.lineage(name)
}

/// How much of `resource` the job uses with these `tasks`.
fn amount(state: &State, job: &Job, tasks: &[TaskPlacement], resource: TrackedResource<'_>) -> u64 {
    let task_amount = |task: &TaskPlacement| {
        let per_worker = &job.spec.groups[usize::from(task.group)].resources;
        match resource {
            TrackedResource::Gpus => task.milligpu(),
            TrackedResource::Model(model) => {
                let gpus = &state.nodes[&task.node].spec.gpus;
                let shares = task.gpus.iter().filter(|share| {
                    gpus.get(usize::from(share.gpu))
                        .is_some_and(|gpu| gpu.model == model)
                });
                shares.map(|share| u64::from(share.milligpu)).sum()
            }
            TrackedResource::Cpus => per_worker.millicpu.into(),
            TrackedResource::Memory => per_worker.mem_bytes,
            TrackedResource::Nodes | TrackedResource::Jobs => 1,
            // Starting a job does not change how many are submitted.
            TrackedResource::Submitted => 0,
        }
    };
    let total: u64 = tasks.iter().map(task_amount).sum();
    match resource {
        TrackedResource::Jobs => total.min(1),
        _ => total,
    }
}

/// The number of nodes in use once `job` has `tasks`, or 0 if it adds none: after a limit was lowered, jobs may still
/// share nodes.
fn nodes_with<'t>(
    job: &Job,
    tasks: &[TaskPlacement],
    others: impl Iterator<Item = &'t TaskPlacement>,
) -> u64 {
    let mut nodes = BTreeSet::from_iter(others.map(|task| task.node));
    let before = live_placements(job);
    let adds_node = tasks
        .iter()
        .any(|task| !nodes.contains(&task.node) && before.iter().all(|old| old.node != task.node));
    nodes.extend(tasks.iter().map(|task| task.node));
    if adds_node { nodes.len() as u64 } else { 0 }
}

pub(super) fn check(view: &ClusterSnapshot, plan: &Plan) -> GuaranteeResult {
    let state = &view.state;
    if !state.teams.is_active() {
        return Ok(());
    }
    let mut placed: PlacementsByJob = state
        .active_jobs()
        .map(|job| (job.id, live_placements(job)))
        .collect();
    for bundle in &plan.bundles {
        for eviction in &bundle.evictions {
            placed.remove(&eviction.job);
        }
        for start in &bundle.starts {
            placed.insert(start.job, start.placements.clone());
            check_start(view, &state.jobs[&start.job], &placed)?;
        }
    }
    Ok(())
}

fn check_start(view: &ClusterSnapshot, job: &Job, placed: &PlacementsByJob) -> GuaranteeResult {
    let state = &view.state;
    let id = job.id;
    for (name, team) in lineage(state, job) {
        let is_in_team = |other: &Job| lineage(state, other).any(|(ancestor, _)| ancestor == name);
        check_limits(state, job, placed, name, &team.limits.total, is_in_team)?;
        if let Some(budget) = team.budget
            && grows(state, job, &placed[&id], TrackedResource::Gpus)
        {
            let since_ms = budget.period.containing(view.now_ms).start;
            if spent_gpu_ms(view, name, since_ms) >= budget.gpu_ms {
                return Err(format!(
                    "BUDGET: job {id} starts although {name} has spent it"
                ));
            }
        }
    }
    if let Some(qos) = state.teams.qos_of(&job.spec) {
        let name = job.spec.qos();
        let has_qos = |other: &Job| other.spec.qos() == name;
        check_limits(state, job, placed, name, &qos.limits.total, has_qos)?;
    }
    Ok(())
}

/// True if `tasks` need more of `resource` than the job has. A nomination was checked when it was made, and a running
/// job may always move.
fn grows(state: &State, job: &Job, tasks: &[TaskPlacement], resource: TrackedResource<'_>) -> bool {
    !state.nominations.contains_key(&job.id)
        && amount(state, job, tasks, resource) > amount(state, job, &live_placements(job), resource)
}

/// Checks the `limits` of the team or QOS `name` against all placed jobs in its scope.
fn check_limits(
    state: &State,
    job: &Job,
    placed: &PlacementsByJob,
    name: &str,
    limits: &ResourceAmounts,
    is_in_scope: impl Fn(&Job) -> bool,
) -> GuaranteeResult {
    for (resource, limit) in TrackedResource::entries(limits) {
        if !grows(state, job, &placed[&job.id], resource) {
            continue;
        }
        let jobs = placed
            .iter()
            .map(|(id, tasks)| (&state.jobs[id], tasks))
            .filter(|(other, _)| is_in_scope(other));
        let sum: u64 = if resource == TrackedResource::Nodes {
            let others = jobs.filter(|(other, _)| other.id != job.id);
            nodes_with(job, &placed[&job.id], others.flat_map(|(_, tasks)| tasks))
        } else {
            jobs.map(|(other, tasks)| amount(state, other, tasks, resource))
                .sum()
        };
        if sum > limit {
            let used = resource.format_amount(sum);
            return Err(format!("TEAM_LIMIT: job {} takes {name} to {used}", job.id));
        }
    }
    Ok(())
}

/// The GPU time that `team` and its descendants have used since `since_ms`.
fn spent_gpu_ms(view: &ClusterSnapshot, team: &str, since_ms: u64) -> u64 {
    let usage = query::team_usage(&view.state, since_ms, u64::MAX, view.now_ms);
    let rows = usage.rows.iter().filter(|row| {
        let mut ancestors = view.state.teams.config.lineage(&row.team);
        ancestors.any(|(ancestor, _)| ancestor == team)
    });
    rows.map(|row| row.gpu_ms).sum()
}
