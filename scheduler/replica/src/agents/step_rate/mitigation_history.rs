//! Measures a mitigation's gain by comparing step times before and after it.

use berth_types::Epoch;

use super::{AttemptMonitor, StepRateEvent, TimedStep};
use crate::stragglers::Mitigation;
use berth_state::command::StragglerEvent;

/// The number of steps over which the gain is measured.
const MEASURED_STEPS: u64 = 20;

/// A job's mitigations, across all its attempts.
#[derive(Default)]
pub(super) struct MitigationHistory {
    /// How often the job was moved or restarted because it was slow.
    pub(super) moves: u32,
    /// The latest mitigation, until its gain has been measured.
    latest: Option<AppliedMitigation>,
}

struct AppliedMitigation {
    epoch: Epoch,
    /// Whether the mitigation starts a new attempt.
    is_move: bool,
    /// The mean step time before the mitigation.
    before_ms: f64,
    /// The attempt and the step at which the mitigation took effect.
    measured_from: Option<(Epoch, TimedStep)>,
}

impl MitigationHistory {
    /// True until it is known what the newest mitigation has gained.
    pub(super) fn is_measuring(&self) -> bool {
        self.latest.is_some()
    }

    pub(super) fn record(&mut self, monitor: &AttemptMonitor, mitigation: Mitigation) {
        let is_move = mitigation != Mitigation::Rebalance;
        if is_move {
            self.moves += 1;
        }
        let before_ms = mean_step_ms(monitor.slow_since, monitor.last_step());
        self.latest = before_ms.map(|before_ms| AppliedMitigation {
            epoch: monitor.epoch,
            is_move,
            before_ms,
            measured_from: None,
        });
    }

    /// Returns an event with the latest mitigation's gain, once enough steps have passed.
    pub(super) fn measure_gain(&mut self, monitor: &AttemptMonitor) -> Option<StepRateEvent> {
        let latest = self.latest.as_mut()?;
        let is_stale = match latest.measured_from {
            Some((epoch, _)) => epoch != monitor.epoch,
            None => !latest.is_move && monitor.epoch != latest.epoch,
        };
        if is_stale {
            // Another attempt's step time cannot be attributed to the mitigation.
            self.latest = None;
            return None;
        }
        let is_in_force = if latest.is_move {
            monitor.epoch > latest.epoch && monitor.hang_detector.step() > 0
        } else {
            monitor.pending_split.is_none()
        };
        if !is_in_force {
            return None;
        }

        let last = monitor.last_step();
        let (_, from) = *latest.measured_from.get_or_insert((monitor.epoch, last));
        if last.step < from.step.saturating_add(MEASURED_STEPS) {
            return None;
        }
        let after_ms = mean_step_ms(from, last)?;
        let before_ms = latest.before_ms;
        self.latest = None;
        let text = format!(
            "needs {after_ms:.0} ms for a step since the mitigation, {before_ms:.0} ms before"
        );
        Some((StragglerEvent::Recovered, text))
    }
}

/// The mean step time between two points; `None` if no step lies between them.
fn mean_step_ms(from: TimedStep, to: TimedStep) -> Option<f64> {
    if to.step <= from.step {
        return None;
    }
    Some(to.at_ms.saturating_sub(from.at_ms) as f64 / (to.step - from.step) as f64)
}
