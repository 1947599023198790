//! The `berth.v1.Pods` service, which Kubernetes bridges call.

use berth_proto::{DecodeError, to_status, v1};
use tonic::{Request, Response, Status};

use super::admission;
use crate::shared::MasterContext;

pub(super) struct PodsService(pub(super) MasterContext);

#[tonic::async_trait]
impl v1::pods_server::Pods for PodsService {
    async fn submit(
        &self,
        request: Request<v1::SubmitRequest>,
    ) -> Result<Response<v1::SubmitResponse>, Status> {
        let request = request.into_inner();
        // A bridge may submit only pods, never commands for agents to run.
        if request.spec.as_ref().is_none_or(|spec| spec.pods.is_none()) {
            let error = DecodeError::new("spec.pods", "missing", "other jobs go to Jobs.Submit");
            return Err(error.into());
        }
        // The pods belong to Kubernetes users, so they get no privileges even if the bridge calls as an admin.
        let is_admin = false;
        let response = admission::submit(&self.0, request.try_into()?, is_admin)
            .await
            .and_then(v1::SubmitResponse::try_from)
            .map_err(|e| to_status(&e))?;
        crate::audit::set_object(|| Some(format!("job {}", response.job)));
        Ok(Response::new(response))
    }

    async fn list(&self, request: Request<v1::PodQuery>) -> Result<Response<v1::PodWork>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn report(&self, request: Request<v1::PodReport>) -> Result<Response<v1::Done>, Status> {
        self.0.serve(request.into_inner()).await
    }
}
