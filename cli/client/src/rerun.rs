//! A job that has not ended well, submitted once more as the masters have kept it.

use std::sync::Arc;

use berth_types::{Indices, JobFilter, JobId, JobSpec, JobState, JobView, StartRules};

use crate::client::Client;
use crate::error::Error;
use crate::lookup::page;

/// Submits a finished job again, an element as an array of that one, and of an array the elements that did not complete. Returns
/// the new job, and the indices if it is an array.
pub async fn submit_again(
    client: &Client,
    job: &JobView,
    held: bool,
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
        array.indices = match job.element {
            Some(element) => Indices::of_numbers([element.index]),
            None => unfinished(client, job.id, &array.indices).await?,
        };
    }
    // What it came after is over, and whoever gave it input has gone.
    spec.starts = StartRules {
        held,
        one_at_a_time: spec.starts.one_at_a_time,
        ..StartRules::default()
    };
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
