//! The `berth.v1.Pods` service, which Kubernetes bridges call.

use berth_proto::{DecodeError, to_status, v1};
use berth_types::ApiError;
use tonic::{Request, Response, Status};

use super::prepared_job::PreparedJob;
use super::submit_batch::{self, BatchSource};
use crate::shared::MasterContext;

pub(super) struct PodsService(pub(super) MasterContext);

pub(super) async fn prepare_job(
    shared: &MasterContext,
    request: v1::SubmitRequest,
) -> Result<PreparedJob, ApiError> {
    // A bridge may submit only pods, never commands for agents to run.
    if request.spec.as_ref().is_none_or(|spec| spec.pods.is_none()) {
        let error = DecodeError::new("spec.pods", "missing", "other jobs go to Jobs.Submit");
        return Err(error.into());
    }
    // The pods belong to Kubernetes users, so they get no privileges even if the bridge calls as an admin.
    let is_admin = false;
    Ok(PreparedJob::admit(shared, request.try_into()?, is_admin).await)
}

impl v1::pods_server::Pods for PodsService {
    async fn submit(
        &self,
        request: Request<v1::SubmitRequest>,
    ) -> Result<Response<v1::SubmitResponse>, Status> {
        let prepared = prepare_job(&self.0, request.into_inner()).await;
        let job = prepared.map_err(|e| to_status(&e))?;
        let response = job.submit(&self.0).await;
        response.map(Response::new).map_err(|e| to_status(&e))
    }

    async fn submit_batch(
        &self,
        request: Request<v1::SubmitBatchRequest>,
    ) -> Result<Response<v1::SubmitBatchResponse>, Status> {
        let source = BatchSource::Bridge;
        let response = submit_batch::submit(&self.0, source, request.into_inner()).await;
        Ok(Response::new(response))
    }

    async fn list(&self, request: Request<v1::PodQuery>) -> Result<Response<v1::PodWork>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn report(&self, request: Request<v1::PodReport>) -> Result<Response<v1::Done>, Status> {
        self.0.serve(request.into_inner()).await
    }
}
