//! What every view says of a job: its state in a word, its size, its nodes, and how it ended.

use std::collections::BTreeSet;

use berth_types::{
    AttemptEnd, CheckpointPlaces, CheckpointRecord, JobId, JobState, JobView, NodeId, Outcome,
    TaskPhase, TaskRecord, When,
};

/// The state in one word; also what `--state` takes.
pub fn state_word(state: JobState) -> &'static str {
    match state {
        JobState::Pending => "pending",
        JobState::Starting => "starting",
        JobState::Running => "running",
        JobState::Stopping => "stopping",
        JobState::Fencing => "fencing",
        JobState::Completed => "completed",
        JobState::Failed => "failed",
        JobState::Cancelled => "cancelled",
        JobState::TimedOut => "timed_out",
    }
}

/// Slurm's short form of the state; `FN` (fencing) is Berth's own.
pub fn state_code(state: JobState) -> &'static str {
    match state {
        JobState::Pending => "PD",
        JobState::Starting => "CF",
        JobState::Running => "R",
        JobState::Stopping => "CG",
        JobState::Fencing => "FN",
        JobState::Completed => "CD",
        JobState::Failed => "F",
        JobState::Cancelled => "CA",
        JobState::TimedOut => "TO",
    }
}

/// The state that a word or Slurm's short form names.
pub fn state_from(text: &str) -> Option<JobState> {
    let all = [
        JobState::Pending,
        JobState::Starting,
        JobState::Running,
        JobState::Stopping,
        JobState::Fencing,
        JobState::Completed,
        JobState::Failed,
        JobState::Cancelled,
        JobState::TimedOut,
    ];
    let text = text.to_lowercase().replace('-', "_");
    all.into_iter()
        .find(|&s| state_word(s) == text || state_code(s).to_lowercase() == text)
}

/// The id as people name it: `7`, or `7_3` for an element of an array.
pub fn label(job: &JobView) -> String {
    match job.element {
        Some(element) => element.to_string(),
        None => job.id.to_string(),
    }
}

/// The workers of the current attempt, without the pods that a running job has lost: other jobs may have their GPUs.
fn current_workers(job: &JobView) -> impl Iterator<Item = &TaskRecord> {
    let runs_pods = job.spec.pods.is_some() && job.state == JobState::Running;
    let tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
    tasks.filter(move |task| !runs_pods || !matches!(task.phase, TaskPhase::Ended { .. }))
}

/// Nodes of the current attempt.
pub fn current_nodes(job: &JobView) -> BTreeSet<NodeId> {
    current_workers(job).map(|t| t.placement.node).collect()
}

/// A node's name, or one made of its id if the view has none.
pub fn node_name(job: &JobView, node: NodeId) -> String {
    let name = job.node_names.get(&node).cloned();
    name.unwrap_or_else(|| format!("node-{node}"))
}

/// How long the newest attempt has run, or did.
pub fn run_time_ms(job: &JobView, now_ms: u64) -> u64 {
    match (&job.attempt, job.past.last()) {
        (Some(attempt), _) => {
            let end = job.ended_ms.unwrap_or(now_ms);
            end.saturating_sub(attempt.started_ms)
        }
        (None, Some(past)) if job.state.is_final() => past.ended_ms.saturating_sub(past.started_ms),
        _ if job.array.is_some() || job.service.is_some() => {
            let end = job.ended_ms.unwrap_or(now_ms);
            job.started_ms.map_or(0, |start| end.saturating_sub(start))
        }
        _ => 0,
    }
}

/// GPUs held by the current attempt, or asked for at least.
pub fn milligpu(job: &JobView) -> u64 {
    match &job.attempt {
        Some(_) => current_workers(job)
            .map(|task| task.placement.milligpu())
            .sum(),
        None => {
            let groups = job.spec.groups.iter();
            let each = groups.map(|g| {
                u64::from(job.spec.gpus_of(g, g.min_workers))
                    * u64::from(g.resources.milligpu.min(berth_types::MILLI))
                    + u64::from(g.min_workers) * u64::from(g.resources.slice_milligpu)
            });
            let service = job.service.as_ref().filter(|_| !job.state.is_final());
            each.sum::<u64>() * service.map_or(1, |service| service.replicas.len() as u64)
        }
    }
}

/// Tasks of the current attempt, or the least that are asked for.
pub fn workers(job: &JobView) -> usize {
    match &job.attempt {
        Some(attempt) => attempt.size(),
        None => job.spec.min_workers() as usize,
    }
}

/// How a job ended, in a few words.
pub fn outcome_text(outcome: &Outcome) -> String {
    match outcome {
        Outcome::Completed => "completed".into(),
        Outcome::Failed { code: -1 } => "could not start".into(),
        Outcome::Failed { code: 0 } => "failed without an exit code".into(),
        Outcome::Failed { code } if (129..=192).contains(code) => {
            format!("exit code {code}, signal {}", code - 128)
        }
        Outcome::Failed { code } => format!("exit code {code}"),
        Outcome::Cancelled => "cancelled".into(),
        Outcome::TimedOut => "over its time limit".into(),
        Outcome::NodeLost => "node lost".into(),
        Outcome::Rejected => "could not start now".into(),
    }
}

/// True for a job that never ran because no other failed, or that came after one of `needless`. Its workflow has not failed by that.
pub fn was_needless(job: &JobView, needless: &BTreeSet<JobId>) -> bool {
    let mut after = job.spec.starts.after.iter();
    job.outcome == Some(Outcome::Cancelled)
        && job.started_ms.is_none()
        && after.any(|d| d.when == When::Failed || needless.contains(&d.job))
}

/// How an attempt ended, in a few words.
pub fn end_text(job: &JobView, end: &AttemptEnd) -> String {
    match end {
        AttemptEnd::Completed => "completed".into(),
        AttemptEnd::Failed { rank, code, reason } => {
            // A launcher's processes have ranks of their own.
            let noun = if job.spec.launcher.is_some() {
                "worker"
            } else {
                "rank"
            };
            let text = format!(
                "{noun} {rank}: {}",
                outcome_text(&Outcome::Failed { code: *code })
            );
            if reason.is_empty() {
                text
            } else {
                format!("{text} ({reason})")
            }
        }
        AttemptEnd::NodeLost { node } => format!("node {} lost", node_name(job, *node)),
        AttemptEnd::NotStarted { reason } => format!("not started ({reason})"),
        AttemptEnd::GpuFault { gpu, reason, .. } => format!("GPU {gpu} failed ({reason})"),
        AttemptEnd::Hung { reason } => format!("hung ({reason})"),
        AttemptEnd::Evicted { reason } => format!("evicted ({reason})"),
        AttemptEnd::Cancelled => "cancelled".into(),
        AttemptEnd::TimedOut => "over its time limit".into(),
    }
}

/// Where a checkpoint lies; nowhere if its job saves where every node reaches it.
pub fn places_of(job: &JobView, c: &CheckpointRecord) -> CheckpointPlaces {
    let is_meant = |p: &&CheckpointPlaces| (p.epoch, p.step) == (c.epoch, c.step);
    job.places
        .iter()
        .find(is_meant)
        .cloned()
        .unwrap_or_default()
}
