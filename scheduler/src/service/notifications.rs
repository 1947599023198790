//! The `berth.v1.Messages` service: users' notification subscriptions.

use std::sync::Arc;

use berth_api::Request as ApiRequest;
use berth_proto::{to_status, v1};
use berth_types::notifications::{NotificationChange, NotifySettings};
use berth_types::{AccessRole, ApiError};
use tonic::{Request, Response, Status};

use super::access::{caller, denied};
use super::secrets::target_user;
use crate::shared::MasterContext;

pub(super) struct NotificationsService(pub(super) MasterContext);

#[tonic::async_trait]
impl v1::messages_server::Messages for NotificationsService {
    async fn subscribe(
        &self,
        request: Request<v1::SubscribeRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = target_user(&request, &request.get_ref().user)?;
        let is_admin = caller(&request).is_none_or(|leaf| leaf.identity.role == AccessRole::Admin);
        let notify = request
            .into_inner()
            .notify
            .map(NotifySettings::try_from)
            .transpose()?;
        crate::audit::set_object(|| Some(format!("messages of {user}")));
        if let Some(notify) = &notify {
            if let Some(trigger) = notify
                .on
                .iter()
                .find(|trigger| trigger.is_cluster_wide() && !is_admin)
            {
                let message = format!("only admins are notified of `{}`", trigger.name());
                return Err(to_status(&denied("ROLE", message, "leave it out")));
            }
            let errors = self.0.notifications.validation_errors(notify);
            if !errors.is_empty() && notify.validate(false).is_empty() {
                return Err(to_status(&ApiError::validation("NOTIFY_INVALID", errors)));
            }
        }
        let notify = notify.map(Arc::new);
        let order = NotificationChange::Subscribe { user, notify };
        self.0.respond(ApiRequest::OrderMessages(order)).await
    }

    async fn get_subscription(
        &self,
        request: Request<v1::SubscriptionRequest>,
    ) -> Result<Response<v1::Subscription>, Status> {
        let user = target_user(&request, &request.get_ref().user)?;
        let keys = self.0.sealing_keys().ok();
        let key = keys.and_then(|keys| keys.signing_key(&user));
        let mut response: Response<v1::Subscription> =
            self.0.respond(ApiRequest::GetSubscription { user }).await?;
        response.get_mut().signing_key = key.map(|key| key.to_secret_string()).unwrap_or_default();
        Ok(response)
    }

    async fn test(
        &self,
        request: Request<v1::SubscriptionRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = target_user(&request, &request.get_ref().user)?;
        (self
            .0
            .respond(ApiRequest::OrderMessages(NotificationChange::Test { user })))
        .await
    }
}
