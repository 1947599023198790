//! Berth's own history: the finished jobs in a file that `berth backup` made, which any operator has or can make.
//!
//! A job is replayed as it was submitted, at the size that it last ran at, and runs for as long as the work that counted
//! took: its last attempt, and before it those whose checkpoints it went on from. Its end is final. Jobs that never ran
//! have nothing to replay. The nodes of that cluster are in the file too ([`cluster`]).

use std::path::Path;
use std::sync::Arc;

use berth_raft_store::read_backup;
use berth_state::codec;
use berth_state::{FinishedJob, State};
use berth_types::{JobSpec, Outcome, PastAttempt, RestartSpec, StartRules};
use berth_world::twin::{Cluster, End, GpuNeed, Overhead, Rigid, Setting, TraceJob, Truth, family};

use super::{Builder, Limits, Loaded, Origin};
use crate::input::{InputError, Place};

/// Reads the finished jobs of a backup.
///
/// # Errors
/// If the file is damaged or no backup; as any loader otherwise. Lines are rows of the history, from 1.
pub fn load(path: &Path, limits: &Limits) -> Result<Loaded, InputError> {
    let file: Arc<str> = path.display().to_string().into();
    let (_, _, history) = read_backup(path).map_err(|error| no_backup(&file, &error))?;
    let mut builder = Builder::new(limits);
    for (number, (_, _, bytes)) in (1u64..).zip(&history) {
        let place = Place::line(&file, number);
        let finished = codec::decode_finished(bytes).map_err(|error| {
            let hint = "read it with the version of berth-sim that belongs to those masters";
            place.clone().error(error.to_string(), hint)
        })?;
        match job(&finished) {
            // Its elements or replicas are rows of their own.
            _ if finished.job.spec.array.is_some() || finished.job.service.is_some() => {}
            Ok(job) => builder.push(place, job)?,
            Err(reason) => builder.skip(reason),
        }
    }
    Ok(builder.finish(&file, Origin::FirstSubmission, Some(0)))
}

/// The nodes of a backup that were in service, as a cluster.
///
/// # Errors
/// If the file is damaged or no backup, or no node was in service.
pub fn cluster(path: &Path) -> Result<Cluster, InputError> {
    let file: Arc<str> = path.display().to_string().into();
    let (info, state, _) = read_backup(path).map_err(|error| no_backup(&file, &error))?;
    let state = codec::decode_state(&state).map_err(|error| no_backup(&file, &error))?;
    let nodes = state.nodes.values().filter(|node| !node.lost);
    let nodes: Vec<_> = nodes.map(|node| node.offer().as_ref().clone()).collect();
    if nodes.is_empty() {
        let hint = "name a cluster with --cluster";
        return Err(Place::file(&file).error("no node was in service", hint));
    }
    Ok(Cluster {
        name: info.cluster,
        nodes,
        ..Cluster::default()
    })
}

/// Makes a run of a backup's jobs more like that cluster: with its queues, and with jobs that save and use their GPUs as they were
/// seen to. Answers with its state.
///
/// # Errors
/// If the file is damaged or no backup.
pub fn as_it_was(path: &Path, setting: &mut Setting) -> Result<State, InputError> {
    let file: Arc<str> = path.display().to_string().into();
    let (_, state, history) = read_backup(path).map_err(|error| no_backup(&file, &error))?;
    let state = codec::decode_state(&state).map_err(|error| no_backup(&file, &error))?;
    let queues = state
        .queues
        .iter()
        .map(|(name, queue)| (name.to_string(), queue.rules));
    Arc::make_mut(&mut setting.cluster).queues = queues.collect();
    for (name, terms) in state.queues.keys().filter_map(|name| state.terms_in(name)) {
        setting
            .share_gpus
            .entry(name.to_string())
            .or_insert(terms.share_gpus);
    }
    let saves = std::mem::replace(&mut setting.overheads.usual, Overhead::NEVER_SAVES);
    for (_, _, bytes) in &history {
        let job = codec::decode_finished(bytes)
            .map_err(|error| no_backup(&file, &error))?
            .job;
        if !job.checkpoints.is_empty() {
            setting
                .overheads
                .by_family
                .insert(family(&job.spec).to_owned(), saves);
        }
        let used = job
            .past
            .iter()
            .rev()
            .filter_map(|past| past.usage.as_deref());
        let mut needs = used
            .filter(|used| used.gpu_mem_total_bytes > 0)
            .filter_map(|used| {
                let memory = used.gpu_mem_peak_bytes as f64 / used.gpu_mem_total_bytes as f64;
                Some(GpuNeed {
                    utilisation: used.utilisation()?,
                    memory,
                })
            });
        setting.gpu_needs.0.extend(
            needs
                .next()
                .map(|need| (family(&job.spec).to_owned(), need)),
        );
    }
    Ok(state)
}

