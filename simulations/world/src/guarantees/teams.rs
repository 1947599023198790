//! Checks that no start exceeds a total limit of a team or a QOS, or takes GPUs on an exhausted budget.
//!
//! Totals are recomputed from the jobs and the usage report, independently of the sums that the planner reads.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::{ClusterSnapshot, Plan, live_placements};
use berth_state::{Job, State, query};
use berth_types::{JobId, ResourceAmounts, TaskPlacement, Team, TeamId, TrackedResource};

use super::GuaranteeResult;

/// A job's team and its ancestors.
pub(super) fn lineage<'a>(
    state: &'a State,
    job: &Job,
) -> impl Iterator<Item = (&'a String, &'a Team)> {
    let name = (job.spec.team() != TeamId::ROOT)
        .then(|| job.spec.accounting_field(|accounting| &accounting.account));
    state.teams.config.lineage(name.unwrap_or_default())
}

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
            TrackedResource::Submitted => 0,
        }
    };
    let cap = if resource == TrackedResource::Jobs {
        1
    } else {
        u64::MAX
    };
    tasks.iter().map(task_amount).sum::<u64>().min(cap)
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
    let mut placed = BTreeMap::from_iter(
        state
            .active_jobs()
            .map(|job| (job.id, live_placements(job))),
    );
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

fn check_start(
    view: &ClusterSnapshot,
    job: &Job,
    placed: &BTreeMap<JobId, Vec<TaskPlacement>>,
) -> GuaranteeResult {
    let state = &view.state;
    // A nomination was checked when it was made, and a running job may always move.
    let grows = |resource: TrackedResource<'_>| {
        !state.nominations.contains_key(&job.id)
            && amount(state, job, &placed[&job.id], resource)
                > amount(state, job, &live_placements(job), resource)
    };
    let check_limits =
        |name: &str, limits: &ResourceAmounts, is_in_scope: &dyn Fn(&Job) -> bool| {
            for (resource, limit) in
                TrackedResource::entries(limits).filter(|(resource, _)| grows(*resource))
            {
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
                    return Err(format!(
                        "TEAM_LIMIT: job {} takes {name} to {}",
                        job.id,
                        resource.format_amount(sum)
                    ));
                }
            }
            Ok(())
        };
    for (name, team) in lineage(state, job) {
        check_limits(name, &team.limits.total, &|other| {
            lineage(state, other).any(|(ancestor, _)| ancestor == name)
        })?;
        if let Some(budget) = team.budget
            && grows(TrackedResource::Gpus)
        {
            let usage = query::team_usage(
                state,
                budget.period.containing(view.now_ms).start,
                u64::MAX,
                view.now_ms,
            );
            let rows = usage.rows.iter().filter(|row| {
                state
                    .teams
                    .config
                    .lineage(&row.team)
                    .any(|(ancestor, _)| ancestor == name)
            });
            if rows.map(|row| row.gpu_ms).sum::<u64>() >= budget.gpu_ms {
                return Err(format!(
                    "BUDGET: job {} starts although {name} has spent it",
                    job.id
                ));
            }
        }
    }
    state.teams.qos_of(&job.spec).map_or(Ok(()), |qos| {
        check_limits(job.spec.qos(), &qos.limits.total, &|other| {
            other.spec.qos() == job.spec.qos()
        })
    })
}
