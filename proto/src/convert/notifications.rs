//! Protobuf conversions for notification settings and subscriptions.

use berth_api::Response;
use berth_types::ApiError;
use berth_types::notifications::{NotifySettings, NotifyTrigger};

use super::DecodeError;
use super::response::into_error;
use crate::v1;

convert! { field NotifySettings as v1::Notify }

impl From<&NotifySettings> for v1::Notify {
    fn from(notify: &NotifySettings) -> Self {
        Self {
            on: notify
                .on
                .iter()
                .map(|trigger| trigger.name().to_owned())
                .collect(),
            to: notify.to.clone(),
            wait_ms: Some(notify.wait_ms),
            idle_ms: Some(notify.idle_ms),
        }
    }
}

impl TryFrom<v1::Notify> for NotifySettings {
    type Error = DecodeError;

    fn try_from(notify: v1::Notify) -> Result<Self, DecodeError> {
        let parse_trigger = |name: &String| {
            let hint = format!("one of {}", NotifyTrigger::NAMES.join(", "));
            let unknown = || DecodeError::new("on", format!("`{name}` is not known"), hint);
            NotifyTrigger::from_name(name).ok_or_else(unknown)
        };
        let default = Self::default();
        Ok(Self {
            on: notify
                .on
                .iter()
                .map(parse_trigger)
                .collect::<Result<_, _>>()?,
            to: notify.to,
            wait_ms: notify.wait_ms.unwrap_or(default.wait_ms),
            idle_ms: notify.idle_ms.unwrap_or(default.idle_ms),
        })
    }
}

impl TryFrom<Response> for v1::Subscription {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::Subscription(subscription) = response else {
            return Err(into_error(response));
        };
        let (failed_ms, error) = subscription.failed.unzip();
        Ok(Self {
            notify: subscription.notify.as_deref().map(Into::into),
            waiting: subscription.waiting,
            arrived_ms: (subscription.arrived_ms > 0).then_some(subscription.arrived_ms),
            failed_ms,
            error: error.unwrap_or_default(),
            signing_key: String::new(),
        })
    }
}
