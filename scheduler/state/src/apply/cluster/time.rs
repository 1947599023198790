//! Corrects state time when it disagrees with the masters' clocks.
//!
//! Entry stamps only advance state time by what the leader has seen elapse (see `replica::clock`), so a wrong clock
//! cannot make it jump. A correction is a separate command, which shifts state time together with everything measured
//! in it.

use crate::apply::{Rejection, transition::Transition};

/// The start of 1980. Earlier times are certainly wrong, and typical of a clock without a battery.
pub const MIN_VALID_TIME_MS: u64 = 315_532_800_000;

impl Transition<'_> {
    /// Sets state time, preserving the remaining duration of all limits and back-offs.
    pub(in crate::apply) fn set_time(&mut self, now_ms: u64) -> Result<(), Rejection> {
        if now_ms < MIN_VALID_TIME_MS {
            return Err(Rejection::BadTime(now_ms));
        }
        let before = self.now();
        if now_ms == before {
            return Ok(());
        }
        self.state.set_time(now_ms);
        let direction = if now_ms > before { "forward" } else { "back" };
        let text = format!(
            "the cluster's time was set {direction} by {}, to what the masters' clocks say; limits and back-offs go on as \
             if nothing had happened",
            duration_text(now_ms.abs_diff(before))
        );
        self.event("time.set", None, None, text);
        Ok(())
    }
}

/// Formats a duration, such as `24 h 3 min`.
pub(in crate::apply) fn duration_text(ms: u64) -> String {
    let hours = ms / 3_600_000;
    let minutes = ms / 60_000 % 60;
    let seconds = ms / 1_000 % 60;
    match (hours, minutes) {
        (0, 0) if seconds == 0 => format!("{ms} ms"),
        (0, 0) => format!("{seconds} s"),
        (0, _) => format!("{minutes} min {seconds} s"),
        _ => format!("{hours} h {minutes} min"),
    }
}
