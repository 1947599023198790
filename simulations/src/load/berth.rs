//! Berth's own history: the finished jobs in a file that `berth backup` made, which any operator has or can make.
//!
//! A job is replayed as it was submitted, at the size that it last ran at, and runs for as long as the work that counted
//! took: its last attempt, and before it those whose checkpoints it went on from. Its end is final. Jobs that never ran
//! have nothing to replay. The nodes of that cluster are in the file too ([`cluster`]).

pub mod fidelity;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use berth_policy::learned::placement::measured_speeds;
use berth_raft_store::read_backup;
use berth_state::codec;
use berth_state::teams::Allocated;
use berth_state::{FinishedJob, State};
use berth_types::{JobSpec, Outcome, PastAttempt, QueueChange, RestartSpec, StartRules};
use berth_world::workload_sim::{
    Cluster, End, GpuNeed, Guarantees, Overhead, Rigid, Setting, TraceJob, Truth, family,
};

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

/// A backup's state, and its finished jobs.
fn history(path: &Path) -> Result<(State, Vec<FinishedJob>), InputError> {
    let file: Arc<str> = path.display().to_string().into();
    let (_, state, history) = read_backup(path).map_err(|error| no_backup(&file, &error))?;
    let finished = history
        .iter()
        .map(|(_, _, bytes)| codec::decode_finished(bytes));
    let finished = finished
        .collect::<Result<_, _>>()
        .map_err(|error| no_backup(&file, &error))?;
    let state = codec::decode_state(&state).map_err(|error| no_backup(&file, &error))?;
    Ok((state, finished))
}

/// Gives a run of a backup's jobs that cluster's queues, teams and QOS, unless it has its own, and the speeds that were measured there. Returns a note
/// on jobs that are left out, because their queue's limits no longer allow them.
///
/// # Errors
/// If the file is damaged or no backup.
pub fn with_its_queues_and_speeds(
    path: &Path,
    setting: &mut Setting,
) -> Result<Option<String>, InputError> {
    let (state, finished) = history(path)?;
    with_speeds(&state, &finished, setting);
    setting.initial_version = state.initial_version;
    if !setting.cluster.queues.is_empty() || setting.cluster.site.is_some() {
        return Ok(None);
    }
    let mut terms = state.queues.values().flat_map(|queue| &queue.terms);
    if state.teams.is_active()
        || setting.guarantees != Guarantees::Off && terms.any(|terms| terms.need_0_5())
    {
        let mut site = berth_state::query::config(&state);
        // Finished jobs were within their budgets, and a replay's periods would begin on other days.
        site.teams.values_mut().for_each(|team| team.budget = None);
        Arc::make_mut(&mut setting.cluster).site = Some(site);
    }
    let queues = state
        .queues
        .iter()
        .map(|(name, queue)| (name.to_string(), queue.rules));
    Arc::make_mut(&mut setting.cluster).queues = queues.collect();
    for (name, terms) in state
        .queues
        .iter()
        .filter_map(|(name, queue)| Some((name, queue.terms.as_deref()?)))
    {
        // What admission has checked or filled in is in the jobs already.
        let change = QueueChange {
            share_gpus: Some(terms.share_gpus),
            user_limit_milligpu: Some(terms.user_limit_milligpu),
            user_limit_jobs: Some(terms.user_limit_jobs),
            fair_share: Some(state.has_fair_share(name)),
            min_run_ms: Some(terms.min_run_ms).filter(|_| setting.guarantees != Guarantees::Off),
            max_delay_ms: terms
                .max_delay_ms
                .filter(|_| setting.guarantees != Guarantees::Off),
            ..QueueChange::default()
        };
        setting.queue_settings.insert(name.to_string(), change);
    }
    let jobs = &mut Arc::make_mut(&mut setting.trace).jobs;
    let before = jobs.len();
    jobs.retain(|job| {
        let queue = state.queues.get(state.queue_name(&job.spec));
        let of_user = state
            .terms_of(&job.spec)
            .map(|(_, terms)| terms.user_limit_milligpu)
            .filter(|limit| *limit > 0);
        let mut limits = queue
            .map(|queue| queue.rules.limit_milligpu)
            .into_iter()
            .chain(of_user);
        limits.all(|limit| job.spec.min_milligpu() <= limit)
            && is_within_team_limits(&state, &job.spec)
    });
    let left_out = before - jobs.len();
    Ok((left_out > 0)
        .then(|| format!("jobs left out: {left_out}, larger than their queue's current limits")))
}

