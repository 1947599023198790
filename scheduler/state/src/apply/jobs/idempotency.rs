//! Idempotency keys, which make a repeated submission return the same job.
//!
//! Keys are UUIDv7, so they sort by creation time. A key is kept for [`KEY_WINDOW_MS`] after its use. Keys as old as an
//! evicted one are rejected, so a late retry fails instead of creating a second job. Each new key evicts a few old
//! ones, which bounds the work per entry and keeps rejected submissions from changing the state.
//!
//! Clients' clocks may be far from state time. So a key is not rejected for its apparent age, but only if one of that
//! age has been evicted. The time of a key's use is derived from its job.

use berth_types::JobId;

use crate::apply::{Rejection, transition::Transition};
use crate::{KEY_WINDOW_MS, MAX_KEYS, SubmissionRecord};

/// Old keys evicted per new key: more than one, so that a backlog shrinks.
const EVICTIONS_PER_KEY: usize = 4;
/// From this cluster version on, keys expire by their time of use rather than by their embedded timestamp.
const EXPIRE_BY_USE_SINCE: u32 = 5;
/// Keys further in the future are rejected, since they would have to be kept until then.
const MAX_AHEAD_MS: u64 = 7 * 24 * 3_600_000;

/// The timestamp of a UUIDv7 in Unix milliseconds; `None` if `key` is not a UUIDv7.
pub fn key_time_ms(key: u128) -> Option<u64> {
    // From the top: 48 bits of time, 4 of version, 12 random ones, and 2 of variant (RFC 9562).
    let version = (key >> 76) & 0xf;
    let variant = (key >> 62) & 0b11;
    (version == 7 && variant == 0b10).then_some((key >> 80) as u64)
}

impl Transition<'_> {
    /// The job submitted under this key, or `None` if the key is new and acceptable.
    pub(in crate::apply) fn look_up_key(
        &self,
        key: u128,
        hash: u128,
    ) -> Result<Option<JobId>, Rejection> {
        let created_ms = key_time_ms(key).ok_or(Rejection::KeyMalformed(key))?;
        if let Some(submission) = self.state.submissions.get(&key) {
            if submission.hash == hash {
                return Ok(Some(submission.job));
            }
            return Err(Rejection::KeyReused(submission.job));
        }
        let from_ms = self.keys_from_ms();
        if created_ms < from_ms {
            return Err(Rejection::KeyExpired(from_ms - created_ms));
        }
        let ahead_ms = if self.expires_keys_by_use() {
            MAX_AHEAD_MS
        } else {
            KEY_WINDOW_MS
        };
        if created_ms > self.now().saturating_add(ahead_ms) {
            return Err(Rejection::KeyFromFuture(created_ms - self.now()));
        }
        Ok(None)
    }

    pub(in crate::apply) fn remember_key(&mut self, key: u128, hash: u128, job: JobId) {
        let now = self.now();
        self.state.keys_from_ms = self.keys_from_ms();
        self.state
            .submissions
            .insert(key, SubmissionRecord { hash, job });
        if self.expires_keys_by_use() {
            self.state.key_marks.record(now, job);
        }
        self.evict_old_keys();
    }

    fn evict_old_keys(&mut self) {
        let now = self.now();
        for _ in 0..EVICTIONS_PER_KEY {
            let Some((oldest, submission)) = self.state.submissions.get_min() else {
                return;
            };
            let oldest = *oldest;
            let created_ms = key_time_ms(oldest).unwrap_or(0);
            let is_expired = if self.expires_keys_by_use() {
                // A key from a fast clock stays until its timestamp is old. Evicting it sooner would reject all keys
                // from correct clocks.
                let is_past = created_ms.saturating_add(KEY_WINDOW_MS) <= now;
                is_past && self.state.key_marks.is_expired(now, submission.job)
            } else {
                created_ms < self.state.keys_from_ms
            };
            if self.state.submissions.len() <= MAX_KEYS && !is_expired {
                return;
            }
            self.state.submissions.remove(&oldest);
            self.state.keys_from_ms = self.state.keys_from_ms.max(created_ms.saturating_add(1));
        }
    }

    fn expires_keys_by_use(&self) -> bool {
        self.state.cluster_version >= EXPIRE_BY_USE_SINCE
    }

    /// Keys created before this time may have been evicted.
    fn keys_from_ms(&self) -> u64 {
        if self.expires_keys_by_use() {
            return self.state.keys_from_ms;
        }
        let window_start_ms = self.now().saturating_sub(KEY_WINDOW_MS);
        self.state.keys_from_ms.max(window_start_ms)
    }
}
