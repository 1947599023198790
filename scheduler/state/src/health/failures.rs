//! Decides when task failures are the fault of their node.
//!
//! A node that fails every task at once is always free, so it would consume the whole queue job by job. Failures of
//! different jobs are therefore counted per node, with these exceptions:
//!
//! - A job that also fails on another node is at fault itself, and counts nowhere.
//! - A job that succeeds clears the node that it ran on.
//! - A series of broken jobs fails on one node after another. Failures on a node keep exonerating the others during its
//!   cooldown, so no node after the first stands out.
//! - One user's failures never suffice, unless the same program runs well elsewhere.

use berth_types::cluster_version::HANGS_SINCE;
use berth_types::{AttemptPhase, JobId, JobSpec, NodeId};
use serde::{Deserialize, Serialize};

use crate::{Job, State};

/// The number of different jobs that must fail before a node is blamed.
const MIN_FAILED_JOBS: usize = 3;
/// Failures count for this long.
const WINDOW_MS: u64 = 1_800_000;
/// A node is blamed only if its failures exceed those of all other nodes by this factor.
const OUTLIER_FACTOR: usize = 2;
/// From this cluster version on, a node that cools down keeps its failures.
pub(crate) const FAILURES_KEPT_SINCE: u32 = 4;
/// From this cluster version on, the reason lists the failed jobs.
const JOBS_NAMED_SINCE: u32 = 5;
/// From this cluster version on, one user's jobs are not enough.
pub(crate) const SEVERAL_USERS_SINCE: u32 = 6;
const MAX_NAMED_JOBS: usize = 5;
const MAX_PROGRAM_CHARS: usize = 64;
/// The maximum number of failures kept per node.
pub(crate) const MAX_FAILURES: usize = 16;

/// A job whose task failed on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Failure")]
pub struct TaskFailure {
    pub job: JobId,
    /// The time of the failure, in state time.
    pub at_ms: u64,
    /// True if the node could not even start the task.
    pub not_started: bool,
    #[serde(default)]
    pub user: String,
    /// The program, as `program_of` identifies it.
    #[serde(default)]
    pub program: String,
    /// True if the job has since succeeded on another node, or has started there after failing to start here.
    #[serde(default, rename = "sound")]
    pub succeeded_elsewhere: bool,
}

/// Returns the jobs that failed on a node, oldest first, if the node is to blame.
pub(crate) fn failures_blamed_on(state: &State, node: NodeId) -> Option<Vec<JobId>> {
    let now_ms = state.time_ms;
    let health = state.health.get(&node)?;
    let is_recent = |failure: &&TaskFailure| failure.at_ms.saturating_add(WINDOW_MS) > now_ms;
    let keeps_failures = state.cluster_version >= FAILURES_KEPT_SINCE;
    // Failures from before the node was last out of service no longer count.
    let is_counted =
        |failure: &&TaskFailure| !keeps_failures || failure.at_ms >= health.machine.since_ms;
    let on_node = health.failures.iter().filter(is_recent);
    let counted: Vec<&TaskFailure> = on_node.clone().filter(is_counted).collect();
    let jobs: Vec<JobId> = counted.iter().map(|failure| failure.job).collect();
    // Older cluster versions blame a node for failed starts without comparing it with the others.
    if !keeps_failures && on_node.filter(|f| f.not_started).count() >= MIN_FAILED_JOBS {
        return Some(jobs);
    }

    // This runs for every failed task, so the cheap tests come first and each scan stops early.
    if jobs.len() < MIN_FAILED_JOBS {
        return None;
    }
    let others = state.health.iter().filter(|(other, _)| **other != node);
    let elsewhere = others
        .flat_map(|(_, other)| &other.failures)
        .filter(is_recent);
    let factor = if keeps_failures { OUTLIER_FACTOR } else { 1 };
    let limit_elsewhere = jobs.len().div_ceil(factor);
    let is_outlier = elsewhere.take(limit_elsewhere).count() < limit_elsewhere;
    // The last schedulable node is never blamed, since jobs would have nowhere else to run.
    let mut other_nodes = state.nodes.values().filter(|other| other.id != node);
    if !is_outlier || !other_nodes.any(|other| other.is_schedulable()) {
        return None;
    }
    let is_blamed =
        state.cluster_version < SEVERAL_USERS_SINCE || implicates_node(state, node, &counted);
    is_blamed.then_some(jobs)
}

/// True if it is unlikely that the jobs themselves are to blame.
fn implicates_node(state: &State, node: NodeId, failures: &[&TaskFailure]) -> bool {
    let Some(first) = failures.first() else {
        return false;
    };
    let has_several_users = failures.iter().any(|failure| failure.user != first.user);
    if has_several_users || failures.iter().any(|failure| failure.succeeded_elsewhere) {
        return true;
    }
    // Look for the same program running elsewhere since before enough failures here. It may have started after the
    // oldest one.
    let first = match failures.len().checked_sub(MIN_FAILED_JOBS) {
        Some(index) if state.cluster_version >= HANGS_SINCE => &failures[index],
        _ => first,
    };
    let runs_well = |job: &Job| {
        job.attempt.as_ref().is_some_and(|attempt| {
            attempt.phase == AttemptPhase::Running
                && attempt.started_ms <= first.at_ms
                && attempt.tasks.iter().all(|task| task.placement.node != node)
                && job.spec.user == first.user
                && program_of(&job.spec) == first.program
        })
    };
    state.active_jobs().any(|job| runs_well(job))
}

/// Identifies a job's program by the first two words of its command.
pub(crate) fn program_of(spec: &JobSpec) -> String {
    let command = spec.groups.first().map_or(&[][..], |group| &group.command);
    let text = match command {
        [shell, flag, line] if shell.ends_with("sh") && flag == "-c" => line.clone(),
        command => command.get(..2).unwrap_or(command).join(" "),
    };
    let words: Vec<&str> = text.split_whitespace().take(2).collect();
    words.join(" ").chars().take(MAX_PROGRAM_CHARS).collect()
}

/// Returns a reason such as `tasks of jobs 1, 2 and 3 failed here in a row`.
pub(crate) fn blame_reason(state: &State, jobs: &[JobId]) -> String {
    let count = jobs.len();
    if state.cluster_version < JOBS_NAMED_SINCE {
        return format!("tasks of {count} jobs failed here in a row");
    }
    // The text is stored for long, so it lists only the newest jobs, which matter most.
    let omitted = count.saturating_sub(MAX_NAMED_JOBS);
    let mut names: Vec<String> = jobs[omitted..].iter().map(ToString::to_string).collect();
    let last = match omitted {
        0 => names.pop().unwrap_or_default(),
        more => format!("{more} more"),
    };
    let names = names.join(", ");
    format!("tasks of jobs {names} and {last} failed here in a row")
}

/// Records a failure. Only the newest failure of each job is kept.
pub(crate) fn record_failure(failures: &mut Vec<TaskFailure>, failure: TaskFailure) {
    let is_stale = |earlier: &TaskFailure| {
        earlier.job == failure.job || earlier.at_ms.saturating_add(WINDOW_MS) <= failure.at_ms
    };
    failures.retain(|earlier| !is_stale(earlier));
    if failures.len() >= MAX_FAILURES {
        failures.remove(0);
    }
    failures.push(failure);
}
