//! `berth.v1.Services`.

use berth_api::Request as Call;
use berth_proto::rpc::Encoded;
use berth_proto::v1;
use berth_types::AccessKey;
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
