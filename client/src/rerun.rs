//! Resubmits a finished job from the spec that the masters have stored.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use berth_types::inheritance::CheckpointInheritance;
use berth_types::{
    AllocationKind, DependencyKind, IndexRanges, JobDependency, JobFilter, JobId, JobSpec,
    JobState, JobView, MAX_PAGE_SIZE,
};

use crate::client::Client;
use crate::error::Error;
use crate::lookup::list_up_to_limit;

/// The error reasons with which masters reject a submission on behalf of another user.
const ON_BEHALF_REJECTIONS: [&str; 5] = [
    "UNIMPLEMENTED",
    "ROLE",
    "NAME",
    "UNKNOWN_PERSON",
    "CERTIFICATE_REVOKED",
];

const SUBMIT_HINT: &str = "`berth submit` runs its file once more";

/// The environment variable with `ID-SUBMIT_TIME_MS` of the first job or array in a chain of reruns.
pub const REQUEUE_OF: &str = "BERTH_REQUEUE_OF";

#[derive(Clone, Copy, Debug, Default)]
pub struct RerunOptions<'a> {
    /// Whether the new job is held until released.
    pub held: bool,
    /// Whether to start from scratch instead of resuming from checkpoints.
    pub fresh: bool,
    /// The `--set` assignments that the caller applies to the new spec.
    pub overrides: &'a [String],
}

impl RerunOptions<'_> {
    /// True if the new job does not simply continue the old one.
    pub fn differs(&self) -> bool {
        self.fresh || !self.overrides.is_empty()
    }

    /// True if an assignment is to this key, or to one below it.
    pub fn sets(&self, key: &str) -> bool {
        let mut rests = self
            .overrides
            .iter()
            .filter_map(|text| text.strip_prefix(key));
        rests.any(|rest| rest.starts_with(['=', '.']))
    }
}

