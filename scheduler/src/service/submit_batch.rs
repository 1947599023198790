//! `SubmitBatch`: many independent submissions in one call.
//!
//! Each job takes the steps of a single submission and becomes a command of its own, but the jobs reach the event loop
//! in slices. So that batches cannot starve other callers, each runs one hook at a time, and few slices are in flight.

use std::time::{Duration, Instant};

use berth_api::{Request, Response};
use berth_proto::v1;
use berth_tls::LeafCert;
use berth_types::{ApiError, ErrorKind};
use tokio::sync::oneshot;

use super::prepared_job::PreparedJob;
use super::{pods, submission};
use crate::audit;
use crate::inbox::{CallReply, ClientCall, InboxMessage, stopping_error};
use crate::shared::{CALL_SLACK, MasterContext, timed_out};

const SLICE_JOBS: usize = 128;
/// Of all batches on one master. Enough to fill Raft's pipeline, and far below the replica's limit on waiting calls.
pub(crate) const MAX_SLICES_IN_FLIGHT: usize = 8;
/// No job is begun after this time. Otherwise a batch with slow hooks would outlast the client's timeout on every try.
const TIME_LIMIT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub(super) enum BatchSource<'a> {
    User(Option<&'a LeafCert>),
    Bridge,
}

pub(super) async fn submit(
    shared: &MasterContext,
    source: BatchSource<'_>,
    batch: v1::SubmitBatchRequest,
) -> v1::SubmitBatchResponse {
    let began = Instant::now();
    let count = batch.jobs.len();
    let mut results = Vec::with_capacity(count);
    let mut slice = Vec::with_capacity(count.min(SLICE_JOBS));
    for request in batch.jobs {
        if slice.len() == SLICE_JOBS {
            submit_slice(shared, &slice, &mut results).await;
            slice.clear();
            // A slice of invalid jobs has awaited nothing.
            tokio::task::yield_now().await;
        }
        let prepared = match source {
            _ if began.elapsed() > TIME_LIMIT => Err(out_of_time()),
            BatchSource::User(caller) => submission::prepare_job(shared, caller, request).await,
            BatchSource::Bridge => pods::prepare_job(shared, request).await,
        };
        slice.push(prepared);
        audit::begin_item();
    }
    submit_slice(shared, &slice, &mut results).await;
    v1::SubmitBatchResponse { results }
}

fn out_of_time() -> ApiError {
    let message = "the jobs before this one took all of the batch's time";
    let hint = "send it again with the same key";
    ApiError::new(ErrorKind::Unavailable, "BATCH_TIMEOUT", message, hint)
}

/// Appends one result for each job.
async fn submit_slice(
    shared: &MasterContext,
    slice: &[Result<PreparedJob, ApiError>],
    results: &mut Vec<v1::SubmitResult>,
) {
    let mut requests = Vec::with_capacity(slice.len());
    for job in slice.iter().flatten() {
        if let Ok(request) = &job.admitted {
            requests.push(request.clone());
        }
    }
    let calling =
        tokio::time::timeout(shared.call_timeout + CALL_SLACK, call_all(shared, requests));
    let mut responses = calling.await.unwrap_or_else(|_| Err(timed_out()));

    for prepared in slice {
        let result = match prepared {
            Ok(job) => {
                let outcome = match (&job.admitted, &mut responses) {
                    (Err(error), _) => Err(error.clone()),
                    (Ok(_), Err(error)) => Err(error.clone()),
                    (Ok(_), Ok(responses)) => Ok(responses.pop().expect("one for each request")),
                };
                job.finish(shared, outcome).await
            }
            Err(error) => Err(error.clone()),
        };
        audit::end_item(results.len(), result.as_ref().err());
        results.push(v1::SubmitResult::new(result));
    }
}

/// Sends submissions to the replica in one message. Returns the responses last first: waiting in that order wakes this
/// task only once.
async fn call_all(
    shared: &MasterContext,
    requests: Vec<Request>,
) -> Result<Vec<Response>, ApiError> {
    let Some(first) = requests.first() else {
        return Ok(Vec::new());
    };
    // The semaphore is never closed.
    let _permit = shared.batch_slices.acquire().await;
    shared.refuse_in_outage(first)?;

    let mut calls = Vec::with_capacity(requests.len());
    let mut receivers = Vec::with_capacity(requests.len());
    for request in requests {
        let (reply, receiver) = oneshot::channel();
        calls.push(ClientCall { request, reply });
        receivers.push(receiver);
    }
    shared.inbox.send_or_refuse(InboxMessage::Calls(calls))?;

    let mut responses = Vec::with_capacity(receivers.len());
    while let Some(receiver) = receivers.pop() {
        let Ok(CallReply::Ready(response)) = receiver.await else {
            return Err(stopping_error());
        };
        responses.push(response);
    }
    Ok(responses)
}
