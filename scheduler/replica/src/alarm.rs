//! The invariant alarm. The shell checks a shared copy of the state off the event loop, and a violation stops this
//! master's planning.

use super::{Effect, Replica};

/// Pause between two checks. A check reads every job and node.
const CHECK_EVERY_MS: u64 = 60_000;

/// The result and schedule of this master's invariant checks.
#[derive(Default)]
pub(super) struct InvariantAlarm {
    /// The first broken invariant.
    pub(super) violation: Option<String>,
    /// The log index of the last state that was given to the shell.
    checked_index: u64,
    /// When the next check is due; `u64::MAX` while one is under way.
    due_ms: u64,
}

impl Replica {
    /// Asks for a check if one is due and the state has changed.
    pub(super) fn request_state_check(&mut self, out: &mut Vec<Effect>) {
        if self.alarm.due_ms <= self.clock.steady_ms && self.alarm.checked_index < self.applied {
            self.alarm.due_ms = u64::MAX;
            self.alarm.checked_index = self.applied;
            out.push(Effect::CheckState(Box::new(self.state.clone())));
        }
    }

    /// A clean check clears the alarm, as after the offending job was cancelled. With `check_every` set the alarm
    /// latches, so that brief violations are seen too.
    pub(super) fn on_state_checked(&mut self, violation: Option<String>) {
        self.alarm.due_ms = self.clock.steady_ms.saturating_add(CHECK_EVERY_MS);
        let is_latched = self.config.check_every > 0 && self.alarm.violation.is_some();
        if !is_latched {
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