fn check_requeueable(job: &JobView, options: RerunOptions<'_>) -> Result<(), Error> {
    if job.state == JobState::Completed && !options.differs() {
        let hint =
            "--fresh runs it again, --set with changes, and `berth submit` with its current files";
        return Err(Error::invalid(
            format!("job {} has completed", job.id),
            hint,
        ));
    }
    let message = if job.spec.is_orphan_stub() {
        format!(
            "the command of job {} was lost in a restore, or is not shown to you",
            job.id
        )
    } else if let Some(batch) = &job.spec.batch
        && batch.held_for == AllocationKind::Script
    {
        format!(
            "job {} is a batch job that has ended, and its script is no longer stored",
            job.id
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid(message, SUBMIT_HINT))
}

/// Returns the spec with which a finished job runs again. An element becomes a one-element array, and an array
/// keeps only its incomplete elements. `resubmitted` maps dependencies that were also resubmitted to their new ids.
pub async fn rerun_spec(
    client: &Client,
    job: &JobView,
    options: RerunOptions<'_>,
    resubmitted: &BTreeMap<JobId, JobId>,
) -> Result<JobSpec, Error> {
    check_requeueable(job, options)?;
    // Other indices or parameters make it another array, to which no earlier result belongs.
    let is_other_array = options.sets("array") || options.sets("parameters");
    let starts_over = job.state == JobState::Completed || is_other_array;
    let fresh = options.fresh || starts_over || options.sets("checkpoint.from");
    let mut spec = match job.element {
        Some(element) => client.job(element.array).await?.spec.as_submitted(),
        None => job.spec.as_submitted(),
    };
    if let Some(array) = &mut spec.array {
        // The rerun's tasks see the id and size of the original array.
        if is_other_array {
            array.part_of = None;
        } else if !starts_over || job.element.is_some() {
            array.part_of =
                Some(array.identity(job.element.map_or(job.id, |element| element.array)));
        }
        array.indices = match job.element {
            Some(element) => IndexRanges::from_sorted([element.index]),
            None if starts_over => array.indices.clone(),
            None => unfinished_indices(client, job, &array.indices).await?,
        };
    }

    let from_jobs = if fresh {
        Vec::new()
    } else {
        checkpoint_sources(client, job, &spec).await?
    };
    spec.checkpoint.inherits = (!from_jobs.is_empty()).then(|| {
        Arc::new(CheckpointInheritance {
            from_jobs,
            ..CheckpointInheritance::default()
        })
    });
    set_requeue_variable(&mut spec, job, fresh);
    renew_past_deadline(&mut spec, job);

    // The original's begin time and workflow do not carry over.
    spec.starts.held = options.held;
    spec.starts.begin_ms = 0;
    spec.starts.workflow = String::new();
    if spec.checkpoint.inherits.is_none()
        && let Some(source) = spec.checkpoint.source_job()
        && let Some(&rerun) = resubmitted.get(&source)
    {
        spec.checkpoint.set_source_job(rerun);
    }
    spec.starts.after = rerun_dependencies(client, job, &spec.starts.after, resubmitted).await?;
    // The process that supplied its input is gone.
    if let Some(origin) = spec.origin.as_mut().map(Arc::make_mut) {
        origin.input = None;
        origin.terminal = None;
    }
    Ok(spec)
}

/// A deadline that has passed would force the rerun onto on-demand nodes, so it gets as long as `ended` had.
fn renew_past_deadline(spec: &mut JobSpec, ended: &JobView) {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let now_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
    if (1..=now_ms).contains(&spec.finish_by_ms) {
        let allowed_ms = spec.finish_by_ms.saturating_sub(ended.submitted_ms);
        spec.finish_by_ms = now_ms.saturating_add(allowed_ms);
    }
}

/// Returns what a rerun of `ended` waits for in place of its `original` dependencies.
async fn rerun_dependencies(
    client: &Client,
    ended: &JobView,
    original: &[JobDependency],
    resubmitted: &BTreeMap<JobId, JobId>,
) -> Result<Vec<JobDependency>, Error> {
    let mut dependencies = Vec::new();
    for dependency in original {
        let job = match resubmitted.get(&dependency.job) {
            Some(&rerun) => rerun,
            // If the job has run, its dependencies were met. Keep only those that are being rerun too.
            None if ended.started_ms.is_some() => continue,
            None => dependency.job,
        };
        match dependency.when {
            // A rerun may hold only part of an array, so an element-wise dependency (`Each`) waits for whole runs.
            DependencyKind::Ok | DependencyKind::Each => {
                for run in replacement_runs(client, job).await? {
                    dependencies.push(JobDependency {
                        job: run,
                        when: DependencyKind::Ok,
                    });
                }
            }
            when => dependencies.push(JobDependency { job, when }),
        }
    }
    Ok(dependencies)
}

/// Sets [`REQUEUE_OF`], by which the Python hooks find checkpoints that a framework saved without registering them.
fn set_requeue_variable(spec: &mut JobSpec, ended: &JobView, fresh: bool) {
    if fresh {
        spec.env.remove(REQUEUE_OF);
    } else if spec.service.is_none() && spec.batch.is_none() && spec.pods.is_none() {
        let id = spec
            .array
            .as_ref()
            .map_or(ended.id, |array| array.identity(ended.id).id);
        spec.env
            .entry(REQUEUE_OF.to_owned())
            .or_insert_with(|| format!("{id}-{}", ended.submitted_ms));
    }
}

/// Submits under the original owner's name. Masters take the owner from the caller's certificate, so an admin calls on
/// the owner's behalf. Without a certificate, they keep the user in an admin's spec.
pub async fn submit_as_owner(
    client: &Client,
    ended: JobId,
    spec: &JobSpec,
) -> Result<JobId, Error> {
    let owner = &spec.user;
    let certificate = client.dialler().leaf();
    if certificate.is_none_or(|leaf| leaf.identity.name == *owner) {
        return client.submit_new(spec).await.map(|(id, _)| id);
    }
    // A version check: masters that lack this call would ignore on whose behalf the job is submitted.
    let result = match client.caller().await {
        Ok(_) => client.for_user(owner)?.submit_new(spec).await,
        Err(error) => Err(error),
    };
    match result {
        Err(Error::Api(mut error)) if ON_BEHALF_REJECTIONS.contains(&error.reason.as_str()) => {
            error.message = format!(
                "job {ended} cannot be resubmitted as its owner {owner}: {}",
                error.message
            );
            error.hint = format!(
                "let {owner} requeue it; an admin can if `berth cert list` has a valid certificate of {owner} and all masters are upgraded"
            );
            Err(Error::Api(error))
        }
        result => result.map(|(id, _)| id),
    }
}

/// Returns the jobs with the newest checkpoints: this one or a later run of it, or for an array the latest such run of
/// each element.
async fn checkpoint_sources(
    client: &Client,
    job: &JobView,
    spec: &JobSpec,
) -> Result<Vec<JobId>, Error> {
    let Some(array) = &spec.array else {
        let last = last_run(client, job).await?;
        if last.newest_checkpoint().is_none() {
            return Ok(Vec::new());
        }
        return Ok(vec![last.id]);
    };

    let array_id = job.element.map_or(job.id, |element| element.array);
    let first = client.job(array_id).await?;
    let mut newest = BTreeMap::new();
    let mut record = |run: &JobView| {
        if let Some(element) = run.element
            && array.indices.position(element.index).is_some()
            && run.newest_checkpoint().is_some()
        {
            newest.entry(element.index).or_insert(run.id);
        }
    };
    let mut runs = later_runs(client, &first).await?;
    runs.sort_by_key(|run| Reverse(run.id));
    for run in runs.iter().chain([&first]) {
        let states = vec![JobState::Failed, JobState::Cancelled, JobState::TimedOut];
        for element in elements_in_states(client, run.id, states).await? {
            record(&element);
        }
    }
    // Elements that were cancelled before they started have no record of what they had inherited.
    if let Some(inherits) = &first.spec.checkpoint.inherits {
        for source in &inherits.from_jobs {
            record(&client.job(*source).await?);
        }
    }
    Ok(newest.into_values().collect())
}

/// Returns the last job in the chain that resumed from this one. Resuming from an earlier one would overwrite its work.
async fn last_run(client: &Client, job: &JobView) -> Result<JobView, Error> {
    let mut last = job.clone();
    if job.newest_checkpoint().is_none() {
        return Ok(last);
    }
    let mut successors = later_jobs(client, job, |later| {
        later.spec.checkpoint.inherits.is_some()
    })
    .await?;
    successors.sort_by_key(|successor| successor.id);
    for successor in successors {
        if let Some(inherits) = &successor.spec.checkpoint.inherits
            && inherits.from_jobs == [last.id]
        {
            last = successor;
        }
    }
    let id = job.id;
    let successor = last.id;
    match last.state {
        JobState::Completed => Err(Error::invalid(
            format!("job {id} went on as job {successor}, which has completed"),
            "--fresh runs it once more",
        )),
        state if state.is_final() => Ok(last),
        _ => Err(Error::invalid(
            format!("job {id} goes on as job {successor} already"),
            "wait for its end, or cancel it",
        )),
    }
}

/// Returns the jobs to depend on in place of `id`: an array's running reruns if they cover all its incomplete elements,
/// and otherwise `id` itself.
async fn replacement_runs(client: &Client, id: JobId) -> Result<Vec<JobId>, Error> {
    let Ok(job) = client.job(id).await else {
        return Ok(vec![id]);
    };
    let array = match &job.spec.array {
        Some(array) if job.state.is_final() && job.state != JobState::Completed => array,
        _ => return Ok(vec![id]),
    };
    let mut covered = completed_indices(client, id).await?;
    let mut running = Vec::new();
    for run in later_runs(client, &job).await? {
        if run.state.is_final() {
            covered.extend(completed_indices(client, run.id).await?);
        } else {
            covered.extend(run.spec.array.iter().flat_map(|part| part.indices.iter()));
            running.push(run.id);
        }
    }
    let is_covered = array.indices.iter().all(|index| covered.contains(&index));
    Ok(if is_covered { running } else { vec![id] })
}

/// The elements that neither the array nor a later run of it has completed.
async fn unfinished_indices(
    client: &Client,
    array: &JobView,
    indices: &IndexRanges,
) -> Result<IndexRanges, Error> {
    let mut done = verified_completed(client, array).await?;
    let later = later_runs(client, array).await?;
    for run in &later {
        if !run.state.is_final() {
            let message = format!("array {} is rerunning elements of it already", run.id);
            return Err(Error::invalid(message, "wait for its end, or cancel it"));
        }
        done.extend(verified_completed(client, run).await?);
    }
    let remaining = IndexRanges::from_sorted(indices.iter().filter(|index| !done.contains(index)));
    if remaining.index_at(0).is_none()
        && let Some(newest) = later.first()
    {
        let message = format!(
            "all elements of array {} have completed, the last in array {}",
            array.id, newest.id
        );
        return Err(Error::invalid(message, SUBMIT_HINT));
    }
    Ok(remaining)
}

/// Returns the completed indices. Fails if the history lacks some, since those would run again.
async fn verified_completed(client: &Client, array: &JobView) -> Result<BTreeSet<u32>, Error> {
    let done = completed_indices(client, array.id).await?;
    let count = array
        .array
        .as_ref()
        .map_or(0, |view| view.completed as usize);
    if done.len() < count {
        let id = array.id;
        let missing = count - done.len();
        return Err(Error::invalid(
            format!("the history lacks {missing} of the completed elements of array {id}"),
            "`history.keep` may have deleted them; submit the job file with the indices that you need",
        ));
    }
    Ok(done)
}

async fn completed_indices(client: &Client, array: JobId) -> Result<BTreeSet<u32>, Error> {
    let jobs = elements_in_states(client, array, vec![JobState::Completed]).await?;
    let index = |job: &JobView| Some(job.element?.index);
    Ok(jobs.iter().filter_map(index).collect())
}

async fn elements_in_states(
    client: &Client,
    array: JobId,
    states: Vec<JobState>,
) -> Result<Vec<JobView>, Error> {
    let filter = JobFilter {
        array: Some(array),
        states,
        finished: true,
        limit: u32::MAX,
        ..JobFilter::default()
    };
    let (jobs, _) = list_up_to_limit(client, &filter).await?;
    Ok(jobs)
}

/// Returns the later reruns of the same original array, newest first.
pub(crate) async fn later_runs(client: &Client, array: &JobView) -> Result<Vec<JobView>, Error> {
    let original = |job: &JobView| Some(job.spec.array.as_ref()?.identity(job.id).id);
    later_jobs(client, array, |job| original(job) == original(array)).await
}

/// Returns the later jobs of the same name that satisfy `predicate`.
async fn later_jobs(
    client: &Client,
    first: &JobView,
    predicate: impl Fn(&JobView) -> bool,
) -> Result<Vec<JobView>, Error> {
    let mut filter = JobFilter {
        name_prefix: Some(first.spec.name.clone()),
        finished: true,
        limit: MAX_PAGE_SIZE,
        ..JobFilter::default()
    };
    let mut runs = Vec::new();
    loop {
        let (jobs, next) = client.list(&filter).await?;
        // Finished jobs are listed by their end, latest first, and a rerun ends after the job that it repeats.
        let reached_first = jobs
            .iter()
            .any(|job| job.id == first.id && job.state.is_final());
        let is_later_run = |job: &JobView| job.id > first.id && predicate(job);
        runs.extend(jobs.into_iter().filter(is_later_run));
        if reached_first || next.is_none() {
            return Ok(runs);
        }
        filter.page_token = next;
    }
}