/// By the team's name, since its number may belong to another team by now.
fn is_within_team_limits(state: &State, spec: &JobSpec) -> bool {
    !state.teams.is_active() || {
        let (mut spec, ids) = (spec.clone(), &state.teams.tree.ids);
        let team = ids.get(spec.booked(|booking| &booking.account)).copied();
        Arc::make_mut(spec.clearance.get_or_insert_default()).team = team.unwrap_or_default();
        state
            .lone_excess(&spec, &Allocated::least(state, &spec))
            .is_none()
    }
}

/// Where the run has several of the backup's GPU models, a job's recorded duration holds for the model that it ran on.
fn with_speeds(state: &State, finished: &[FinishedJob], setting: &mut Setting) {
    let gpus = setting.cluster.all_nodes().flat_map(|node| &node.gpus);
    let models = std::collections::BTreeSet::from_iter(gpus.map(|gpu| &gpu.model));
    if models.len() < 2 || !setting.cluster.gpu_models.is_empty() {
        return;
    }
    let (measured, by_family) = (measured_speeds(state), &mut setting.speeds.by_family);
    let mut recorded_on = BTreeMap::new();
    for job in finished.iter().map(|finished| &finished.job) {
        let speeds = by_family
            .entry(family(&job.spec).to_owned())
            .or_insert_with(|| {
                let measured = measured(job);
                models
                    .iter()
                    .filter_map(|model| {
                        Some(((*model).clone(), *measured.get(&model.to_lowercase())?))
                    })
                    .collect()
            });
        let held = job
            .past
            .last()
            .into_iter()
            .flat_map(|attempt| &attempt.gpus);
        let held = held.filter_map(|(node, gpu)| {
            speeds.get(
                &state
                    .nodes
                    .get(node)?
                    .spec
                    .gpus
                    .get(usize::from(*gpu))?
                    .model,
            )
        });
        recorded_on.extend(
            held.copied()
                .reduce(f64::min)
                .map(|speed| (job.id.0.to_string(), speed)),
        );
    }
    for job in &mut Arc::make_mut(&mut setting.trace).jobs {
        if let Truth::Rigid(rigid) = &mut job.truth {
            rigid.run_ms = (rigid.run_ms as f64 * recorded_on.get(&job.key).unwrap_or(&1.0)) as u64;
            let speeds = by_family
                .get(family(&job.spec))
                .into_iter()
                .flat_map(BTreeMap::values);
            let longest_ms = rigid.run_ms as f64 / speeds.copied().fold(1.0, f64::min);
            let spec = Arc::make_mut(&mut job.spec);
            spec.time_limit_ms = lenient(spec.time_limit_ms, longest_ms as u64);
        }
    }
}

/// A time limit that guides backfill as it did, and cuts no replayed job short, which would count as an early completion.
fn lenient(limit_ms: u64, run_ms: u64) -> u64 {
    match limit_ms {
        0 => 0,
        _ => limit_ms.max(run_ms.saturating_add(run_ms / 4)),
    }
}

/// Lets a backup's jobs save and use their GPUs as they were seen to. Answers with its state.
///
/// # Errors
/// If the file is damaged or no backup.
pub fn as_it_was(path: &Path, setting: &mut Setting) -> Result<State, InputError> {
    let (state, finished) = history(path)?;
    let saves = std::mem::replace(&mut setting.overheads.usual, Overhead::NEVER_SAVES);
    for job in finished.iter().map(|finished| &finished.job) {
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
        spec: Arc::new(as_it_ran(&record.spec, last.nodes.len(), run_ms)),
        truth: Truth::Rigid(Rigid { run_ms, end }),
    })
}

/// The spec with the workers that it ran with, and without what matters to real processes only.
fn as_it_ran(spec: &JobSpec, workers: usize, run_ms: u64) -> JobSpec {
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
    spec.time_limit_ms = lenient(spec.time_limit_ms, run_ms);
    spec.restart = RestartSpec {
        max_restarts: 0,
        ..RestartSpec::default()
    };
    spec
}
