//! Protobuf conversions for notification settings and subscriptions.

use berth_api::Response;
use berth_types::ApiError;
use berth_types::notifications::{NotifySettings, NotifyTrigger};

use super::DecodeError;
use super::response::into_error;
use crate::v1;

convert! {
    NotifySettings: TryFrom<v1::Notify> |value, wire| {
        to,
        wait_ms: or(Self::default().wait_ms),
        idle_ms: or(Self::default().idle_ms),
    }
    encode { on: value.on.iter().map(|trigger| trigger.name().to_owned()).collect() }
    decode { on: wire.on.iter().map(|name| decode_trigger(name)).collect::<Result<_, _>>()? }
}

fn decode_trigger(name: &str) -> Result<NotifyTrigger, DecodeError> {
    NotifyTrigger::from_name(name).ok_or_else(|| {
        let hint = format!("one of {}", NotifyTrigger::NAMES.join(", "));
        DecodeError::new("on", format!("`{name}` is not known"), hint)
    })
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
            // The time of the last delivery, which is 0 in the domain type if there was none.
            arrived_ms: (subscription.arrived_ms > 0).then_some(subscription.arrived_ms),
            failed_ms,
            error: error.unwrap_or_default(),
            // Filled in by the master that serves the call.
            signing_key: String::new(),
        })
    }
}
