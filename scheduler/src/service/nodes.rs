//! The `berth.v1.Nodes` service: listing and administering nodes and pools.

use berth_proto::rpc::Encoded;
use berth_proto::v1;
use tonic::{Request, Response, Status};

use super::access::caller;
use super::no_redaction;
use crate::shared::MasterContext;

pub(super) struct NodesService(pub(super) MasterContext);

#[tonic::async_trait]
impl v1::nodes_server::Nodes for NodesService {
    async fn list(
        &self,
        request: Request<v1::ListNodesRequest>,
    ) -> Result<Response<Encoded>, Status> {
        let call = request.into_inner().try_into()?;
        self.0.serve_large(call, no_redaction).await
    }

    async fn get(
        &self,
        request: Request<v1::GetNodeRequest>,
    ) -> Result<Response<v1::Node>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn drain(
        &self,
        request: Request<v1::DrainRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve_change(request).await
    }

    async fn undrain(
        &self,
        request: Request<v1::UndrainRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve_change(request).await
    }

    async fn fence(
        &self,
        request: Request<v1::FenceRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve_change(request).await
    }

    async fn reboot(
        &self,
        request: Request<v1::RebootRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve_change(request).await
    }

    async fn remove(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn list_pools(
        &self,
        _: Request<v1::ListPoolsRequest>,
    ) -> Result<Response<v1::ListPoolsResponse>, Status> {
        self.0.respond(berth_api::Request::ListPools).await
    }

    async fn pause_pool(
        &self,
        mut request: Request<v1::PausePoolRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        if let Some(leaf) = caller(&request) {
            request.get_mut().user.clone_from(&leaf.identity.name);
        }
        self.0.serve_change(request).await
    }

    async fn resume_pool(
        &self,
        mut request: Request<v1::ResumePoolRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        if let Some(leaf) = caller(&request) {
            request.get_mut().user.clone_from(&leaf.identity.name);
        }
        self.0.serve_change(request).await
    }

    async fn quarantine(
        &self,
        request: Request<v1::QuarantineRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve_change(request).await
    }

    async fn r#return(
        &self,
        request: Request<v1::ReturnRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve_change(request).await
    }
}
