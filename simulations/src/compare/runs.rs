//! Runs every combination of policy and seed in parallel.

use berth_types::FinalOutcome;
use berth_world::workload_sim::{OccupancyPoint, SimOutcome, TimelineSpan};
use thiserror::Error;

use crate::experiment::{PreparedWorkload, RunReport, measure};
use crate::output::{InterruptFlag, ProgressReporter};
use crate::parallel::{WorkProgress, in_parallel};

/// Time series are downsampled to at most this many points.
const SERIES_POINTS: usize = 500;

#[derive(Clone, Copy, Debug)]
pub struct ComparisonPlan<'p> {
    /// One workload for each policy.
    pub workloads: &'p [PreparedWorkload],
    pub policies: &'p [String],
    /// Number of seeds per policy, starting at 0.
    pub seeds: u64,
    /// 0 means one thread per core.
    pub threads: usize,
}

#[derive(Clone, Debug)]
pub struct FinishedRun {
    /// The policy's name as given on the command line.
    pub policy: String,
    pub seed: u64,
    pub report: RunReport,
    pub plot_data: PlotData,
}

#[derive(Clone, Debug, Default)]
pub struct PlotData {
    /// Job completion times, sorted.
    pub jct_s: Vec<f64>,
    pub series: Vec<SeriesPoint>,
    /// GPU allocations; empty except for the first seed.
    pub timeline: Vec<TimelineSpan>,
}

#[derive(Clone, Copy, Debug)]
pub struct SeriesPoint {
    pub at_s: f64,
    pub pending_jobs: f64,
    pub allocated_share: f64,
}

#[derive(Clone, Debug, Error)]
#[error("{policy} with seed {seed}: {reason}")]
pub struct RunFailure {
    /// The policy's name as given on the command line.
    pub policy: String,
    pub seed: u64,
    pub reason: String,
}

impl ComparisonPlan<'_> {
    /// Runs everything, or until Ctrl-C, which discards the runs in progress. Results are ordered by policy and seed,
    /// whatever the number of threads.
    pub fn run_all(&self, interrupt: &InterruptFlag) -> (Vec<FinishedRun>, Vec<RunFailure>) {
        let mut cases: Vec<(&String, u64)> = Vec::new();
        for policy in self.policies {
            cases.extend((0..self.seeds).map(|seed| (policy, seed)));
        }
        let mut bar = ProgressReporter::new(cases.len() as u64, "runs");
        let work = |index: usize, run_progress: &WorkProgress| {
            let (policy, seed) = cases[index];
            self.run_one(policy, seed, interrupt, run_progress)
        };
        let results = in_parallel(self.threads, cases.len(), interrupt, &mut bar, work);

        let mut finished = Vec::new();
        let mut failed = Vec::new();
        for (index, result) in results {
            let (policy, seed) = cases[index];
            match result.flatten() {
                Ok(run) => finished.push(run),
                Err(reason) => failed.push(RunFailure {
                    policy: policy.clone(),
                    seed,
                    reason,
                }),
            }
        }
        (finished, failed)
    }

    fn run_one(
        &self,
        name: &str,
        seed: u64,
        interrupt: &InterruptFlag,
        run_progress: &WorkProgress,
    ) -> Result<FinishedRun, String> {
        let index = self.policies.iter().position(|policy| policy == name);
        let workload = index.and_then(|index| self.workloads.get(index));
        let mut workload = workload.ok_or("no workload")?.clone();
        let mut policy = workload.policy(name).map_err(|error| error.to_string())?;
        workload.config.timeline = seed == 0;
        let measured = measure(&workload, policy.as_mut(), seed, &mut |progress| {
            run_progress.set(progress.finished, progress.jobs);
            interrupt.control_flow()
        })
        .map_err(|error| error.to_string())?;
        Ok(FinishedRun {
            policy: name.to_owned(),
            seed,
            plot_data: PlotData::new(&measured.outcome),
            report: RunReport::new(&measured, &workload, false),
        })
    }
}

impl PlotData {
    fn new(outcome: &SimOutcome) -> Self {
        let mut jct_s = Vec::new();
        for job in &outcome.jobs {
            if let Some(end_ms) = job.end_ms
                && job.outcome != Some(FinalOutcome::Rejected)
            {
                jct_s.push(end_ms.saturating_sub(job.submit_ms) as f64 / 1_000.0);
            }
        }
        jct_s.sort_by(f64::total_cmp);
        let points = outcome.series.points();
        let step = points.len().div_ceil(SERIES_POINTS).max(1);
        Self {
            jct_s,
            series: points.chunks(step).map(average).collect(),
            timeline: outcome.timeline.clone(),
        }
    }
}

/// Averages consecutive points, of which there must be at least one.
fn average(points: &[OccupancyPoint]) -> SeriesPoint {
    let pending: f64 = points.iter().map(|point| point.waiting).sum();
    let used: f64 = points.iter().map(|point| point.used_milligpu).sum();
    let total = used + points.iter().map(|point| point.free_milligpu).sum::<f64>();
    SeriesPoint {
        at_s: points[0].at_ms as f64 / 1_000.0,
        pending_jobs: pending / points.len() as f64,
        allocated_share: if total > 0.0 { used / total } else { 0.0 },
    }
}
