//! API keys, and their usage.

use std::sync::Arc;

use berth_types::gateway::{KeyUpdate, KeyUsage, MAX_KEY_SERVICES, MAX_KEYS_PER_USER};
use berth_types::job::{MAX_NAME_LEN, validate_name};
use berth_types::{AccessKey, ValidationError};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::command::RELEASE_0_5;

/// The limit across all users.
const MAX_API_KEYS: usize = 20_000;

fn validate_scope(services: &[String], errors: &mut Vec<ValidationError>) {
    for service in services {
        validate_name("services", service, errors);
    }
    errors.extend((services.len() > MAX_KEY_SERVICES).then(|| {
        let hint = format!("at most {MAX_KEY_SERVICES}; or none, for all");
        ValidationError::new("services", "too many", hint)
    }));
}

/// Refuses a deletion that was meant as an update: a listed key has no hash, so sending it back edited would delete it.
fn mistaken_deletion(request: &AccessKey, stored: &AccessKey) -> Option<ValidationError> {
    let is_filled_in = request.is_restricted() || request.created_ms > 0;
    let differs = (&request.services, request.expires_ms) != (&stored.services, stored.expires_ms);
    (is_filled_in && differs).then(|| {
        let hint = "call UpdateKey to change its scope or expiry, or DeleteKey";
        ValidationError::new("sha256", "empty, which would delete the key", hint)
    })
}

impl Transition<'_> {
    pub(super) fn update_key(&mut self, update: &KeyUpdate) -> Result<(), Rejection> {
        let mut errors = Vec::new();
        validate_scope(update.services.as_deref().unwrap_or_default(), &mut errors);
        if let Some(error) = errors.into_iter().next() {
            return Err(Rejection::BadApiKey(error));
        }
        let key_id = (update.user.clone(), update.name.clone());
        let key = Arc::make_mut(
            self.state
                .api_keys
                .get_mut(&key_id)
                .ok_or(Rejection::NoSuchApiKey)?,
        );
        if let Some(services) = &update.services {
            key.services.clone_from(services);
        }
        key.expires_ms = update.expires_ms.unwrap_or(key.expires_ms);
        Ok(())
    }

    pub(super) fn record_key_usage(&mut self, rows: &[KeyUsage]) {
        let now = self.now();
        for row in rows {
            let names = [&row.service.user, &row.service.name, &row.key];
            if names.iter().any(|name| name.len() > MAX_NAME_LEN) {
                continue;
            }
            self.state.hours.record_requests(now, row);
            let key_id = (row.service.user.clone(), row.key.clone());
            if let Some(key) = self.state.api_keys.get_mut(&key_id) {
                Arc::make_mut(key).used_ms = Some(now);
            }
        }
    }

    pub(super) fn change_key(&mut self, key: &AccessKey) -> Result<(), Rejection> {
        let mut errors = Vec::new();
        validate_name("user", &key.user, &mut errors);
        validate_name("name", &key.name, &mut errors);
        validate_scope(&key.services, &mut errors);
        let key_id = (key.user.clone(), key.name.clone());
        let stored = self.state.api_keys.get(&key_id);
        let hash = &key.sha256;
        let is_hash =
            hash.len() == 64 && hash.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'));
        let is_full = self.state.api_keys_of(&key.user).count() >= MAX_KEYS_PER_USER
            || self.state.api_keys.len() >= MAX_API_KEYS;
        errors.extend(match stored {
            Some(stored) if hash.is_empty() && self.state.cluster_version >= RELEASE_0_5 => {
                mistaken_deletion(key, stored)
            }
            _ if hash.is_empty() => None,
            _ if !is_hash => Some(ValidationError::new(
                "sha256",
                "no SHA-256",
                "64 hexadecimal digits in lower case",
            )),
            Some(stored) if stored.sha256 == *hash => return Ok(()),
            Some(_) => Some(ValidationError::new(
                "name",
                "there is such a key",
                "choose another name, or delete that one",
            )),
            None if self
                .state
                .api_keys
                .values()
                .any(|other| other.sha256 == *hash) =>
            {
                Some(ValidationError::new(
                    "sha256",
                    "that is another key",
                    "generate a new one",
                ))
            }
            None => is_full.then(|| {
                ValidationError::new(
                    "name",
                    format!("{MAX_KEYS_PER_USER} keys are the limit"),
                    "delete one",
                )
            }),
        });
        if let Some(error) = errors.into_iter().next() {
            return Err(Rejection::BadApiKey(error));
        }
        let created_ms = self.now();
        if hash.is_empty() {
            self.state.api_keys.remove(&key_id)
        } else {
            self.state.api_keys.insert(
                key_id,
                Arc::new(AccessKey {
                    created_ms,
                    used_ms: None,
                    ..key.clone()
                }),
            )
        };
        Ok(())
    }
}
