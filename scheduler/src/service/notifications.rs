//! `berth.v1.Messages`.

use std::sync::Arc;

use berth_api::Request as Call;
use berth_proto::{to_status, v1};
use berth_types::notifications::{MessageOrder, Notify};
use berth_types::{ApiError, Role};
use tonic::{Request, Response, Status};

use super::access::{caller, denied};
use super::secrets::user_of;
use crate::shared::Shared;

pub(super) struct Messages(pub(super) Shared);

#[tonic::async_trait]
impl v1::messages_server::Messages for Messages {
    async fn subscribe(
        &self,
        request: Request<v1::SubscribeRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = user_of(&request, &request.get_ref().user)?;
        let is_admin = caller(&request).is_none_or(|leaf| leaf.identity.role == Role::Admin);
        let notify = request
            .into_inner()
            .notify
            .map(Notify::try_from)
            .transpose()?;
        crate::audit::note(|| Some(format!("messages of {user}")));
        if let Some(notify) = &notify {
            if let Some(one) = notify
                .on
                .iter()
                .find(|one| one.is_of_cluster() && !is_admin)
            {
                let what = format!("only admins are notified of `{}`", one.name());
                return Err(to_status(&denied("ROLE", what, "leave it out")));
            }
            let faults = self.0.messages.faults(notify);
            if !faults.is_empty() && notify.faults(false).is_empty() {
                return Err(to_status(&ApiError::faults("NOTIFY_INVALID", faults)));
            }
        }
        let notify = notify.map(Arc::new);
        let order = MessageOrder::Subscribe { user, notify };
        self.0.answer(Call::OrderMessages(order)).await
    }

    async fn get_subscription(
        &self,
        request: Request<v1::SubscriptionRequest>,
    ) -> Result<Response<v1::Subscription>, Status> {
        let user = user_of(&request, &request.get_ref().user)?;
        let keys = self.0.sealing_keys().ok();
        let key = keys.and_then(|keys| keys.signing_key(&user));
        let mut answer: Response<v1::Subscription> =
            self.0.answer(Call::GetSubscription { user }).await?;
        answer.get_mut().signing_key = key.map(|key| key.text()).unwrap_or_default();
        Ok(answer)
    }

    async fn test(
        &self,
        request: Request<v1::SubscriptionRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = user_of(&request, &request.get_ref().user)?;
        (self
            .0
            .answer(Call::OrderMessages(MessageOrder::Test { user })))
        .await
    }
}
