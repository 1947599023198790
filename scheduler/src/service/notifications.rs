//! The `berth.v1.Messages` service: users' notification subscriptions.

use std::sync::Arc;

use berth_api::Request as ApiRequest;
use berth_proto::{to_status, v1};
use berth_types::ApiError;
use berth_types::notifications::{NotificationChange, NotifySettings};
use tonic::{Request, Response, Status};

use super::access::{caller, denied};
use super::admission::is_admin;
use super::changes::ReturnPreference;
use super::secrets::target_user;
use crate::shared::MasterContext;

pub(super) struct NotificationsService(pub(super) MasterContext);

impl v1::messages_server::Messages for NotificationsService {
    async fn subscribe(
        &self,
        request: Request<v1::SubscribeRequest>,
    ) -> Result<Response<v1::Done>, Status> {
        let user = target_user(&request, &request.get_ref().user)?;
        let is_admin = is_admin(caller(&request).as_deref());
        let preference = ReturnPreference::of(&request);
        let requested = request.into_inner().notify;
        let notify = requested.map(NotifySettings::try_from).transpose()?;
        crate::audit::set_object(|| Some(format!("messages of {user}")));
        if let Some(notify) = &notify {
            if !is_admin
                && let Some(trigger) = notify.on.iter().find(|trigger| trigger.is_cluster_wide())
            {
                let message = format!("only admins are notified of `{}`", trigger.name());
                return Err(to_status(&denied("ROLE", message, "leave it out")));
            }
            // Only this master's configuration says which recipients are allowed. Malformed settings are left for the
            // state machine to report.
            let recipient_errors = self.0.notifications.validation_errors(notify);
            let for_job = false;
            let is_well_formed = notify.validate(for_job).is_empty();
            if is_well_formed && !recipient_errors.is_empty() {
                let error = ApiError::validation("NOTIFY_INVALID", recipient_errors);
                return Err(to_status(&error));
            }
        }
        let notify = notify.map(Arc::new);
        let change = NotificationChange::Subscribe { user, notify };
        let call = ApiRequest::OrderMessages(change);
        self.0.make_change(call, preference).await
    }

    async fn get_subscription(
        &self,
        request: Request<v1::SubscriptionRequest>,
    ) -> Result<Response<v1::Subscription>, Status> {
        let user = target_user(&request, &request.get_ref().user)?;
        // The key that signs webhooks is derived from the master's keys, so the replica's response lacks it.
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
        let change = NotificationChange::Test { user };
        self.0.respond(ApiRequest::OrderMessages(change)).await
    }
}
