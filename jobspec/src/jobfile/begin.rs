//! `begin`: the earliest start of a job.

use std::time::Duration;

use berth_types::ValidationError;

use super::SubmitterContext;
use super::reader::{KeyReader, truncate};
use super::units;
use crate::timestamp::{self, TimeOccurrence, TimestampError};

const FORMAT_HINT: &str = "a duration such as \"2h\", a time in UTC such as \"20:00\", \
    or one with a zone such as \"2026-12-24 20:00 Europe/Berlin\"";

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

/// Parses a delay from now, or an absolute time, into the time since the Unix epoch; zero for a plain `now`. A time of
/// day that has already passed means tomorrow.
fn parse_start_time(
    text: &str,
    submitter: &SubmitterContext<'_>,
) -> Result<Duration, TimestampError> {
    let now = submitter.now;
    let delay = match text.strip_prefix("now").map(str::trim_start) {
        Some("") => return Ok(Duration::ZERO),
        Some(rest) => parse_offset_ms(rest),
        None => units::duration_ms(text).ok(),
    };
    // `20:00:00` is a time of day and `0:30:00` a duration: only a time of day has two digits in every part.
    let looks_like_clock = text.split(':').all(|part| part.len() == 2);
    let absolute = timestamp::parse(text, now, TimeOccurrence::Next, submitter.files);
    match (absolute, delay) {
        (Ok(Some(time)), _) if delay.is_none() || looks_like_clock => Ok(time),
        (_, Some(ms)) => Ok(now + Duration::from_millis(ms)),
        (Err(error), None) => Err(error),
        (Ok(_), None) => Err(TimestampError {
            message: "is not a time".to_owned(),
            hint: FORMAT_HINT.to_owned(),
        }),
    }
}

/// Parses the `+2h` of `now+2h`. As in Slurm, a bare number is in seconds.
fn parse_offset_ms(text: &str) -> Option<u64> {
    let delay = text.strip_prefix('+')?.trim_start();
    if delay.parse::<u64>().is_ok() {
        return units::duration_ms(&format!("{delay}s")).ok();
    }
    units::duration_ms(delay).ok()
}
