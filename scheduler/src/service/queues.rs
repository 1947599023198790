//! The `berth.v1.Queues` service: queues, teams, reservations and the site configuration.

use berth_proto::v1;
use tonic::{Request, Response, Status};

use crate::shared::MasterContext;

pub(super) struct QueuesService(pub(super) MasterContext);

impl v1::queues_server::Queues for QueuesService {
    async fn list(
        &self,
        request: Request<v1::ListQueuesRequest>,
    ) -> Result<Response<v1::ListQueuesResponse>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn set(
        &self,
        request: Request<v1::SetQueueRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve_change(request).await
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteQueueRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn get_config(
        &self,
        request: Request<v1::GetConfigRequest>,
    ) -> Result<Response<v1::GetConfigResponse>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn apply_config(
        &self,
        request: Request<v1::ApplyConfigRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve_change(request).await
    }

    async fn list_teams(
        &self,
        request: Request<v1::ListTeamsRequest>,
    ) -> Result<Response<v1::ListTeamsResponse>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn get_team_usage(
        &self,
        request: Request<v1::GetTeamUsageRequest>,
    ) -> Result<Response<v1::TeamUsage>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn list_reservations(
        &self,
        request: Request<v1::ListReservationsRequest>,
    ) -> Result<Response<v1::ListReservationsResponse>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn set_reservation(
        &self,
        request: Request<v1::Reservation>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve_change(request).await
    }

    async fn delete_reservation(
        &self,
        request: Request<v1::DeleteReservationRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve(request.into_inner()).await
    }
}
