//! API keys, and their usage.

use std::sync::Arc;

use berth_types::gateway::{KeyUpdate, KeyUsage, MAX_KEY_SERVICES, MAX_KEYS_OF_USER};
use berth_types::job::{MAX_NAME_LEN, name_faults};
use berth_types::{AccessKey, Fault};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::command::RELEASE_0_5;

/// Most keys of all users.
const MAX_KEYS: usize = 20_000;

fn scope_faults(services: &[String], faults: &mut Vec<Fault>) {
    for service in services {
        name_faults("services", service, faults);
    }
    faults.extend((services.len() > MAX_KEY_SERVICES).then(|| {
        let hint = format!("at most {MAX_KEY_SERVICES}; or none, for all");
        Fault::new("services", "too many", hint)
    }));
}

/// Refuses a deletion that was meant as an update: a listed key has no hash, so sending it back edited would delete it.
fn mistaken_deletion(request: &AccessKey, stored: &AccessKey) -> Option<Fault> {
    let is_filled_in = request.is_restricted() || request.created_ms > 0;
    let differs = (&request.services, request.expires_ms) != (&stored.services, stored.expires_ms);
    (is_filled_in && differs).then(|| {
        let hint = "call UpdateKey to change its scope or expiry, or DeleteKey";
        Fault::new("sha256", "empty, which would delete the key", hint)
    })
}

impl Transition<'_> {
    pub(super) fn update_key(&mut self, update: &KeyUpdate) -> Result<(), Rejection> {
        let mut faults = Vec::new();
        scope_faults(update.services.as_deref().unwrap_or_default(), &mut faults);
        if let Some(fault) = faults.into_iter().next() {
            return Err(Rejection::BadKey(fault));
        }
        let at = (update.user.clone(), update.name.clone());
        let key = Arc::make_mut(self.state.keys.get_mut(&at).ok_or(Rejection::NoSuchKey)?);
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
            self.state.hours.book_requests(now, row);
            let at = (row.service.user.clone(), row.key.clone());
            if let Some(key) = self.state.keys.get_mut(&at) {
                Arc::make_mut(key).used_ms = Some(now);
            }
        }
    }

    pub(super) fn change_key(&mut self, key: &AccessKey) -> Result<(), Rejection> {
        let mut faults = Vec::new();
        name_faults("user", &key.user, &mut faults);
        name_faults("name", &key.name, &mut faults);
        scope_faults(&key.services, &mut faults);
        let at = (key.user.clone(), key.name.clone());
        let (known, hash) = (self.state.keys.get(&at), &key.sha256);
        let is_hash =
            hash.len() == 64 && hash.bytes().all(|c| matches!(c, b'0'..=b'9' | b'a'..=b'f'));
        let is_full = self.state.keys_of(&key.user).count() >= MAX_KEYS_OF_USER
            || self.state.keys.len() >= MAX_KEYS;
        faults.extend(match known {
            Some(known) if hash.is_empty() && self.state.cluster_version >= RELEASE_0_5 => {
                mistaken_deletion(key, known)
            }
            _ if hash.is_empty() => None,
            _ if !is_hash => Some(Fault::new(
                "sha256",
                "no SHA-256",
                "64 hexadecimal digits in lower case",
            )),
            Some(known) if known.sha256 == *hash => return Ok(()),
            Some(_) => Some(Fault::new(
                "name",
                "there is such a key",
                "choose another name, or delete that one",
            )),
            None if self.state.keys.values().any(|other| other.sha256 == *hash) => Some(
                Fault::new("sha256", "that is another key", "generate a new one"),
            ),
            None => is_full.then(|| {
                Fault::new(
                    "name",
                    format!("{MAX_KEYS_OF_USER} keys are the limit"),
                    "delete one",
                )
            }),
        });
        if let Some(fault) = faults.into_iter().next() {
            return Err(Rejection::BadKey(fault));
        }
        let created_ms = self.now();
        match hash.is_empty() {
            true => self.state.keys.remove(&at),
            false => self.state.keys.insert(
                at,
                Arc::new(AccessKey {
                    created_ms,
                    used_ms: None,
                    ..key.clone()
                }),
            ),
        };
        Ok(())
    }
}
