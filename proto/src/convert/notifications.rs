//! Wishes to be sent messages.

use berth_api::Response;
use berth_types::ApiError;
use berth_types::notifications::{Notify, Occasion};

use super::DecodeError;
use super::response::unexpected;
use crate::v1;

impl From<&Notify> for v1::Notify {
    fn from(notify: &Notify) -> Self {
        Self {
            on: notify.on.iter().map(|one| one.name().to_owned()).collect(),
            to: notify.to.clone(),
            wait_ms: Some(notify.wait_ms),
            idle_ms: Some(notify.idle_ms),
        }
    }
}

impl TryFrom<v1::Notify> for Notify {
    type Error = DecodeError;

    fn try_from(notify: v1::Notify) -> Result<Self, DecodeError> {
        let occasion = |name: &String| {
            let hint = format!("one of {}", Occasion::NAMES.join(", "));
            let unknown = || DecodeError::new("on", format!("`{name}` is not known"), hint);
            Occasion::named(name).ok_or_else(unknown)
        };
        let default = Self::default();
        Ok(Self {
            on: notify.on.iter().map(occasion).collect::<Result<_, _>>()?,
            to: notify.to,
            wait_ms: notify.wait_ms.unwrap_or(default.wait_ms),
            idle_ms: notify.idle_ms.unwrap_or(default.idle_ms),
        })
    }
}

impl TryFrom<Response> for v1::Subscription {
    type Error = ApiError;

    fn try_from(response: Response) -> Result<Self, ApiError> {
        let Response::Subscription(own) = response else {
            return Err(unexpected(response));
        };
        let (failed_ms, error) = own.failed.unzip();
        Ok(Self {
            notify: own.notify.as_deref().map(Into::into),
            waiting: own.waiting,
            arrived_ms: (own.arrived_ms > 0).then_some(own.arrived_ms),
            failed_ms,
            error: error.unwrap_or_default(),
            signing_key: String::new(),
        })
    }
}
