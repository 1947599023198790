//! When failing tasks are their node's fault.
//!
//! A node that breaks every task at once is the freest of all, so it would take the whole queue, job by job. Failures of
//! different jobs are therefore counted per node. A job that fails on another node as well is at fault itself and counts
//! nowhere; a job that ends well clears the node that it ran on. Where whole series of jobs are broken, they fail on one node after
//! the other, and none after the first stands out: what failed on a node counts against the others' guilt while it cools down, too.
//! One person's broken jobs say little of a node, however many there are: it takes those of several people, or the same program doing
//! well elsewhere.

use berth_types::{AttemptPhase, JobId, JobSpec, NodeId};
use serde::{Deserialize, Serialize};

use crate::{Job, State};

/// Different jobs that must have failed.
const ENOUGH: usize = 3;
/// Failures count for this long.
const WINDOW_MS: u64 = 1_800_000;
/// So many times as much must have failed on a node as on all others.
const MUCH_MORE: usize = 2;
/// From this cluster version on, a node that cools down keeps its failures.
pub(crate) const KEPT_SINCE: u32 = 4;
/// From this cluster version on, the jobs are named.
const NAMED_SINCE: u32 = 5;
/// From this cluster version on, one person's jobs are not enough.
pub(crate) const SEVERAL_SINCE: u32 = 6;
/// Most jobs that are named.
const MAX_NAMED: usize = 5;
/// Most characters of what a job runs.
const MAX_PROGRAM: usize = 64;
/// Most failures kept per node.
pub(crate) const MAX_FAILURES: usize = 16;

/// A job whose task failed on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The job.
    pub job: JobId,
    /// When, in state time.
    pub at_ms: u64,
    /// True if the node could not even start it.
    pub not_started: bool,
    /// Whose job it is.
    #[serde(default)]
    pub user: String,
    /// What it ran.
    #[serde(default)]
    pub program: String,
    /// It has ended well on another node since.
    #[serde(default)]
    pub sound: bool,
}

/// Jobs that failed on a node, oldest first, if that is its own fault.
pub(crate) fn blamed(state: &State, node: NodeId) -> Option<Vec<JobId>> {
    let now_ms = state.time_ms;
    let health = state.health.get(&node)?;
    let recent = |failure: &&Failure| failure.at_ms.saturating_add(WINDOW_MS) > now_ms;
    let keeps = state.cluster_version >= KEPT_SINCE;
    // Those from before it was last out of service have been paid for.
    let since_ms = health.of(None).filter(|_| keeps).map_or(0, |h| h.since_ms);
    let own = health.failures.iter().filter(recent);
    let here = own.clone().filter(|f| f.at_ms >= since_ms);
    let here: Vec<&Failure> = here.collect();
    let jobs: Vec<JobId> = here.iter().map(|failure| failure.job).collect();
    if !keeps && own.filter(|f| f.not_started).count() >= ENOUGH {
        return Some(jobs);
    }
    // The cheap tests come first, and each walk stops early: every failed task comes here.
    if jobs.len() < ENOUGH {
        return None;
    }
    let others = state.health.iter().filter(|(other, _)| **other != node);
    let mut elsewhere = others.flat_map(|(_, other)| &other.failures).filter(recent);
    let too_many = jobs.len().div_ceil(if keeps { MUCH_MORE } else { 1 });
    let is_blamed = elsewhere.nth(too_many - 1).is_none()
        && state
            .nodes
            .values()
            .any(|other| other.id != node && other.is_schedulable())
        && (state.cluster_version < SEVERAL_SINCE || is_proof(state, node, &here));
    is_blamed.then_some(jobs)
}

/// True if it is unlikely that the jobs themselves are to blame.
fn is_proof(state: &State, node: NodeId, failures: &[&Failure]) -> bool {
    let Some(first) = failures.first() else {
        return false;
    };
    if failures.iter().any(|f| f.sound || f.user != first.user) {
        return true;
    }
    // Elsewhere it has run since before the first failure here.
    let runs_well = |job: &Job| {
        let attempt = job.attempt.as_ref();
        let attempt = attempt.filter(|a| a.phase == AttemptPhase::Running);
        attempt.is_some_and(|attempt| {
            attempt.started_ms <= first.at_ms
                && attempt.tasks.iter().all(|task| task.placement.node != node)
                && job.spec.user == first.user
                && program_of(&job.spec) == first.program
        })
    };
    state.active_jobs().any(|job| runs_well(job))
}

/// What a job runs, as far as that tells it from others: its first two words.
pub(crate) fn program_of(spec: &JobSpec) -> String {
    let command = spec.groups.first().map_or(&[][..], |group| &group.command);
    let text = match command {
        [shell, flag, line] if shell.ends_with("sh") && flag == "-c" => line.clone(),
        command => command.get(..2).unwrap_or(command).join(" "),
    };
    let words: Vec<&str> = text.split_whitespace().take(2).collect();
    words.join(" ").chars().take(MAX_PROGRAM).collect()
}

/// Why a node is blamed: `tasks of jobs 1, 2 and 3 failed here in a row`.
pub(crate) fn why(state: &State, jobs: &[JobId]) -> String {
    let count = jobs.len();
    if state.cluster_version < NAMED_SINCE {
        return format!("tasks of {count} jobs failed here in a row");
    }
    // The newest say most, and the text is kept for long.
    let shown = jobs.iter().rev().take(MAX_NAMED).rev();
    let mut names: Vec<String> = shown.map(ToString::to_string).collect();
    let last = match count.saturating_sub(MAX_NAMED) {
        0 => names.pop().unwrap_or_default(),
        more => format!("{more} more"),
    };
    let names = names.join(", ");
    format!("tasks of jobs {names} and {last} failed here in a row")
}

/// Notes a failure. A job counts once, with its newest.
pub(crate) fn note(failures: &mut Vec<Failure>, failure: Failure) {
    let old = |known: &Failure| {
        known.job == failure.job || known.at_ms.saturating_add(WINDOW_MS) <= failure.at_ms
    };
    failures.retain(|known| !old(known));
    if failures.len() >= MAX_FAILURES {
        failures.remove(0);
    }
    failures.push(failure);
}
