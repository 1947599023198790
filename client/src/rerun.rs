//! A job that has not ended well, submitted once more as the masters have kept it.

use berth_types::HeldFor;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::inheritance::Inheritance;
use berth_types::{
    Dependency, Indices, JobFilter, JobId, JobSpec, JobState, JobView, MAX_PAGE, When,
};

use crate::client::Client;
use crate::error::Error;
use crate::lookup::page;

/// How masters refuse a submission on behalf of another user.
const NOT_FOR_OWNER: [&str; 5] = [
    "UNIMPLEMENTED",
    "ROLE",
    "NAME",
    "UNKNOWN_PERSON",
    "CERTIFICATE_REVOKED",
];

/// `ID-SUBMIT_TIME_MS` of the job or array that a requeued job continues.
const REQUEUE_OF: &str = "BERTH_REQUEUE_OF";

/// How a job is submitted again.
#[derive(Clone, Copy, Debug, Default)]
pub struct Rerun {
    /// It waits until it is released.
    pub held: bool,
    /// It does not go on from its checkpoints.
    pub fresh: bool,
}

fn check_requeueable(job: &JobView) -> Result<(), Error> {
    let what = if job.state == JobState::Completed {
        format!("job {} has completed", job.id)
    } else if job.spec.is_lost() {
        format!(
            "the command of job {} was lost in a restore, or is not shown to you",
            job.id
        )
    } else if job
        .spec
        .batch
        .as_ref()
        .is_some_and(|batch| batch.held_for == HeldFor::Script)
    {
        format!(
            "job {} is a batch job that has ended, and its script is no longer stored",
            job.id
        )
    } else {
        return Ok(());
    };
    Err(Error::invalid(
        what,
        "`berth submit` runs its file once more",
    ))
}

/// Submits a finished job again, an element as an array of that one, and of an array the elements that did not complete. Returns
/// the new job, and its spec. `again` has the successors of jobs that it may come after.
pub async fn submit_again(
    client: &Client,
    job: &JobView,
    Rerun { held, fresh }: Rerun,
    again: &BTreeMap<JobId, JobId>,
) -> Result<(JobId, JobSpec), Error> {
    check_requeueable(job)?;
    let mut spec = match job.element {
        Some(element) => client.job(element.array).await?.spec.as_submitted(),
        None => job.spec.as_submitted(),
    };
    if let Some(array) = &mut spec.array {
        array.part_of = Some(array.whole(job.element.map_or(job.id, |element| element.array)));
        array.indices = match job.element {
            Some(element) => Indices::of_numbers([element.index]),
            None => unfinished(client, job, &array.indices).await?,
        };
    }
    let from_jobs = match fresh {
        true => Vec::new(),
        false => sources(client, job, &spec).await?,
    };
    spec.checkpoint.inherits = (!from_jobs.is_empty()).then(|| {
        Arc::new(Inheritance {
            from_jobs,
            ..Inheritance::default()
        })
    });
    set_first_run(&mut spec, job, fresh);
    let starts = &mut spec.starts;
    (starts.held, starts.begin_ms, starts.workflow) = (held, 0, String::new());
    // If it has run, what it came after was met. Unless that runs again, too, it is not waited for once more.
    starts
        .after
        .retain(|before| job.started_ms.is_none() || again.contains_key(&before.job));
    for before in &mut starts.after {
        before.job = again.get(&before.job).copied().unwrap_or(before.job);
        if before.when == When::Each {
            before.when = When::Ok;
        }
    }
    let mut after = Vec::new();
    for before in &starts.after {
        let jobs = match before.when {
            When::Ok => successors(client, before.job).await?,
            _ => vec![before.job],
        };
        after.extend(jobs.into_iter().map(|job| Dependency { job, ..*before }));
    }
    starts.after = after;
    // Whoever gave it input has gone.
    if let Some(origin) = spec.origin.as_mut().map(Arc::make_mut) {
        (origin.input, origin.terminal) = (None, None);
    }
    Ok((submit_as_owner(client, job.id, &spec).await?, spec))
}

