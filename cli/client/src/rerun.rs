//! A job that has not ended well, submitted once more as the masters have kept it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::api::MAX_PAGE;
use berth_types::{Dependency, Indices, JobFilter, JobId, JobSpec, JobState, JobView, When};

use crate::client::Client;
use crate::error::Error;
use crate::lookup::page;

/// Submits a finished job again, an element as an array of that one, and of an array the elements that did not complete. Returns
/// the new job, and the indices if it is an array. `again` has the successors of jobs that it may come after.
pub async fn submit_again(
    client: &Client,
    job: &JobView,
    held: bool,
    again: &BTreeMap<JobId, JobId>,
) -> Result<(JobId, Option<Indices>), Error> {
    if job.state == JobState::Completed {
        let what = format!("job {} has completed", job.id);
        return Err(Error::invalid(
            what,
            "`berth submit` runs its file once more",
        ));
    }
    let mut spec = match job.element {
        Some(element) => JobSpec::clone(&client.job(element.array).await?.spec),
        None => JobSpec::clone(&job.spec),
    };
    if let Some(array) = &mut spec.array {
        array.part_of = Some(array.whole(job.element.map_or(job.id, |element| element.array)));
        array.indices = match job.element {
            Some(element) => Indices::of_numbers([element.index]),
            None => unfinished(client, job, &array.indices).await?,
        };
    }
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
    let (id, _) = client.submit_new(&spec).await?;
    Ok((id, spec.array.map(|array| array.indices)))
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
    let mut done = completed(client, array.id).await?;
    let later = later_runs(client, array).await?;
    for run in &later {
        if !run.state.is_final() {
            let what = format!("array {} runs elements of it again already", run.id);
            return Err(Error::invalid(what, "wait for its end, or cancel it"));
        }
        done.extend(completed(client, run.id).await?);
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
    let mut filter = JobFilter {
        name_prefix: Some(array.spec.name.clone()),
        finished: true,
        limit: MAX_PAGE,
        ..JobFilter::default()
    };
    let mut runs = Vec::new();
    loop {
        let (jobs, next) = client.list(&filter).await?;
        let is_passed = jobs.iter().any(|job| job.id <= array.id);
        let is_later_run = |job: &JobView| job.id > array.id && whole(job) == whole(array);
        runs.extend(jobs.into_iter().filter(is_later_run));
        if is_passed || next.is_none() {
            return Ok(runs);
        }
        filter.page_token = next;
    }
}
