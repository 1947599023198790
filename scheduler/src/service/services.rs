//! `berth.v1.Services`.

use berth_api::Request as Call;
use berth_proto::rpc::Encoded;
use berth_proto::{to_status, v1};
use berth_state::apply::Rejection;
use berth_types::AccessKey;
use berth_types::gateway::KeyUpdate;
use tonic::{Request, Response, Status};

use super::secrets::user_of;
use crate::shared::Shared;

pub(super) struct Services(pub(super) Shared);

#[tonic::async_trait]
impl v1::services_server::Services for Services {
    async fn list(
        &self,
        request: Request<v1::ListServicesRequest>,
    ) -> Result<Response<Encoded>, Status> {
        self.0.show_jobs(request, false).await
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
        let user = user_of(&request, &request.get_ref().user)?;
        let key = AccessKey {
            user,
            ..request.into_inner().into()
        };
        crate::audit::note(|| Some(format!("key {} of {}", key.name, key.user)));
        self.0.answer(Call::ChangeKey(key)).await
    }

    async fn update_key(
        &self,
        request: Request<v1::UpdateKeyRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = user_of(&request, &request.get_ref().user)?;
        let update = KeyUpdate {
            user,
            ..request.into_inner().into()
        };
        crate::audit::note(|| Some(format!("key {} of {}", update.name, update.user)));
        self.0.answer(Call::UpdateKey(update)).await
    }

    async fn delete_key(
        &self,
        request: Request<v1::DeleteKeyRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = user_of(&request, &request.get_ref().user)?;
        let name = request.into_inner().name;
        crate::audit::note(|| Some(format!("key {name} of {user}")));
        // A misspelt name must not pass for a revoked key.
        let listed: Response<v1::ListKeysResponse> =
            self.0.answer(Call::ListKeys { user: user.clone() }).await?;
        if !listed.get_ref().keys.iter().any(|key| key.name == name) {
            return Err(to_status(&Rejection::NoSuchKey.to_api()));
        }
        let key = AccessKey {
            user,
            name,
            ..AccessKey::default()
        };
        self.0.answer(Call::ChangeKey(key)).await
    }

    async fn list_keys(
        &self,
        request: Request<v1::ListKeysRequest>,
    ) -> Result<Response<v1::ListKeysResponse>, Status> {
        let user = user_of(&request, &request.get_ref().user)?;
        let mut answer: Response<v1::ListKeysResponse> =
            self.0.answer(Call::ListKeys { user }).await?;
        (answer.get_mut().keys.iter_mut()).for_each(|key| key.sha256.clear());
        Ok(answer)
    }
}
