//! A job that has not ended well, submitted once more as the masters have kept it.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::{Indices, JobFilter, JobId, JobSpec, JobState, JobView, When};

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
            None => unfinished(client, job.id, &array.indices).await?,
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
    // Whoever gave it input has gone.
    if let Some(origin) = spec.origin.as_mut().map(Arc::make_mut) {
        (origin.input, origin.terminal) = (None, None);
    }
    let (id, _) = client.submit_new(&spec).await?;
    Ok((id, spec.array.map(|array| array.indices)))
}

async fn unfinished(client: &Client, array: JobId, all: &Indices) -> Result<Indices, Error> {
    let filter = JobFilter {
        array: Some(array),
        states: vec![JobState::Completed],
        finished: true,
        limit: u32::MAX,
        ..JobFilter::default()
    };
    let (completed, _) = page(client, &filter).await?;
    let mut done: Vec<u32> = completed
        .iter()
        .filter_map(|job| Some(job.element?.index))
        .collect();
    done.sort_unstable();
    Ok(Indices::of_numbers(
        all.iter()
            .filter(|index| done.binary_search(index).is_err()),
    ))
}