/// Lets the Python hooks find the checkpoints that a framework has saved without registering them.
fn set_first_run(spec: &mut JobSpec, ended: &JobView, fresh: bool) {
    if fresh {
        spec.env.remove(REQUEUE_OF);
    } else if spec.service.is_none() && spec.batch.is_none() && spec.pods.is_none() {
        let id = spec
            .array
            .as_ref()
            .map_or(ended.id, |array| array.whole(ended.id).id);
        spec.env
            .entry(REQUEUE_OF.to_owned())
            .or_insert_with(|| format!("{id}-{}", ended.submitted_ms));
    }
}

/// Masters give a job to the name in the caller's certificate, so an admin calls on behalf of the owner. Without a certificate they
/// keep the user that an admin's job names.
async fn submit_as_owner(client: &Client, ended: JobId, spec: &JobSpec) -> Result<JobId, Error> {
    let owner = &spec.user;
    let certificate = client.dialler().leaf();
    if certificate.is_none_or(|leaf| leaf.identity.name == *owner) {
        return Ok(client.submit_new(spec).await?.0);
    }
    // Masters that lack this call would ignore for whom the job is submitted.
    let answer = match client.caller().await {
        Ok(_) => client.for_person(owner)?.submit_new(spec).await,
        Err(error) => Err(error),
    };
    match answer {
        Err(Error::Api(mut error)) if NOT_FOR_OWNER.contains(&error.reason.as_str()) => {
            error.message = format!(
                "job {ended} cannot be resubmitted as its owner {owner}: {}",
                error.message
            );
            error.hint = format!(
                "let {owner} requeue it; an admin can if `berth cert list` has a valid certificate of {owner} and all masters are upgraded"
            );
            Err(Error::Api(error))
        }
        answer => Ok(answer?.0),
    }
}

/// The jobs with the newest checkpoints: this one or a later run of it, or of an array the latest such run of each element.
async fn sources(client: &Client, job: &JobView, spec: &JobSpec) -> Result<Vec<JobId>, Error> {
    let Some(array) = &spec.array else {
        let last = last_run(client, job).await?;
        return Ok(Vec::from_iter(
            (!last.checkpoints.is_empty()).then_some(last.id),
        ));
    };
    let first = client
        .job(job.element.map_or(job.id, |element| element.array))
        .await?;
    let mut newest = BTreeMap::new();
    let mut note = |run: &JobView| {
        if let Some(element) = run
            .element
            .filter(|element| array.indices.position(element.index).is_some())
            && !run.checkpoints.is_empty()
        {
            newest.entry(element.index).or_insert(run.id);
        }
    };
    let mut runs = later_runs(client, &first).await?;
    runs.sort_by_key(|run| std::cmp::Reverse(run.id));
    for run in runs.iter().chain([&first]) {
        let states = vec![JobState::Failed, JobState::Cancelled, JobState::TimedOut];
        let filter = JobFilter {
            array: Some(run.id),
            states,
            finished: true,
            limit: u32::MAX,
            ..JobFilter::default()
        };
        page(client, &filter).await?.0.iter().for_each(&mut note);
    }
    // Elements that were cancelled before they started have no record of what they had inherited.
    for source in first
        .spec
        .checkpoint
        .inherits
        .iter()
        .flat_map(|inherits| &inherits.from_jobs)
    {
        note(&client.job(*source).await?);
    }
    Ok(newest.into_values().collect())
}

/// The last of the jobs that went on from this one. Going on from an earlier one would write over its work.
async fn last_run(client: &Client, job: &JobView) -> Result<JobView, Error> {
    let mut last = job.clone();
    if job.checkpoints.is_empty() {
        return Ok(last);
    }
    let mut heirs = later_jobs(client, job, |later| {
        later.spec.checkpoint.inherits.is_some()
    })
    .await?;
    heirs.sort_by_key(|heir| heir.id);
    for heir in heirs {
        if heir
            .spec
            .checkpoint
            .inherits
            .as_ref()
            .is_some_and(|inherits| inherits.from_jobs == [last.id])
        {
            last = heir;
        }
    }
    let (id, heir) = (job.id, last.id);
    match last.state {
        JobState::Completed => Err(Error::invalid(
            format!("job {id} went on as job {heir}, which has completed"),
            "--fresh runs it once more",
        )),
        state if state.is_final() => Ok(last),
        _ => Err(Error::invalid(
            format!("job {id} goes on as job {heir} already"),
            "wait for its end, or cancel it",
        )),
    }
}

