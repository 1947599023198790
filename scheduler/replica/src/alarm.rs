//! The invariant alarm. The shell checks a shared copy of the state off the event loop, and a violation stops this master's planning.

use super::{Effect, Replica};

/// Pause between two checks. A check reads every job and node.
const CHECK_EVERY_MS: u64 = 60_000;

/// What this master's own checks have found.
#[derive(Default)]
pub(super) struct Alarm {
    /// The first broken invariant.
    pub(super) violation: Option<String>,
    /// The log index of the last state that was given to the shell.
    checked: u64,
    /// When the next check is due; never while one is under way.
    due_ms: u64,
}

impl Replica {
    /// Asks for a check if one is due and the state has changed.
    pub(super) fn ask_for_check(&mut self, out: &mut Vec<Effect>) {
        if self.alarm.due_ms <= self.clock.steady_ms && self.alarm.checked < self.applied {
            (self.alarm.due_ms, self.alarm.checked) = (u64::MAX, self.applied);
            out.push(Effect::CheckState(Box::new(self.state.clone())));
        }
    }

    /// A clean check ends the alarm, as after the job at fault was cancelled. Whoever sets `check_every` wants to see brief ones, too.
    pub(super) fn on_state_checked(&mut self, violation: Option<String>) {
        self.alarm.due_ms = self.clock.steady_ms.saturating_add(CHECK_EVERY_MS);
        if self.config.check_every == 0 || self.alarm.violation.is_none() {
            self.alarm.violation = violation;
        }
    }

    /// Checks on the event loop, if `check_every` asks for that.
    pub(super) fn check_entry(&mut self, index: u64) {
        let every = self.config.check_every;
        if every > 0 && index.is_multiple_of(every) && self.alarm.violation.is_none() {
            self.alarm.violation = self.state.first_violation();
        }
    }
}
