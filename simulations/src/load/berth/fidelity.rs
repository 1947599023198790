//! How close the replay of a backup comes to what was recorded.

use std::collections::BTreeMap;
use std::fmt;
use std::path::Path;

use berth_world::workload_sim::Outcome;

use super::{history, job};
use crate::input::InputError;

/// A replay whose mean completion time is off by more than this share says little of the cluster.
const MAX_ERROR: f64 = 0.25;
/// The simulator leaves out what starting and reaping processes takes, which adds up in a queue of very short jobs. So it may also be
/// off by so many seconds, or by so many if that is less than half.
const SLACK_S: (f64, f64) = (2.0, 30.0);

/// The recorded completion times, in milliseconds, by the jobs' keys in the trace.
#[derive(Clone, Debug, Default)]
pub struct Recorded(BTreeMap<String, u64>);

/// Mean completion times of the same jobs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Fidelity {
    /// How many jobs.
    pub jobs: usize,
    /// What happened.
    pub recorded_s: f64,
    /// In the replay.
    pub simulated_s: f64,
}

impl Recorded {
    /// Of a backup's finished jobs.
    ///
    /// # Errors
    /// If the file is damaged or no backup.
    pub fn read(path: &Path) -> Result<Self, InputError> {
        let (_, finished) = history(path)?;
        let times = finished.iter().filter_map(|finished| {
            let job = job(finished).ok()?;
            Some((job.key, finished.ended_ms.saturating_sub(job.submit_ms)))
        });
        Ok(Self(times.collect()))
    }

    /// Over the jobs of a replay that were submitted from this time on, and have ended.
    pub fn beside(&self, outcome: &Outcome, from_ms: u64) -> Fidelity {
        let jobs = outcome.jobs.iter().filter(|job| job.submit_ms >= from_ms);
        let pairs = Vec::from_iter(
            jobs.filter_map(|job| Some([*self.0.get(&job.key)?, job.end_ms? - job.submit_ms])),
        );
        let [recorded_s, simulated_s] = [0, 1].map(|side| {
            pairs
                .iter()
                .map(|pair| pair[side] as f64 / 1000.0)
                .sum::<f64>()
                / pairs.len().max(1) as f64
        });
        Fidelity {
            jobs: pairs.len(),
            recorded_s,
            simulated_s,
        }
    }
}

impl Fidelity {
    /// The share by which the replay is slower; negative if it is faster.
    pub fn error(&self) -> f64 {
        (self.simulated_s - self.recorded_s) / self.recorded_s.max(0.001)
    }

    /// True if conclusions may be drawn from the replay.
    pub fn is_close(&self) -> bool {
        let (share, off_s) = (
            self.error().abs(),
            (self.simulated_s - self.recorded_s).abs(),
        );
        share <= MAX_ERROR || off_s <= SLACK_S.0 || off_s <= SLACK_S.1 && share <= 0.5
    }
}

impl fmt::Display for Fidelity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            jobs,
            recorded_s,
            simulated_s,
        } = self;
        write!(
            f,
            "mean completion time of {jobs} jobs: {simulated_s:.1} s simulated, {recorded_s:.1} s recorded ({:+.0} %)",
            100.0 * self.error()
        )
    }
}
