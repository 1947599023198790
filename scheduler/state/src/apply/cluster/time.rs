//! State time is corrected when it does not agree with the masters' clocks.
//!
//! Stamps only ever carry on what state time was, by as much as the leader has seen pass (see `replica::clock`), so no
//! wrong clock makes time jump. What the clocks say instead comes as a command of its own, which moves state time together
//! with everything that is measured in it.

use crate::apply::{Rejection, transition::Transition};

/// 1980: no clock of a running cluster is right that says less. One without a battery often does.
pub const EARLIEST_MS: u64 = 315_532_800_000;

impl Transition<'_> {
    /// How long anything may still last stays as it was.
    pub(in crate::apply) fn set_time(&mut self, now_ms: u64) -> Result<(), Rejection> {
        if now_ms < EARLIEST_MS {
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
            span(now_ms.abs_diff(before))
        );
        self.event("time.set", None, None, text);
        Ok(())
    }
}

/// A length of time for people, such as `24 h 3 min`.
pub(in crate::apply) fn span(ms: u64) -> String {
    let (hours, minutes, seconds) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1_000 % 60);
    match (hours, minutes) {
        (0, 0) if seconds == 0 => format!("{ms} ms"),
        (0, 0) => format!("{seconds} s"),
        (0, _) => format!("{minutes} min {seconds} s"),
        _ => format!("{hours} h {minutes} min"),
    }
}
