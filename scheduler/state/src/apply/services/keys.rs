//! Creates, changes and deletes the API keys of services, and records their usage.

use std::sync::Arc;

use berth_types::gateway::{KeyUpdate, KeyUsage, MAX_KEY_SERVICES, MAX_KEYS_PER_USER};
use berth_types::job::{MAX_NAME_LEN, validate_name};
use berth_types::{AccessKey, ValidationError};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::command::RELEASE_0_5;

/// The limit across all users.
const MAX_API_KEYS: usize = 20_000;
const SHA256_HEX_DIGITS: usize = 64;

fn validate_scope(services: &[String], errors: &mut Vec<ValidationError>) {
    for service in services {
        validate_name("services", service, errors);
    }
    if services.len() > MAX_KEY_SERVICES {
        let hint = format!("at most {MAX_KEY_SERVICES}; or none, for all");
        errors.push(ValidationError::new("services", "too many", hint));
    }
}

fn bad_key(field: &str, problem: &str, hint: &str) -> Rejection {
    Rejection::BadApiKey(ValidationError::new(field, problem, hint))
}

fn is_sha256(text: &str) -> bool {
    text.len() == SHA256_HEX_DIGITS && text.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'))
}

/// True if a deletion was meant as an update: a listed key has no hash, so sending it back edited would delete it.
fn is_mistaken_deletion(request: &AccessKey, stored: &AccessKey) -> bool {
    let is_filled_in = request.is_restricted() || request.created_ms > 0;
    is_filled_in && changes_restrictions(request, stored)
}

fn changes_restrictions(request: &AccessKey, stored: &AccessKey) -> bool {
    request.services != stored.services || request.expires_ms != stored.expires_ms
}

impl Transition<'_> {
    pub(super) fn update_key(&mut self, update: &KeyUpdate) -> Result<(), Rejection> {
        let mut errors = Vec::new();
        validate_scope(update.services.as_deref().unwrap_or_default(), &mut errors);
        if let Some(error) = errors.into_iter().next() {
            return Err(Rejection::BadApiKey(error));
        }
        let key_id = (update.user.clone(), update.name.clone());
        let stored = self.state.api_keys.get_mut(&key_id);
        let key = Arc::make_mut(stored.ok_or(Rejection::NoSuchApiKey)?);
        if let Some(services) = &update.services {
            key.services.clone_from(services);
        }
        key.expires_ms = update.expires_ms.unwrap_or(key.expires_ms);
        Ok(())
    }

    pub(super) fn record_key_usage(&mut self, rows: &[KeyUsage]) {
        let now = self.now();
        for row in rows {
            // These names come from a gateway and are stored in the ledger, so their length must be bounded.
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

    /// Creates a key, or deletes it if its hash is empty. Creating the same key again succeeds.
    pub(super) fn change_key(&mut self, key: &AccessKey) -> Result<(), Rejection> {
        let key_id = (key.user.clone(), key.name.clone());
        let stored = self.state.api_keys.get(&key_id);
        if let Some(stored) = stored
            && is_sha256(&key.sha256)
            && stored.sha256 == key.sha256
        {
            if self.state.cluster_version >= RELEASE_0_5 && changes_restrictions(key, stored) {
                let problem = "that key exists with another scope or expiry";
                return Err(bad_key("name", problem, "call UpdateKey to change them"));
            }
            return Ok(());
        }
        let mut errors = Vec::new();
        validate_name("user", &key.user, &mut errors);
        validate_name("name", &key.name, &mut errors);
        validate_scope(&key.services, &mut errors);
        if let Some(error) = errors.into_iter().next() {
            return Err(Rejection::BadApiKey(error));
        }

        if key.sha256.is_empty() {
            if self.state.cluster_version >= RELEASE_0_5
                && stored.is_some_and(|stored| is_mistaken_deletion(key, stored))
            {
                let hint = "call UpdateKey to change its scope or expiry, or DeleteKey";
                return Err(bad_key("sha256", "empty, which would delete the key", hint));
            }
            self.state.api_keys.remove(&key_id);
            return Ok(());
        }
        self.create_key(key_id, key)
    }

    fn create_key(&mut self, key_id: (String, String), key: &AccessKey) -> Result<(), Rejection> {
        let keys = &self.state.api_keys;
        if !is_sha256(&key.sha256) {
            let hint = "64 hexadecimal digits in lower case";
            return Err(bad_key("sha256", "no SHA-256", hint));
        }
        if keys.contains_key(&key_id) {
            let hint = "choose another name, or delete that one";
            return Err(bad_key("name", "there is such a key", hint));
        }
        if keys.values().any(|other| other.sha256 == key.sha256) {
            let hint = "generate a new one";
            return Err(bad_key("sha256", "that is another key", hint));
        }
        let user_keys = self.state.api_keys_of(&key.user).count();
        if user_keys >= MAX_KEYS_PER_USER || keys.len() >= MAX_API_KEYS {
            let problem = format!("{MAX_KEYS_PER_USER} keys are the limit");
            return Err(bad_key("name", &problem, "delete one"));
        }

        let created = AccessKey {
            created_ms: self.now(),
            used_ms: None,
            ..key.clone()
        };
        self.state.api_keys.insert(key_id, Arc::new(created));
        Ok(())
    }
}
