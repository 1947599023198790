//! Draws the agent's episodes from a site's history.

use std::hash::{DefaultHasher, Hash, Hasher};

use berth_rl::Episode;
use berth_scaling::random::ScalingRng;
use berth_world::workload_sim::{JobTruth, SimSettings};

use crate::agent::EpisodeSource;
use crate::workloads::recorded::{jitter_arrivals, scale_arrival_rate, with_jobs};

const WINDOW_JOBS: usize = 2_500;
/// The range of arrival rate factors. The agent should still do well when the cluster gets busier or quieter.
const MIN_LOAD: f64 = 0.85;
pub(super) const MAX_LOAD: f64 = 1.15;
const RNG_STREAM: u64 = 18;

/// Random runs of consecutive GPU jobs, each at its own load.
pub(super) struct HistoryWindows(SimSettings);

impl HistoryWindows {
    pub(super) fn new(history: &SimSettings) -> Self {
        let mut jobs = history.trace.jobs.clone();
        jobs.retain(|job| job.spec.min_milligpu() > 0 && matches!(job.truth, JobTruth::Rigid(_)));
        Self(with_jobs(history, jobs))
    }
}

impl EpisodeSource for HistoryWindows {
    fn episode(&self, number: u64) -> anyhow::Result<Episode> {
        let Self(history) = self;
        let all = &history.trace.jobs;
        let mut rng = ScalingRng::new(number, RNG_STREAM);
        let count = all.len().min(WINDOW_JOBS);
        let first = rng.index(all.len() - count + 1);
        let mut jobs = all[first..first + count].to_vec();
        for job in &mut jobs {
            job.submit_ms = job.submit_ms.saturating_sub(all[first].submit_ms);
        }
        let window = with_jobs(
            history,
            scale_arrival_rate(jobs, rng.log_uniform(MIN_LOAD, MAX_LOAD)),
        );
        // The lean mode may leave out every job of a window.
        Ok(Episode::new(&jitter_arrivals(&window, number)).or_else(|_| Episode::new(history))?)
    }

    fn fingerprint(&self) -> String {
        let mut hasher = DefaultHasher::new();
        for job in &self.0.trace.jobs {
            format!("{job:?}").hash(&mut hasher);
        }
        format!("history {:016x}", hasher.finish())
    }
}
