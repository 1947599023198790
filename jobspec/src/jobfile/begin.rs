//! `begin`: the earliest start of a job.

use std::time::Duration;

use berth_types::ValidationError;

use super::SubmitterContext;
use super::reader::{KeyReader, truncate};
use super::units;
use crate::timestamp::{self, TimeOccurrence, TimestampError};

/// Returns milliseconds since the Unix epoch, or 0 to start immediately.
pub(super) fn read_begin(
    table: &KeyReader<'_>,
    submitter: &SubmitterContext<'_>,
    errors: &mut Vec<ValidationError>,
) -> u64 {
    let Some(text) = table.string("begin", errors) else {
        return 0;
    };
    match parse_start_time(text.trim(), submitter) {
        Ok(time) => u64::try_from(time.as_millis()).unwrap_or(u64::MAX),
        Err(TimestampError { message, hint }) => {
            let message = format!("`{}` {message}", truncate(text.trim()).escape_debug());
            errors.push(ValidationError::new(table.path("begin"), message, hint));
            0
        }
    }
}

/// Parses a delay from now, or an absolute time. A time of day that has already passed means tomorrow.
fn parse_start_time(
    text: &str,
    submitter: &SubmitterContext<'_>,
) -> Result<Duration, TimestampError> {
    let now = submitter.now;
    // As in Slurm, a bare number after `now+` is in seconds.
    let delay = match text.strip_prefix("now").map(str::trim_start) {
        Some("") => return Ok(Duration::ZERO),
        Some(rest) => match rest.strip_prefix('+').map(str::trim_start) {
            Some(seconds) if seconds.parse::<u64>().is_ok() => {
                units::duration_ms(&format!("{seconds}s")).ok()
            }
            delay => delay.and_then(|delay| units::duration_ms(delay).ok()),
        },
        None => units::duration_ms(text).ok(),
    };
    // `20:00:00` is a time of day and `0:30:00` a duration: only a time of day has two digits in every part.
    let looks_like_clock = text.split(':').all(|part| part.len() == 2);
    match (timestamp::parse(text, now, TimeOccurrence::Next, submitter.files), delay) {
        (Ok(Some(time)), delay) if delay.is_none() || looks_like_clock => Ok(time),
        (_, Some(ms)) => Ok(now + Duration::from_millis(ms)),
        (Err(error), None) => Err(error),
        (Ok(_), None) => Err(TimestampError {
            message: "is no time".to_owned(),
            hint: "a duration such as \"2h\", a time in UTC such as \"20:00\", or one with a zone such as \"2026-12-24 20:00 Europe/Berlin\"".to_owned(),
        }),
    }
}
