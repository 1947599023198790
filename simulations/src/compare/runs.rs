//! Runs every combination of policy and seed in parallel, and keeps the data that the plots need.

use berth_types::FinalOutcome;
use berth_world::workload_sim::{OccupancyPoint, SimOutcome, TimelineSpan};
use thiserror::Error;

use crate::experiment::{PreparedWorkload, RunReport, measure};
use crate::runner::{ExperimentRunner, FinishedCase};

/// Time series are downsampled to at most this many points.
const SERIES_POINTS: usize = 500;

struct ComparisonCase<'c> {
    workload: &'c PreparedWorkload,
    policy: &'c str,
    seed: u64,
}

/// Ordered by policy and seed.
#[derive(Default)]
pub(super) struct ComparisonRuns {
    pub(super) finished: Vec<FinishedRun>,
    pub(super) failed: Vec<RunFailure>,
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

/// Runs each policy on its workload, with the seeds below `seeds`.
pub(super) fn run_all(
    runner: &ExperimentRunner,
    workloads: &[PreparedWorkload],
    policies: &[String],
    seeds: u64,
) -> ComparisonRuns {
    let mut cases: Vec<ComparisonCase<'_>> = Vec::new();
    for (workload, policy) in workloads.iter().zip(policies) {
        cases.extend((0..seeds).map(|seed| ComparisonCase {
            workload,
            policy,
            seed,
        }));
    }
    let results = runner.run_each(&cases, |case, run_progress| {
        let mut workload = case.workload.clone();
        let mut policy = workload.policy(case.policy)?;
        // Only the first seed gets a Gantt chart.
        workload.config.timeline = case.seed == 0;
        let measured = measure(&workload, policy.as_mut(), case.seed, &mut |progress| {
            run_progress.set(progress.finished, progress.jobs);
            runner.interrupt.control_flow()
        })?;
        Ok(FinishedRun {
            policy: case.policy.to_owned(),
            seed: case.seed,
            plot_data: PlotData::new(&measured.outcome),
            report: RunReport::new(&measured, &workload),
        })
    });

    let mut runs = ComparisonRuns::default();
    for FinishedCase { case, result } in results {
        match result {
            Ok(run) => runs.finished.push(run),
            Err(error) => runs.failed.push(RunFailure {
                policy: case.policy.to_owned(),
                seed: case.seed,
                reason: error.to_string(),
            }),
        }
    }
    runs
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
