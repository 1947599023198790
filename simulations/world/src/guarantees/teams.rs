//! No start passes a total limit of a team or a QOS, and none has GPUs on a spent budget.
//!
//! It counts from the jobs and from the usage report, not from the sums that the planner reads.

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::{Plan, View, held};
use berth_state::{Job, State, query};
use berth_types::{Amounts, JobId, Resource, TaskPlacement, Team, TeamId};

use super::Checked;

/// A job's team and those above it.
pub(super) fn lineage<'a>(
    state: &'a State,
    job: &Job,
) -> impl Iterator<Item = (&'a String, &'a Team)> {
    let name =
        (job.spec.team() != TeamId::ROOT).then(|| job.spec.booked(|booking| &booking.account));
    state.teams.config.lineage(name.unwrap_or_default())
}

fn amount(state: &State, job: &Job, tasks: &[TaskPlacement], resource: Resource<'_>) -> u64 {
    let of_task = |task: &TaskPlacement| {
        let each = &job.spec.groups[usize::from(task.group)].resources;
        match resource {
            Resource::Gpus => task.milligpu(),
            Resource::Model(model) => {
                let gpus = &state.nodes[&task.node].spec.gpus;
                let shares = (task.gpus.iter()).filter(|share| {
                    gpus.get(usize::from(share.gpu))
                        .is_some_and(|gpu| gpu.model == model)
                });
                shares.map(|share| u64::from(share.milligpu)).sum()
            }
            Resource::Cpus => each.millicpu.into(),
            Resource::Memory => each.mem_bytes,
            Resource::Nodes | Resource::Jobs => 1,
            Resource::Submitted => 0,
        }
    };
    let most = if resource == Resource::Jobs {
        1
    } else {
        u64::MAX
    };
    tasks.iter().map(of_task).sum::<u64>().min(most)
}

/// The nodes that count once a job has these tasks, or 0 if it adds none: after a limit was lowered, jobs may still share nodes.
fn nodes_with<'t>(
    job: &Job,
    tasks: &[TaskPlacement],
    others: impl Iterator<Item = &'t TaskPlacement>,
) -> u64 {
    let (mut nodes, before) = (BTreeSet::from_iter(others.map(|task| task.node)), held(job));
    let adds = tasks
        .iter()
        .any(|task| !nodes.contains(&task.node) && before.iter().all(|old| old.node != task.node));
    nodes.extend(tasks.iter().map(|task| task.node));
    if adds { nodes.len() as u64 } else { 0 }
}

pub(super) fn check(view: &View, plan: &Plan) -> Checked {
    let state = &view.state;
    if !state.teams.is_active() {
        return Ok(());
    }
    let mut placed = BTreeMap::from_iter(state.active_jobs().map(|job| (job.id, held(job))));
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

fn check_start(view: &View, job: &Job, placed: &BTreeMap<JobId, Vec<TaskPlacement>>) -> Checked {
    let state = &view.state;
    // A reservation was checked when it was made, and a running job may always move.
    let grows = |resource: Resource<'_>| {
        !state.reservations.contains_key(&job.id)
            && amount(state, job, &placed[&job.id], resource)
                > amount(state, job, &held(job), resource)
    };
    let within = |name: &str, limits: &Amounts, counts: &dyn Fn(&Job) -> bool| {
        for (resource, limit) in Resource::each(limits).filter(|(resource, _)| grows(*resource)) {
            let jobs = placed
                .iter()
                .map(|(id, tasks)| (&state.jobs[id], tasks))
                .filter(|(other, _)| counts(other));
            let sum: u64 = if resource == Resource::Nodes {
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
                    resource.text(sum)
                ));
            }
        }
        Ok(())
    };
    for (name, team) in lineage(state, job) {
        within(name, &team.limits.total, &|other| {
            lineage(state, other).any(|(own, _)| own == name)
        })?;
        if let Some(budget) = team.budget.filter(|_| grows(Resource::Gpus)) {
            let usage = query::team_usage(
                state,
                budget.period.around(view.now_ms).start,
                u64::MAX,
                view.now_ms,
            );
            let rows = usage.rows.iter().filter(|row| {
                state
                    .teams
                    .config
                    .lineage(&row.team)
                    .any(|(own, _)| own == name)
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
        within(job.spec.qos(), &qos.limits.total, &|other| {
            other.spec.qos() == job.spec.qos()
        })
    })
}
