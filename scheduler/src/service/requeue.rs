//! `Jobs.Requeue`: builds the rerun of a finished job by [`berth_api::rerun`], and submits it like any other job.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_api::rerun::{self, JobReader, ListedJobs, ReadFuture, RerunOptions};
use berth_api::{Request, Response};
use berth_proto::convert::decode_key;
use berth_proto::v1;
use berth_tls::LeafCert;
use berth_types::cluster_version::RELEASE_0_5;
use berth_types::{ApiError, ErrorKind, JobFilter, JobId, JobView};
use prost::Message;
use sha2::{Digest, Sha256};

use super::impersonation::impersonate;
use super::{admission, job_files, response_error, submission};
use crate::shared::MasterContext;

/// The whole bytes at the end of a UUIDv7 that hold neither its time, nor its version, nor its variant.
const RANDOM_KEY_BYTES: usize = 7;

impl JobReader for MasterContext {
    type Error = ApiError;

    fn read_job(&self, job: JobId) -> ReadFuture<'_, JobView, ApiError> {
        Box::pin(async move {
            match self.call(Request::GetJob { job }).await? {
                Response::Job(view) => Ok(*view),
                other => Err(response_error(other)),
            }
        })
    }

    fn read_page(&self, filter: JobFilter) -> ReadFuture<'_, ListedJobs, ApiError> {
        Box::pin(async move {
            match self.call(Request::ListJobs(filter)).await? {
                Response::Jobs { jobs, next } => Ok(ListedJobs { jobs, next }),
                other => Err(response_error(other)),
            }
        })
    }
}

/// The caller must be the job's owner or an admin.
pub(super) async fn requeue(
    shared: &MasterContext,
    caller: Option<Arc<LeafCert>>,
    request: v1::RequeueJobRequest,
) -> Result<v1::SubmitResponse, ApiError> {
    let key = submission_key(&request)?;
    admission::require_version(shared, RELEASE_0_5).await?;
    let job = shared.read_job(JobId(request.job)).await?;
    let response = match submit_rerun(shared, caller, &job, request, key).await {
        Ok(response) => response,
        // A retry may be refused because of the very job that its first try created.
        Err(error) => match shared.current_state().await?.submissions.get(&key) {
            Some(earlier) => v1::SubmitResponse {
                job: earlier.job.0,
                duplicate: true,
                ..Default::default()
            },
            None => return Err(error),
        },
    };
    let owner = &job.spec.user;
    crate::audit::set_object(|| {
        Some(format!(
            "job {} of {owner}, as job {}",
            job.id, response.job
        ))
    });
    Ok(response)
}

/// Mixes the request into its key. A rerun's spec changes with time, so only the key can prove that a call is a retry.
fn submission_key(request: &v1::RequeueJobRequest) -> Result<u128, ApiError> {
    let mut key = decode_key(&request.key)?.to_le_bytes();
    let digest = Sha256::digest(request.encode_to_vec());
    key[..RANDOM_KEY_BYTES].copy_from_slice(&digest[..RANDOM_KEY_BYTES]);
    Ok(u128::from_le_bytes(key))
}

async fn submit_rerun(
    shared: &MasterContext,
    mut caller: Option<Arc<LeafCert>>,
    job: &JobView,
    request: v1::RequeueJobRequest,
    key: u128,
) -> Result<v1::SubmitResponse, ApiError> {
    // The rerun gets its owner's name and rights, not the admin's.
    let owner = &job.spec.user;
    if caller
        .as_ref()
        .is_some_and(|leaf| leaf.identity.name != *owner)
    {
        let path = berth_proto::rpc::JOBS_SUBMIT.path;
        let found = impersonate(shared, caller.as_deref(), owner, path).await;
        caller = Some(found.map_err(|error| match error.kind {
            ErrorKind::PermissionDenied => rerun::owner_refusal(error, job.id, owner),
            _ => error,
        })?);
    }
    let options = RerunOptions {
        held: request.hold,
        fresh: request.fresh,
        overrides: &request.overrides,
    };
    let mut requeued = BTreeMap::new();
    for (old, new) in &request.requeued {
        requeued.insert(JobId(*old), JobId(*new));
    }
    let mut spec = rerun::rerun_spec(shared, job, options, &requeued, berth_tls::now_ms()).await?;
    if !request.overrides.is_empty() {
        spec = job_files::amend(spec, request, key).await?;
    }
    let wire = v1::SubmitRequest::new(key, &spec);
    let prepared = Box::pin(submission::prepare_job(shared, caller.as_deref(), wire)).await?;
    Box::pin(prepared.submit(shared)).await
}
