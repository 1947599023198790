//! The `berth.v1.Cluster` service: status, membership, backups, events and usage reports.

use berth_proto::v1::cluster_client::ClusterClient;
use berth_proto::{CHUNK_BYTES, channel, to_status, v1};
use berth_types::{ApiError, MasterId, ValidationError};
use futures_util::{StreamExt, stream};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{ResponseStream, backup, forwarded, no_leader};
use crate::provider::dry_run;
use crate::shared::MasterContext;

pub(super) struct ClusterService(pub(super) MasterContext);

/// Adds the clock offsets, which every master measures for itself, and the state of this master's disk and store.
fn add_local_status(shared: &MasterContext, masters: &mut [v1::Master]) {
    let offsets = shared.clocks().ahead_ms;
    for master in masters {
        master.clock_ahead_ms = offsets.get(&MasterId(master.id)).copied();
        master.is_disk_full = master.id == shared.id.0 && shared.outage.is_disk_full();
        if master.id == shared.id.0
            && let Some(Err(error)) = shared.stores.site_health()
        {
            master.store_error = error;
        }
    }
}

impl v1::cluster_server::Cluster for ClusterService {
    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let mut response: Response<v1::StatusResponse> = self.0.serve(request.into_inner()).await?;
        add_local_status(&self.0, &mut response.get_mut().masters);
        Ok(response)
    }

    async fn members(
        &self,
        request: Request<v1::MembersRequest>,
    ) -> Result<Response<v1::MembersResponse>, Status> {
        let mut response: Response<v1::MembersResponse> =
            self.0.serve(request.into_inner()).await?;
        add_local_status(&self.0, &mut response.get_mut().masters);
        Ok(response)
    }

    async fn add_master(
        &self,
        request: Request<v1::AddMasterRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let address = &request.get_ref().address;
        // Without TLS, masters cannot authenticate each other across hosts.
        if !self.0.dialler.is_tls() && !channel::is_loopback(address) {
            let message = format!("`{address}` is not a loopback address");
            let invalid = ValidationError::new("address", message, channel::NEEDS_TLS_HINT);
            let error = ApiError::validation("MALFORMED_REQUEST", vec![invalid]);
            return Err(to_status(&error));
        }
        self.0.serve_change(request).await
    }

    async fn remove_master(
        &self,
        request: Request<v1::RemoveMasterRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        self.0.serve(request.into_inner()).await
    }

    type SnapshotStream = ResponseStream<v1::SnapshotChunk>;

    /// A backup is too large for a forwarded replica call, so followers proxy the gRPC stream.
    async fn snapshot(
        &self,
        request: Request<v1::SnapshotRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        if let Some(leader) = self.0.forward_target(&request)? {
            let channel = self.0.dialler.connect_lazy(&leader.address);
            let channel = channel.map_err(|_| no_leader())?;
            // Leave room for a full chunk plus the message's other fields.
            let mut client = ClusterClient::new(channel).max_decoding_message_size(2 * CHUNK_BYTES);
            let stream = client.snapshot(forwarded(v1::SnapshotRequest {})).await?;
            return Ok(Response::new(Box::pin(stream.into_inner())));
        }
        let chunks = backup::backup(&self.0).await.map_err(|e| to_status(&e))?;
        Ok(Response::new(Box::pin(ReceiverStream::new(chunks))))
    }

    type CheckProvidersStream = ResponseStream<v1::ProviderCheck>;

    /// A stream, since clients give up on a unary call sooner than a provider may answer.
    async fn check_providers(
        &self,
        request: Request<v1::CheckProvidersRequest>,
    ) -> Result<Response<Self::CheckProvidersStream>, Status> {
        if let Some(leader) = self.0.forward_target(&request)? {
            let channel = self.0.dialler.connect_lazy(&leader.address);
            let mut client = ClusterClient::new(channel.map_err(|_| no_leader())?);
            let checks = client
                .check_providers(forwarded(v1::CheckProvidersRequest {}))
                .await?;
            return Ok(Response::new(Box::pin(checks.into_inner())));
        }
        let state = self.0.current_state().await.map_err(|e| to_status(&e))?;
        let checks = stream::once(dry_run::check_all(self.0.providers.clone(), state));
        Ok(Response::new(Box::pin(
            checks.flat_map(stream::iter).map(Ok::<_, Status>),
        )))
    }

    async fn events(
        &self,
        request: Request<v1::EventsRequest>,
    ) -> Result<Response<v1::EventsResponse>, Status> {
        self.0.serve_redacted(request).await
    }

    async fn report(
        &self,
        request: Request<v1::ReportRequest>,
    ) -> Result<Response<v1::ReportResponse>, Status> {
        self.0.serve_redacted(request).await
    }
}
