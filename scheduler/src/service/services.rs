//! The `berth.v1.Services` service: inference services, gateway routes and API keys.

use berth_api::Request as ApiRequest;
use berth_proto::rpc::Encoded;
use berth_proto::{to_status, v1};
use berth_state::apply::Rejection;
use berth_types::AccessKey;
use berth_types::gateway::KeyUpdate;
use tonic::{Request, Response, Status};

use super::changes::ReturnPreference;
use super::privacy::JobDetail;
use super::secrets::target_user;
use crate::shared::MasterContext;

pub(super) struct ServicesService(pub(super) MasterContext);

impl v1::services_server::Services for ServicesService {
    async fn list(
        &self,
        request: Request<v1::ListServicesRequest>,
    ) -> Result<Response<Encoded>, Status> {
        self.0.serve_job_page(request, JobDetail::Full).await
    }

    async fn route(
        &self,
        request: Request<v1::GatewayReport>,
    ) -> Result<Response<v1::Routes>, Status> {
        self.0.serve(request.into_inner()).await
    }

    async fn change_key(
        &self,
        request: Request<v1::AccessKey>,
    ) -> Result<Response<v1::Done>, Status> {
        let preference = ReturnPreference::of(&request);
        let user = target_user(&request, &request.get_ref().user)?;
        let key = AccessKey {
            user,
            ..request.into_inner().into()
        };
        crate::audit::set_object(|| Some(format!("key {} of {}", key.name, key.user)));
        self.0
            .make_change(ApiRequest::ChangeKey(key), preference)
            .await
    }

    async fn update_key(
        &self,
        request: Request<v1::UpdateKeyRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let preference = ReturnPreference::of(&request);
        let user = target_user(&request, &request.get_ref().user)?;
        let update = KeyUpdate {
            user,
            ..request.into_inner().into()
        };
        crate::audit::set_object(|| Some(format!("key {} of {}", update.name, update.user)));
        self.0
            .make_change(ApiRequest::UpdateKey(update), preference)
            .await
    }

    async fn delete_key(
        &self,
        request: Request<v1::DeleteKeyRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = target_user(&request, &request.get_ref().user)?;
        let name = request.into_inner().name;
        crate::audit::set_object(|| Some(format!("key {name} of {user}")));
        // Reject an unknown name, so that a typo is not mistaken for a successful revocation.
        let list = ApiRequest::ListKeys { user: user.clone() };
        let listed: Response<v1::ListKeysResponse> = self.0.respond(list).await?;
        if !listed.get_ref().keys.iter().any(|key| key.name == name) {
            return Err(to_status(&Rejection::NoSuchApiKey.to_api()));
        }
        // Storing a key with an empty hash deletes it.
        let key = AccessKey {
            user,
            name,
            ..AccessKey::default()
        };
        self.0.respond(ApiRequest::ChangeKey(key)).await
    }

    async fn list_keys(
        &self,
        request: Request<v1::ListKeysRequest>,
    ) -> Result<Response<v1::ListKeysResponse>, Status> {
        let user = target_user(&request, &request.get_ref().user)?;
        let mut response: Response<v1::ListKeysResponse> =
            self.0.respond(ApiRequest::ListKeys { user }).await?;
        // Only gateways need the hashes.
        for key in &mut response.get_mut().keys {
            key.sha256.clear();
        }
        Ok(response)
    }
}
