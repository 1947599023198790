//! Calls about the cluster as a whole: its masters, certificates, events and state.

use std::time::Duration;

use berth_api::{MasterView, StatusView};
use berth_proto::v1::cluster_client::ClusterClient;
use berth_proto::{MAX_ANSWER_BYTES, rpc, v1};
use berth_types::{CertificateView, ErrorKind, Event, Identity, Report};
use futures_util::future::BoxFuture;
use tonic::Streaming;

use crate::client::Channel;
use crate::client::Client;
use crate::error::Error;

impl Client {
    /// The cluster at a glance.
    pub fn status(&self) -> BoxFuture<'_, Result<StatusView, Error>> {
        Box::pin(async move {
            let call = self.unary(rpc::CLUSTER_STATUS, v1::StatusRequest {});
            Ok(StatusView::try_from(call.await?)?)
        })
    }

    /// What the GPU time of the cluster was for.
    pub async fn report(&self, last: Duration) -> Result<Report, Error> {
        let last_ms = u64::try_from(last.as_millis()).unwrap_or(u64::MAX);
        let request = v1::ReportRequest { last_ms };
        let call = self.unary(rpc::CLUSTER_REPORT, request);
        Ok(Report::try_from(call.await?)?)
    }

    /// All masters.
    pub async fn masters(&self) -> Result<Vec<MasterView>, Error> {
        let call = self.unary(rpc::CLUSTER_MEMBERS, v1::MembersRequest {});
        let views = call.await?.masters.into_iter().map(MasterView::try_from);
        Ok(views.collect::<Result<_, _>>()?)
    }

    /// Lets a master join.
    pub async fn add_master(
        &self,
        id: u64,
        address: &str,
        replaces: Option<u64>,
    ) -> Result<String, Error> {
        let request = v1::AddMasterRequest {
            id,
            address: address.to_owned(),
            replaces,
        };
        Ok(self.unary(rpc::CLUSTER_ADD_MASTER, request).await?.text)
    }

    /// Removes a master.
    pub async fn remove_master(&self, id: u64) -> Result<String, Error> {
        let was_member = self.masters().await?.iter().any(|m| m.id.0 == id);
        let request = v1::RemoveMasterRequest { id };
        let call = self.unary(rpc::CLUSTER_REMOVE_MASTER, request);
        match call.await {
            // The answer to an earlier try went with the master that it removed.
            Err(error) if was_member && error.is_refusal(ErrorKind::NotFound) => {
                Ok(format!("master {id} is removed"))
            }
            done => Ok(done?.text),
        }
    }

    /// Makes a join token.
    pub async fn create_token(
        &self,
        request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse, Error> {
        self.unary(rpc::SECURITY_CREATE_TOKEN, request).await
    }

    /// As an admin, has a node's signing request signed. Returns its certificate and then those of the authorities, all in DER.
    pub async fn certify_node(&self, name: &str, request: Vec<u8>) -> Result<Vec<Vec<u8>>, Error> {
        let token = self.create_token(v1::CreateTokenRequest {
            role: v1::Role::Node.into(),
            name: name.to_owned(),
            lifetime_ms: 60_000,
            uses: 1,
        });
        let request = v1::JoinRequest {
            token: token.await?.token,
            name: name.to_owned(),
            signing_request: request.into(),
        };
        let answer = self.unary(rpc::SECURITY_JOIN, request).await?;
        let chain = std::iter::once(&answer.certificate).chain(&answer.authorities);
        Ok(chain.map(|der| der.to_vec()).collect())
    }

    /// Certificates on record.
    pub async fn certificates(&self) -> Result<Vec<CertificateView>, Error> {
        let request = v1::ListCertificatesRequest {};
        let call = self.unary(rpc::SECURITY_LIST_CERTIFICATES, request);
        Ok(Vec::try_from(call.await?)?)
    }

    /// Voids every certificate of somebody.
    pub async fn revoke(&self, identity: &Identity) -> Result<String, Error> {
        let request = v1::RevokeRequest {
            role: v1::Role::from(identity.role).into(),
            name: identity.name.clone(),
        };
        Ok(self.unary(rpc::SECURITY_REVOKE, request).await?.text)
    }

    /// The replicated state, in chunks.
    pub fn snapshot(&self) -> BoxFuture<'_, Result<Streaming<v1::SnapshotChunk>, Error>> {
        self.call(|c| async move { cluster(c).snapshot(v1::SnapshotRequest {}).await })
    }

    /// A page of events, and the number to ask for next.
    pub async fn events(&self, since_seq: u64, limit: u32) -> Result<(Vec<Event>, u64), Error> {
        let request = v1::EventsRequest { since_seq, limit };
        let answer = self.unary(rpc::CLUSTER_EVENTS, request).await?;
        let events = answer.events.into_iter().map(Event::try_from);
        Ok((events.collect::<Result<_, _>>()?, answer.next_seq))
    }
}

fn cluster(channel: Channel) -> ClusterClient<Channel> {
    ClusterClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES)
}
