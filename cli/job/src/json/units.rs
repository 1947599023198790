//! Times and amounts as scripts get them.

use std::time::{Duration, UNIX_EPOCH};

/// 9999-12-31: the last moment that RFC 3339 can write.
const LAST_MS: u64 = 253_402_300_799_000;

/// RFC 3339 in UTC, with milliseconds.
pub fn rfc3339(ms: u64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(ms.min(LAST_MS));
    humantime::format_rfc3339_millis(at).to_string()
}

/// Seconds, for scripts.
pub fn seconds(ms: u64) -> f64 {
    ms as f64 / 1000.0
}

pub(super) fn gpus(milligpu: u64) -> f64 {
    milligpu as f64 / 1000.0
}
