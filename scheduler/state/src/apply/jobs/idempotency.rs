//! Idempotency keys: the same submission twice is one job.
//!
//! Keys are UUIDv7, so they sort by the time at which a client drew them. A key is remembered for
//! [`KEY_WINDOW_MS`] after it was used; what has been forgotten is refused by its time, so a late repetition is told that
//! it is late and never becomes a second job. Forgetting happens a few keys at a time and only as new ones arrive, so that
//! no entry pays for all and a refused submission changes nothing.
//!
//! Clients draw keys by their own clocks, which may be far from state time. So it does not matter how old a key looks, but
//! whether one of its age has been forgotten, and how long ago a key was used is known from its job.

use berth_types::JobId;

use crate::apply::{Rejection, transition::Transition};
use crate::{KEY_WINDOW_MS, MAX_KEYS, Submission};

/// Old keys forgotten per new key: more than one, so that a backlog shrinks.
const FORGOTTEN_PER_KEY: usize = 4;
/// From this cluster version on, keys are forgotten by when they were used, and not by what state time says of their age.
const BY_USE_SINCE: u32 = 5;
/// Keys from further ahead are refused: they would be remembered until then.
const FURTHEST_AHEAD_MS: u64 = 7 * 24 * 3_600_000;

/// When a UUIDv7 was drawn, in milliseconds since 1970; `None` if the number is no UUIDv7.
pub fn key_time_ms(key: u128) -> Option<u64> {
    let version = (key >> 76) & 0xf;
    let variant = (key >> 62) & 0b11;
    (version == 7 && variant == 0b10).then_some((key >> 80) as u64)
}

impl Transition<'_> {
    /// The job that this key became, or `None` if the key is new and acceptable.
    pub(in crate::apply) fn known_key(
        &self,
        key: u128,
        hash: u128,
    ) -> Result<Option<JobId>, Rejection> {
        let drawn_ms = key_time_ms(key).ok_or(Rejection::KeyMalformed(key))?;
        if let Some(known) = self.state.submissions.get(&key) {
            if known.hash == hash {
                return Ok(Some(known.job));
            }
            return Err(Rejection::KeyReused(known.job));
        }
        let from_ms = self.keys_from_ms();
        if drawn_ms < from_ms {
            return Err(Rejection::KeyExpired(from_ms - drawn_ms));
        }
        let ahead_ms = match self.goes_by_use() {
            true => FURTHEST_AHEAD_MS,
            false => KEY_WINDOW_MS,
        };
        if drawn_ms > self.now().saturating_add(ahead_ms) {
            return Err(Rejection::KeyFromFuture(drawn_ms - self.now()));
        }
        Ok(None)
    }

    pub(in crate::apply) fn remember_key(&mut self, key: u128, hash: u128, job: JobId) {
        let now = self.now();
        self.state.keys_from_ms = self.keys_from_ms();
        self.state.submissions.insert(key, Submission { hash, job });
        if self.goes_by_use() {
            self.state.key_marks.note(now, job);
        }
        for _ in 0..FORGOTTEN_PER_KEY {
            let Some((oldest, known)) = self.state.submissions.get_min() else {
                return;
            };
            let (oldest, drawn_ms) = (*oldest, key_time_ms(*oldest).unwrap_or(0));
            let is_over = match self.goes_by_use() {
                // One that a fast clock drew stays until its time has come: to forget it would refuse all that are right.
                true => {
                    let is_past = drawn_ms.saturating_add(KEY_WINDOW_MS) <= now;
                    is_past && self.state.key_marks.is_old(now, known.job)
                }
                false => drawn_ms < self.state.keys_from_ms,
            };
            if self.state.submissions.len() <= MAX_KEYS && !is_over {
                return;
            }
            self.state.submissions.remove(&oldest);
            let after = drawn_ms.saturating_add(1);
            self.state.keys_from_ms = self.state.keys_from_ms.max(after);
        }
    }

    fn goes_by_use(&self) -> bool {
        self.state.cluster_version >= BY_USE_SINCE
    }

    /// Keys drawn before this may have been forgotten.
    fn keys_from_ms(&self) -> u64 {
        if self.goes_by_use() {
            return self.state.keys_from_ms;
        }
        let window = self.now().saturating_sub(KEY_WINDOW_MS);
        self.state.keys_from_ms.max(window)
    }
}
