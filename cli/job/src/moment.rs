//! Moments as people write them: a date, a time of day, or both, in UTC.

use std::time::{Duration, UNIX_EPOCH};

/// What was written, since the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// With its day.
    At(Duration),
    /// A time of day: today's.
    Today(Duration),
}

/// Reads a moment; `None` if it is none.
pub fn read(text: &str, now: Duration) -> Option<Moment> {
    let today = humantime::format_rfc3339_seconds(UNIX_EPOCH + now).to_string();
    let today = today.split('T').next().unwrap_or_default();
    let parse = |text: String| {
        let at = humantime::parse_rfc3339_weak(&text).ok()?;
        at.duration_since(UNIX_EPOCH).ok()
    };
    // From the whole to what may be left out.
    let whole = [
        text.to_owned(),
        format!("{text}:00"),
        format!("{text} 00:00:00"),
    ];
    let time = [format!("{today} {text}"), format!("{today} {text}:00")];
    let day = whole.into_iter().find_map(parse).map(Moment::At);
    day.or_else(|| time.into_iter().find_map(parse).map(Moment::Today))
}
