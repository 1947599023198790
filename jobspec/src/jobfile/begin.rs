//! `begin`: the earliest start of a job.

use std::time::Duration;

use berth_types::Fault;

use super::Submitter;
use super::reader::{Table, clip};
use super::units;
use crate::timestamp::{self, Nearest, NoMoment};

/// Milliseconds since the epoch; 0 for at once.
pub(super) fn read_begin(
    table: &Table<'_>,
    submitter: &Submitter<'_>,
    faults: &mut Vec<Fault>,
) -> u64 {
    let Some(text) = table.text("begin", faults) else {
        return 0;
    };
    match earliest(text.trim(), submitter) {
        Ok(at) => u64::try_from(at.as_millis()).unwrap_or(u64::MAX),
        Err(NoMoment { what, hint }) => {
            let what = format!("`{}` {what}", clip(text.trim()).escape_debug());
            faults.push(Fault::new(table.path("begin"), what, hint));
            0
        }
    }
}

/// A span from now on, or a moment. A time of day that is over today is tomorrow's.
fn earliest(text: &str, submitter: &Submitter<'_>) -> Result<Duration, NoMoment> {
    let now = submitter.now;
    // Slurm counts in seconds.
    let span = match text.strip_prefix("now").map(str::trim_start) {
        Some("") => return Ok(Duration::ZERO),
        Some(rest) => match rest.strip_prefix('+').map(str::trim_start) {
            Some(seconds) if seconds.parse::<u64>().is_ok() => {
                units::duration_ms(&format!("{seconds}s")).ok()
            }
            span => span.and_then(|span| units::duration_ms(span).ok()),
        },
        None => units::duration_ms(text).ok(),
    };
    // `20:00:00` is a time of day, and `0:30:00` a span: only a clock has two digits everywhere.
    let is_like_a_clock = text.split(':').all(|part| part.len() == 2);
    match (timestamp::read(text, now, Nearest::Next, submitter.files), span) {
        (Ok(Some(at)), span) if span.is_none() || is_like_a_clock => Ok(at),
        (_, Some(ms)) => Ok(now + Duration::from_millis(ms)),
        (Err(wrong), None) => Err(wrong),
        (Ok(_), None) => Err(NoMoment {
            what: "is no time".to_owned(),
            hint: "a duration such as \"2h\", a time in UTC such as \"20:00\", or one with a zone such as \"2026-12-24 20:00 Europe/Berlin\"".to_owned(),
        }),
    }
}
