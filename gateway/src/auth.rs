//! Who calls: the API key of a request, which goes no further than the gateway.

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use berth_types::AccessKey;
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN};

use crate::cors::is_local;
use crate::error::Refusal;
use crate::replica::lock;
use crate::server::Gateway;
use crate::table::{Caller, Table};

static KEY_HEADERS: [HeaderName; 4] = [
    HeaderName::from_static("berth-key"),
    AUTHORIZATION,
    HeaderName::from_static("x-api-key"),
    HeaderName::from_static("api-key"),
];

fn unauthorised(message: impl Into<String>) -> Refusal {
    Refusal::new(StatusCode::UNAUTHORIZED, "invalid_api_key", message)
}

fn no_key() -> Refusal {
    unauthorised(
        "send a key of the service's owner as `Authorization: Bearer KEY`; the owner makes one with `berth key create NAME --service SERVICE`",
    )
}

fn key_in(table: &Table, value: &HeaderValue) -> Option<Arc<AccessKey>> {
    table.key(value.to_str().ok()?.rsplit(' ').next()?)
}

impl Gateway {
    /// Removes every header that has one of Berth's keys.
    pub(crate) async fn caller(
        &self,
        headers: &mut HeaderMap,
        came: Instant,
    ) -> Result<Caller, Refusal> {
        if !self.options.asks_for_keys() {
            // A page in a browser can call this machine, also under a name of its own.
            let is_foreign = |name| headers.get(name).is_some_and(|value| !is_local(value));
            if is_foreign(HOST) || is_foreign(ORIGIN) {
                let message = "without keys, this gateway serves only requests addressed to localhost; behind a proxy, start it with --keys";
                return Err(Refusal::new(StatusCode::FORBIDDEN, "not_local", message));
            }
            return Ok(Caller(None));
        }
        let given = || KEY_HEADERS.iter().flat_map(|name| headers.get_all(name));
        let count = given().count();
        if count == 0 {
            return Err(no_key());
        }
        let find = |table: &Table| {
            given()
                .find_map(|value| key_in(table, value))
                .ok_or_else(no_key)
        };
        let key = self.look_up(came, find).await?;
        let table = lock(&self.table);
        for name in &KEY_HEADERS {
            if count == 1
                || headers
                    .get_all(name)
                    .iter()
                    .any(|value| key_in(&table, value).is_some())
            {
                headers.remove(name);
            }
        }
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        match key.has_expired(now.as_millis() as u64) {
            true => Err(unauthorised(format!(
                "the key `{}` has expired; ask {} for a new one",
                key.name, key.user
            ))),
            false => Ok(Caller(Some(key))),
        }
    }
}
