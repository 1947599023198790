//! The `berth.v1.Views` service: the caller's identity, the cluster overview, job metrics and allocations.

use berth_proto::rpc::Encoded;
use berth_proto::v1;
use berth_types::AccessRole;
use tonic::{Request, Response, Status};

use super::access::caller;
use super::no_redaction;
use crate::shared::MasterContext;

pub(super) struct ViewsService(pub(super) MasterContext);

impl v1::views_server::Views for ViewsService {
    async fn get_caller(
        &self,
        request: Request<v1::GetCallerRequest>,
    ) -> Result<Response<v1::Caller>, Status> {
        let (role, name) = match caller(&request) {
            Some(leaf) => (leaf.identity.role, leaf.identity.name.clone()),
            // A local admin has no certificate, and so no name.
            None => (AccessRole::Admin, String::new()),
        };
        let role = v1::Role::from(role).into();
        Ok(Response::new(v1::Caller { role, name }))
    }

    async fn get_overview(
        &self,
        request: Request<v1::GetOverviewRequest>,
    ) -> Result<Response<Encoded>, Status> {
        let call = request.into_inner().try_into()?;
        self.0.serve_large(call, no_redaction).await
    }

    async fn get_curves(
        &self,
        request: Request<v1::GetCurvesRequest>,
    ) -> Result<Response<v1::JobCurves>, Status> {
        self.0.serve_redacted(request).await
    }

    async fn list_holdings(
        &self,
        request: Request<v1::ListHoldingsRequest>,
    ) -> Result<Response<v1::ListHoldingsResponse>, Status> {
        self.0.serve(request.into_inner()).await
    }
}
