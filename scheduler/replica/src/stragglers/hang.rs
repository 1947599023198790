//! Detects attempts that have stopped making steps.

use std::collections::BTreeMap;

use berth_types::{Rank, TaskProgress};

use super::baseline::RecentValues;

/// An attempt hangs after this many median step times without a step.
const HANG_FACTOR: f64 = 3.0;
/// Added to the timeout. Reports take up to a second, so a hang is reported within 5 s.
const MARGIN_MS: u64 = 3_500;
/// Step times needed before a hang can be detected.
const MIN_SAMPLES: usize = 3;

/// Tracks an attempt's steps, by the receiver's clock.
#[derive(Clone, Debug, Default)]
pub struct HangDetector {
    step: u64,
    /// When `step` was reported, or when a later pause ended; 0 before the first report.
    active_ms: u64,
    step_times_ms: RecentValues,
    /// The longest time between two advances, so that a job's occasional long steps do not count as hangs.
    longest_gap_ms: u64,
    /// The deadline of each rank's announced pause.
    pauses: BTreeMap<Rank, u64>,
}

impl HangDetector {
    /// Seeds the detector with the expected step time, if it is known.
    pub fn with_step_time(step_us: Option<u64>) -> Self {
        let mut detector = HangDetector::default();
        if let Some(step_us) = step_us {
            for _ in 0..MIN_SAMPLES {
                detector.step_times_ms.push(step_us as f64 / 1000.0);
            }
        }
        detector
    }

    /// Records a rank's progress. The furthest rank's step counts as the attempt's.
    pub fn on_progress(&mut self, now_ms: u64, rank: Rank, progress: &TaskProgress) {
        let was_paused = self.pauses.remove(&rank).is_some();
        if let Some(pause_ms) = progress.pause_ms {
            self.pauses.insert(rank, now_ms.saturating_add(pause_ms));
        } else if was_paused {
            self.active_ms = now_ms;
        }
        if progress.step <= self.step {
            if self.active_ms == 0 {
                // Before the first step, the timeout counts from the first report.
                self.active_ms = now_ms;
            }
            return;
        }
        // A step that includes a pause says nothing about the usual step time.
        if self.active_ms > 0 && !was_paused {
            let took_ms = now_ms.saturating_sub(self.active_ms);
            let steps = progress.step - self.step;
            self.step_times_ms.push(took_ms as f64 / steps as f64);
            self.longest_gap_ms = self.longest_gap_ms.max(took_ms);
        }
        self.step = progress.step;
        self.active_ms = now_ms;
    }

    /// The newest step.
    pub fn step(&self) -> u64 {
        self.step
    }

    /// The newest step, and when it was reported.
    pub fn last_step(&self) -> (u64, u64) {
        (self.step, self.active_ms)
    }

    /// The median step time; 0 if unknown.
    pub fn step_ms(&self) -> u64 {
        self.step_times_ms.median() as u64
    }

    /// The time since the last step, if the attempt counts as hung.
    pub fn hung_for_ms(&self, now_ms: u64) -> Option<u64> {
        (now_ms >= self.deadline_ms()).then(|| now_ms - self.active_ms)
    }

    /// When the attempt counts as hung, unless it makes progress first.
    pub(crate) fn deadline_ms(&self) -> u64 {
        if self.step_times_ms.len() < MIN_SAMPLES {
            return u64::MAX;
        }
        let usual_timeout_ms = (HANG_FACTOR * self.step_times_ms.median()) as u64 + MARGIN_MS;
        let timeout_ms = usual_timeout_ms.max(2 * self.longest_gap_ms);
        let late_ms = self.active_ms.saturating_add(timeout_ms + 1);
        // An announced pause postpones the deadline.
        self.pauses.values().copied().fold(late_ms, u64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at_step(step: u64) -> TaskProgress {
        TaskProgress {
            step,
            ..TaskProgress::default()
        }
    }

    /// The last step is at `1_000 + 10 * step_ms`.
    fn after_ten_steps(step_ms: u64) -> HangDetector {
        let mut detector = HangDetector::default();
        for step in 1..=10 {
            detector.on_progress(1_000 + step * step_ms, Rank(0), &at_step(step));
            detector.on_progress(1_000 + step * step_ms + 5, Rank(1), &at_step(step));
        }
        detector
    }

    #[test]
    fn silence_is_a_hang_after_three_steps_and_a_margin() {
        let detector = after_ten_steps(2_000);
        assert_eq!(detector.step_ms(), 2_000);
        let last_ms = 21_000;
        let timeout_ms = 3 * 2_000 + MARGIN_MS;
        assert_eq!(detector.hung_for_ms(last_ms + timeout_ms), None);
        assert_eq!(
            detector.hung_for_ms(last_ms + timeout_ms + 1),
            Some(timeout_ms + 1)
        );
        assert_eq!(HangDetector::default().hung_for_ms(1_000_000), None);
    }

    #[test]
    fn timeout_before_the_first_step_counts_from_the_first_report() {
        let mut detector = HangDetector::with_step_time(Some(100_000));
        let first_ms = 1_000_000_000;
        detector.on_progress(first_ms, Rank(0), &at_step(0));
        let timeout_ms = 3 * 100 + MARGIN_MS;
        assert_eq!(detector.hung_for_ms(first_ms + timeout_ms), None);
        assert_eq!(
            detector.hung_for_ms(first_ms + timeout_ms + 1),
            Some(timeout_ms + 1)
        );
    }

    #[test]
    fn pause_by_one_rank_suspends_detection() {
        let mut detector = after_ten_steps(100);
        let pause = TaskProgress {
            pause_ms: Some(60_000),
            ..at_step(10)
        };
        detector.on_progress(3_000, Rank(0), &pause);
        // The other ranks only repeat their last step.
        detector.on_progress(3_100, Rank(1), &at_step(10));
        assert_eq!(detector.hung_for_ms(50_000), None);
        assert_eq!(
            detector.hung_for_ms(63_001),
            Some(61_001),
            "the pause exceeded its announced length"
        );
        // If the pause ends in time, the usual timeout of 3.8 s counts from its end.
        detector.on_progress(50_000, Rank(0), &at_step(10));
        assert_eq!(detector.hung_for_ms(53_500), None);
        assert_eq!(detector.hung_for_ms(54_500), Some(4_500));
    }

    #[test]
    fn occasional_long_steps_raise_the_timeout() {
        let mut detector = after_ten_steps(100);
        // This step takes 30 s, and the timeout becomes twice that.
        detector.on_progress(32_000, Rank(0), &at_step(11));
        assert_eq!(detector.hung_for_ms(32_000 + 50_000), None);
        assert_eq!(detector.hung_for_ms(32_000 + 61_000), Some(61_000));
    }
}
