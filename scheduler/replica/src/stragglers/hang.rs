//! Whether an attempt still makes steps.

use std::collections::BTreeMap;

use berth_types::{Rank, TaskProgress};

use super::baseline::Recent;

/// No step for so many times as long as one usually takes is a hang.
const STEPS: f64 = 3.0;
/// On top of that. Reports take up to a second, so a hang is told within 5 s.
const MARGIN_MS: u64 = 3_500;
/// Advances seen before silence means anything.
const KNOWN: usize = 3;

/// The steps of an attempt, by the clock of whoever hears of them.
#[derive(Clone, Debug, Default)]
pub struct Beat {
    step: u64,
    /// When that was heard, or when the last pause ended since.
    at_ms: u64,
    each_ms: Recent,
    /// Longest time between two advances: what a job does now and then is no hang.
    longest_ms: u64,
    /// Ranks that do something else, and until when at most.
    pauses: BTreeMap<Rank, u64>,
}

impl Beat {
    /// An attempt whose steps should take so long, if that is known.
    pub fn expecting(step_us: Option<u64>) -> Self {
        let mut beat = Beat::default();
        if let Some(step_us) = step_us {
            (0..KNOWN).for_each(|_| beat.each_ms.push(step_us as f64 / 1000.0));
        }
        beat
    }

    /// A rank said how far it is. The furthest rank's step is the attempt's.
    pub fn hear(&mut self, now_ms: u64, rank: Rank, progress: &TaskProgress) {
        let paused = self.pauses.remove(&rank).is_some();
        if let Some(pause_ms) = progress.pause_ms {
            self.pauses.insert(rank, now_ms.saturating_add(pause_ms));
        } else if paused {
            self.at_ms = now_ms;
        }
        if progress.step <= self.step {
            if self.at_ms == 0 {
                // Its first word, before its first step: silence counts from here.
                self.at_ms = now_ms;
            }
            return;
        }
        if self.at_ms > 0 && !paused {
            let took_ms = now_ms.saturating_sub(self.at_ms);
            let steps = progress.step - self.step;
            self.each_ms.push(took_ms as f64 / steps as f64);
            self.longest_ms = self.longest_ms.max(took_ms);
        }
        (self.step, self.at_ms) = (progress.step, now_ms);
    }

    /// The newest step.
    pub fn step(&self) -> u64 {
        self.step
    }

    /// The newest step, and when it was heard of.
    pub fn last(&self) -> (u64, u64) {
        (self.step, self.at_ms)
    }

    /// What a step usually takes; 0 if that is not known.
    pub fn step_ms(&self) -> u64 {
        self.each_ms.median() as u64
    }

    /// For how long there has been no step, if that is longer than can be.
    pub fn hangs(&self, now_ms: u64) -> Option<u64> {
        (now_ms >= self.hangs_from_ms()).then(|| now_ms - self.at_ms)
    }

    /// From when on it hangs, unless it is heard of before.
    pub(crate) fn hangs_from_ms(&self) -> u64 {
        if self.each_ms.len() < KNOWN {
            return u64::MAX;
        }
        let usual_ms = (STEPS * self.each_ms.median()) as u64 + MARGIN_MS;
        let late_ms = self
            .at_ms
            .saturating_add(usual_ms.max(2 * self.longest_ms) + 1);
        self.pauses.values().copied().fold(late_ms, u64::max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(step: u64) -> TaskProgress {
        TaskProgress {
            step,
            ..TaskProgress::default()
        }
    }

    fn beat(step_ms: u64) -> Beat {
        let mut beat = Beat::default();
        for step in 1..=10 {
            beat.hear(1_000 + step * step_ms, Rank(0), &at(step));
            beat.hear(1_000 + step * step_ms + 5, Rank(1), &at(step));
        }
        beat
    }

    #[test]
    fn silence_is_a_hang_after_three_steps_and_a_margin() {
        let beat = beat(2_000);
        assert_eq!(beat.step_ms(), 2_000);
        let last_ms = 21_000;
        assert_eq!(beat.hangs(last_ms + 9_500), None);
        assert_eq!(beat.hangs(last_ms + 9_501), Some(9_501));
        assert_eq!(Beat::default().hangs(1_000_000), None);
    }

    #[test]
    fn an_attempt_that_counts_from_0_does_not_hang_before_its_first_step() {
        let mut beat = Beat::expecting(Some(100_000));
        let first_ms = 1_000_000_000;
        beat.hear(first_ms, Rank(0), &at(0));
        assert_eq!(beat.hangs(first_ms + 3_800), None);
        assert_eq!(beat.hangs(first_ms + 3_801), Some(3_801));
    }

    #[test]
    fn a_rank_that_pauses_speaks_for_all_until_it_goes_on() {
        let mut beat = beat(100);
        let pause = TaskProgress {
            pause_ms: Some(60_000),
            ..at(10)
        };
        beat.hear(3_000, Rank(0), &pause);
        // The others only repeat where they are.
        beat.hear(3_100, Rank(1), &at(10));
        assert_eq!(beat.hangs(50_000), None);
        assert_eq!(beat.hangs(63_001), Some(61_001), "it paused for too long");
        beat.hear(50_000, Rank(0), &at(10));
        assert_eq!(beat.hangs(53_500), None);
        assert_eq!(beat.hangs(54_500), Some(4_500));
    }

    #[test]
    fn what_a_job_does_now_and_then_is_no_hang() {
        let mut beat = beat(100);
        beat.hear(32_000, Rank(0), &at(11));
        assert_eq!(beat.hangs(32_000 + 50_000), None);
        assert_eq!(beat.hangs(32_000 + 61_000), Some(61_000));
    }
}