/// The state in a backup.
///
/// # Errors
/// If the file is damaged or no backup.
pub fn state(path: &Path) -> Result<State, InputError> {
    let file: Arc<str> = path.display().to_string().into();
    let (_, state, _) = read_backup(path).map_err(|error| no_backup(&file, &error))?;
    codec::decode_state(&state).map_err(|error| no_backup(&file, &error))
}

fn no_backup(file: &Arc<str>, error: &dyn std::error::Error) -> InputError {
    let hint = "a file that `berth backup` made";
    Place::file(file).error(error.to_string(), hint)
}

/// The last of these attempts, and those whose work it went on with.
pub fn that_count(past: &[PastAttempt]) -> impl Iterator<Item = &PastAttempt> {
    let anew = past
        .iter()
        .rposition(|attempt| attempt.resumed_step.is_none());
    past[anew.unwrap_or(0)..].iter()
}

/// The job of a record, or why there is nothing to replay.
fn job(finished: &FinishedJob) -> Result<TraceJob, &'static str> {
    let record = &finished.job;
    let Some(last) = record.past.last() else {
        return Err("it never ran");
    };
    let ran_ms = |attempt: &PastAttempt| attempt.ended_ms.saturating_sub(attempt.started_ms);
    let run_ms = that_count(&record.past).map(ran_ms).sum();
    let starts = &record.spec.starts;
    let has_waited =
        !starts.after.is_empty() || starts.held || starts.one_at_a_time || starts.begin_ms > 0;
    let end = match finished.outcome {
        Outcome::Completed => End::Completed,
        Outcome::Cancelled => End::Cancelled,
        Outcome::Rejected => return Err("it was rejected"),
        Outcome::Failed { .. } | Outcome::TimedOut | Outcome::NodeLost => End::Failed,
    };
    Ok(TraceJob {
        key: record.id.0.to_string(),
        // What it has waited for is not replayed, and was no wait for room.
        submit_ms: record
            .first_started_ms
            .filter(|_| has_waited)
            .unwrap_or(record.submitted_ms),
        spec: Arc::new(as_it_ran(&record.spec, last.nodes.len())),
        truth: Truth::Rigid(Rigid { run_ms, end }),
    })
}

/// The spec with the workers that it ran with, and without what matters to real processes only.
fn as_it_ran(spec: &JobSpec, workers: usize) -> JobSpec {
    let mut spec = spec.clone();
    if let ([group], Ok(workers @ 1..)) = (spec.groups.as_mut_slice(), u32::try_from(workers)) {
        group.min_workers = workers;
        group.max_workers = workers;
    }
    spec.env.clear();
    spec.service = None;
    spec.pods = None;
    spec.groups
        .iter_mut()
        .for_each(|group| group.needs.pod_selector = 0);
    spec.starts = StartRules::default();
    spec.tasks.signal = None;
    spec.time_limit_ms = 0;
    spec.restart = RestartSpec {
        max_restarts: 0,
        ..RestartSpec::default()
    };
    spec
}