/// What has to complete in place of this job: the runs that are under way, if it is an array and they have all that is left of it.
async fn successors(client: &Client, id: JobId) -> Result<Vec<JobId>, Error> {
    let job = client.job(id).await.ok();
    let job = job.filter(|job| job.state.is_final() && job.state != JobState::Completed);
    let Some((job, array)) = (job.as_ref()).and_then(|job| Some((job, job.spec.array.as_ref()?)))
    else {
        return Ok(vec![id]);
    };
    let (mut covered, mut open) = (completed(client, id).await?, Vec::new());
    for run in later_runs(client, job).await? {
        if run.state.is_final() {
            covered.extend(completed(client, run.id).await?);
        } else {
            covered.extend(run.spec.array.iter().flat_map(|part| part.indices.iter()));
            open.push(run.id);
        }
    }
    let is_whole = array.indices.iter().all(|index| covered.contains(&index));
    Ok(if is_whole { open } else { vec![id] })
}

/// The elements that neither the array nor a later run of it has completed.
async fn unfinished(client: &Client, array: &JobView, all: &Indices) -> Result<Indices, Error> {
    let mut done = all_completed(client, array).await?;
    let later = later_runs(client, array).await?;
    for run in &later {
        if !run.state.is_final() {
            let what = format!("array {} runs elements of it again already", run.id);
            return Err(Error::invalid(what, "wait for its end, or cancel it"));
        }
        done.extend(all_completed(client, run).await?);
    }
    let left = Indices::of_numbers(all.iter().filter(|index| !done.contains(index)));
    match later.first() {
        Some(last) if left.at(0).is_none() => {
            let (id, last) = (array.id, last.id);
            let what =
                format!("all elements of array {id} have completed, the last in array {last}");
            Err(Error::invalid(
                what,
                "`berth submit` runs its file once more",
            ))
        }
        _ => Ok(left),
    }
}

/// Fails if the history lacks some of them, which would run again.
async fn all_completed(client: &Client, array: &JobView) -> Result<BTreeSet<u32>, Error> {
    let done = completed(client, array.id).await?;
    let count = array
        .array
        .as_ref()
        .map_or(0, |view| view.completed as usize);
    if done.len() < count {
        let (id, missing) = (array.id, count - done.len());
        return Err(Error::invalid(
            format!("the history lacks {missing} of the completed elements of array {id}"),
            "`history.keep` may have deleted them; submit the job file with the indices that you need",
        ));
    }
    Ok(done)
}

async fn completed(client: &Client, array: JobId) -> Result<BTreeSet<u32>, Error> {
    let filter = JobFilter {
        array: Some(array),
        states: vec![JobState::Completed],
        finished: true,
        limit: u32::MAX,
        ..JobFilter::default()
    };
    let (jobs, _) = page(client, &filter).await?;
    let index = |job: &JobView| Some(job.element?.index);
    Ok(jobs.iter().filter_map(index).collect())
}

/// Arrays that were submitted after this one as parts of the same whole, the newest first.
pub(crate) async fn later_runs(client: &Client, array: &JobView) -> Result<Vec<JobView>, Error> {
    let whole = |job: &JobView| Some(job.spec.array.as_ref()?.whole(job.id).id);
    later_jobs(client, array, |job| whole(job) == whole(array)).await
}

/// Later jobs of the same name that pass a test.
async fn later_jobs(
    client: &Client,
    first: &JobView,
    passes: impl Fn(&JobView) -> bool,
) -> Result<Vec<JobView>, Error> {
    let mut filter = JobFilter {
        name_prefix: Some(first.spec.name.clone()),
        finished: true,
        limit: MAX_PAGE,
        ..JobFilter::default()
    };
    let mut runs = Vec::new();
    loop {
        let (jobs, next) = client.list(&filter).await?;
        let is_passed = jobs
            .iter()
            .any(|job| job.id == first.id && job.state.is_final());
        let is_later_run = |job: &JobView| job.id > first.id && passes(job);
        runs.extend(jobs.into_iter().filter(is_later_run));
        if is_passed || next.is_none() {
            return Ok(runs);
        }
        filter.page_token = next;
    }
}
