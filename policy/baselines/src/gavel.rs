//! `gavel`: a linear program assigns time shares of GPU models, which jobs receive in rounds.
//!
//! Source: Narayanan, Santhanam, Kazhamiaka, Phanishayee and Zaharia, "Heterogeneity-Aware Cluster Scheduling Policies
//! for Deep Learning Workloads", OSDI 2020, sections 4.1 and 5. The program gives the fraction of time that each job
//! should run on each GPU model. Each round runs the jobs that are furthest below their share (figure 5 there).
//! `objective=max-sum` maximises the total steps per second, and `objective=las` the smallest normalised throughput
//! (least attained service, section 4.1).
//!
//! A *kind* is an index into the fleet's classes of equal GPUs. A *pinned* job must not change in this round.
//!
//! Deviations:
//! - Identical jobs (same speeds, same GPU count) get equal shares. The program then has many optima: the paper's
//!   interior-point solver finds a symmetric one, whereas a simplex method would favour some jobs.
//! - As in the implementation that the Sia artifact compares with, an unplaced job keeps no share of the elapsed time,
//!   and GPUs are handed out in node order, so a job may span more nodes than it needs.
//! - Jobs other than a single gang of one-GPU workers are left to the planner, after the others. Elastic jobs get their
//!   minimum size.
//! - A running job of unknown speed keeps its GPUs until it ends.
//! - Received time is not replicated, so a new leader counts afresh.

use std::collections::BTreeMap;

use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::fleet::{
    DecisionTimer, GpuFleet, PlacementStrategy, TargetAllocation, place_jobs, transition_bundles,
    unplaced_bundles, waits_for_capacity,
};
use berth_policy::options::{PolicyNameError, PolicyOptions};
use berth_types::JobId;
use microlp::{ComparisonOp, LinearExpr, OptimizationDirection, Problem, SolveOutcome, Variable};
use rand_chacha::ChaCha8Rng;

use crate::proposals::{configuration, min_gpus, sizing_proposal};

/// Steps per second of a job that cannot run on a kind, so that the program has an entry for it.
const INFEASIBLE_SPEED: f64 = 0.1;
/// Shares are rounded to multiples of the inverse of this.
const SHARE_RESOLUTION: f64 = 1e5;
/// Multiplies the share of a job that has received no time yet, so that it goes first.
const UNSERVED_BOOST: f64 = 1e9;

const DEFAULT_INTERVAL_MS: u64 = 360_000;

const WAIT_REASON: &str = "other jobs are further below their share in this round";

/// The quantity that the linear program maximises.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GavelObjective {
    /// The sum of steps per second.
    #[default]
    MaxSum,
    /// The smallest normalised throughput (least attained service).
    Las,
}

/// The `gavel` policy.
#[derive(Debug)]
pub struct Gavel {
    objective: GavelObjective,
    timer: DecisionTimer,
    /// Time received, by job and kind.
    received_ms: BTreeMap<JobId, Vec<f64>>,
    /// Time received by all past and present jobs, by kind.
    total_ms: Vec<f64>,
}

/// A job with its row of the program.
struct ThroughputRow {
    /// Index into [`GpuFleet::jobs`].
    index: usize,
    job: JobId,
    gpus: u32,
    /// Steps per second by kind.
    speeds: Vec<f64>,
}

/// Identical jobs, which share one row of the program.
struct JobClass<'r> {
    row: &'r ThroughputRow,
    count: f64,
}

/// A job's claim to one kind of GPU in this round.
struct KindClaim {
    /// Index into [`GpuFleet::jobs`].
    index: usize,
    kind: usize,
    /// The fraction of its time that the job should run on this kind.
    share: f64,
    /// `share`, divided by the fraction of the kind's time that the job has received.
    priority: f64,
}

impl Default for Gavel {
    fn default() -> Self {
        Self {
            objective: GavelObjective::MaxSum,
            timer: DecisionTimer::new(DEFAULT_INTERVAL_MS),
            received_ms: BTreeMap::new(),
            total_ms: Vec::new(),
        }
    }
}

impl Gavel {
    /// Reads the options `objective` (`max-sum` or `las`) and `interval` (seconds).
    pub fn from_options(options: &mut PolicyOptions) -> Result<Self, PolicyNameError> {
        let names = [
            ("max-sum", GavelObjective::MaxSum),
            ("las", GavelObjective::Las),
        ];
        let interval_s: u64 = options.number("interval", DEFAULT_INTERVAL_MS / 1000, 0..=86_400)?;
        Ok(Self {
            objective: options.choice("objective", &names)?,
            timer: DecisionTimer::new(interval_s * 1000),
            ..Self::default()
        })
    }

    /// Forgets the jobs that have ended. New jobs count as if they had received half a round of each kind.
    fn sync_jobs(&mut self, fleet: &GpuFleet<'_>) {
        self.total_ms.resize(fleet.kinds.len(), 0.0);
        self.received_ms
            .retain(|job, _| fleet.position(*job).is_some());
        let half = self.timer.interval_ms().max(1) as f64 / 2.0;
        for job in &fleet.jobs {
            let total = &mut self.total_ms;
            let received = self.received_ms.entry(job.job.id).or_insert_with(|| {
                total.iter_mut().for_each(|total| *total += half);
                Vec::new()
            });
            received.resize(fleet.kinds.len(), half);
        }
    }

    /// Returns all claims: those furthest below their share first, then those with the larger share.
    fn ranked_claims(&self, rows: &[ThroughputRow], shares: &[Vec<f64>]) -> Vec<KindClaim> {
        let mut claims = Vec::with_capacity(rows.len() * self.total_ms.len());
        for (kind, total_ms) in self.total_ms.iter().enumerate() {
            for (row, job_shares) in rows.iter().zip(shares) {
                let share = job_shares[kind];
                let received_ms = self.received_ms.get(&row.job).map_or(0.0, |ms| ms[kind]);
                let fraction = received_ms / total_ms.max(1.0);
                let priority = if fraction > 0.0 {
                    share / fraction
                } else {
                    share * UNSERVED_BOOST
                };
                claims.push(KindClaim {
                    index: row.index,
                    kind,
                    share,
                    priority,
                });
            }
        }
        // The sort is stable, so ties stay ordered by kind and submission.
        claims.sort_by(|a, b| {
            let by_priority = b.priority.total_cmp(&a.priority);
            by_priority.then(b.share.total_cmp(&a.share))
        });
        claims
    }
}

impl Policy for Gavel {
    fn name(&self) -> &str {
        "gavel"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let due = self.timer.restart_if_due(view.now_ms);
        let mut proposal = sizing_proposal(&self.timer);
        if !due {
            return proposal;
        }
        let fleet = GpuFleet::from_view(view).pin_unprofiled();
        self.sync_jobs(&fleet);
        let rows = throughput_rows(&fleet);
        let capacity: Vec<u32> = fleet.kinds.iter().map(|kind| kind.gpus()).collect();
        let shares = time_shares(&rows, &capacity, self.objective);

        // Pinned jobs keep their GPUs, and the rest go to the most urgent claims that fit.
        let mut free = capacity;
        let mut chosen: Vec<(usize, TargetAllocation)> = Vec::new();
        let mut placed = vec![false; fleet.jobs.len()];
        for (index, job) in fleet.jobs.iter().enumerate().filter(|(_, job)| job.pinned) {
            if let Some((kind, gpus)) = job.kind_and_gpus() {
                free[kind] = free[kind].saturating_sub(gpus);
                chosen.push((index, TargetAllocation { kind, gpus }));
            }
            placed[index] = true;
        }
        for KindClaim { index, kind, .. } in self.ranked_claims(&rows, &shares) {
            let job = &fleet.jobs[index];
            let gpus = min_gpus(job);
            let suits = job.suits(&fleet.kinds[kind]);
            if !placed[index] && suits && gpus <= free[kind] {
                free[kind] -= gpus;
                placed[index] = true;
                chosen.push((index, TargetAllocation { kind, gpus }));
                let interval = self.timer.interval_ms().max(1) as f64;
                self.total_ms[kind] += interval;
                if let Some(received) = self.received_ms.get_mut(&job.job.id) {
                    received[kind] += interval;
                }
            }
        }

        let placements = place_jobs(&fleet, &chosen, PlacementStrategy::FirstFit);
        proposal.bundles = transition_bundles(&fleet, &placements, |_| String::new());
        let waits = waits_for_capacity(&fleet, &placements, chosen.iter().map(|(job, _)| *job));
        proposal
            .bundles
            .extend(unplaced_bundles(&fleet, &placements, waits, WAIT_REASON));
        proposal
    }
}

/// Jobs that may run in this round, with their speeds.
fn throughput_rows(fleet: &GpuFleet<'_>) -> Vec<ThroughputRow> {
    let mut rows = Vec::new();
    for (index, job) in fleet.jobs.iter().enumerate().filter(|(_, job)| !job.pinned) {
        let gpus = min_gpus(job);
        let speed = job.estimate.and_then(|estimate| estimate.speed.as_ref());
        let speeds = fleet.kinds.iter().map(|kind| {
            if gpus > kind.gpus() || !job.suits(kind) {
                return INFEASIBLE_SPEED;
            }
            // A job of unknown speed counts as equally fast on every kind.
            let Some(speed) = speed else { return 1.0 };
            speed
                .steps_per_s(&configuration(kind, gpus))
                .unwrap_or(INFEASIBLE_SPEED)
        });
        rows.push(ThroughputRow {
            index,
            job: job.job.id,
            gpus,
            speeds: speeds.collect(),
        });
    }
    rows
}

/// The share of its time that each job should run on each kind.
fn time_shares(
    rows: &[ThroughputRow],
    capacity: &[u32],
    objective: GavelObjective,
) -> Vec<Vec<f64>> {
    let mut classes: Vec<JobClass<'_>> = Vec::new();
    let mut class_of: Vec<usize> = Vec::with_capacity(rows.len());
    for row in rows {
        let class = classes
            .iter()
            .position(|class| class.row.speeds == row.speeds && class.row.gpus == row.gpus)
            .unwrap_or(classes.len());
        if class == classes.len() {
            classes.push(JobClass { row, count: 0.0 });
        }
        classes[class].count += 1.0;
        class_of.push(class);
    }

    let Some(totals) = solve(&classes, capacity, objective) else {
        return vec![vec![0.0; capacity.len()]; rows.len()];
    };
    let round =
        |share: f64| ((share * SHARE_RESOLUTION).round() / SHARE_RESOLUTION).clamp(0.0, 1.0);
    let per_job = |class: usize| -> Vec<f64> {
        let count = classes[class].count;
        totals[class].iter().map(|sum| round(sum / count)).collect()
    };
    class_of.into_iter().map(per_job).collect()
}

/// Returns the total shares of each class of identical jobs. `None` means that the solver failed, since the program is
/// always feasible.
fn solve(
    classes: &[JobClass<'_>],
    capacity: &[u32],
    objective: GavelObjective,
) -> Option<Vec<Vec<f64>>> {
    let mut problem = Problem::new(OptimizationDirection::Maximize);
    let coefficient = |speed: f64| match objective {
        GavelObjective::MaxSum => speed,
        // Only `min_share`, which is added below, is maximised.
        GavelObjective::Las => 0.0,
    };
    let variables: Vec<Vec<Variable>> = classes
        .iter()
        .map(|JobClass { row, count }| {
            let speeds = row.speeds.iter();
            speeds
                .map(|speed| problem.add_var(coefficient(*speed), (0.0, *count)))
                .collect()
        })
        .collect();

    // No job runs for more than all of its time.
    for (by_kind, class) in variables.iter().zip(classes) {
        let mut sum = LinearExpr::empty();
        for variable in by_kind {
            sum.add(*variable, 1.0);
        }
        problem.add_constraint(sum, ComparisonOp::Le, class.count);
    }
    // No kind is oversubscribed.
    for (kind, capacity) in capacity.iter().enumerate() {
        let mut sum = LinearExpr::empty();
        for (by_kind, class) in variables.iter().zip(classes) {
            sum.add(by_kind[kind], f64::from(class.row.gpus));
        }
        problem.add_constraint(sum, ComparisonOp::Le, f64::from(*capacity));
    }
    if objective == GavelObjective::Las {
        let min_share = problem.add_var(1.0, (0.0, f64::INFINITY));
        let total_gpus: f64 = capacity.iter().map(|capacity| f64::from(*capacity)).sum();
        for (by_kind, JobClass { row, count }) in variables.iter().zip(classes) {
            // Normalise by the job's speed under an equal share of every kind.
            let speeds = row.speeds.iter().zip(capacity);
            let fair_speed: f64 = speeds
                .map(|(speed, gpus)| speed * f64::from(*gpus) / total_gpus.max(1.0))
                .sum();
            let mut sum = LinearExpr::empty();
            for (variable, speed) in by_kind.iter().zip(&row.speeds) {
                let normalised =
                    speed / fair_speed.max(f64::MIN_POSITIVE) * f64::from(row.gpus) / count;
                sum.add(*variable, normalised);
            }
            sum.add(min_share, -1.0);
            problem.add_constraint(sum, ComparisonOp::Ge, 0.0);
        }
    }

    let SolveOutcome::Solution(solution) = problem.solve().ok()? else {
        return None;
    };
    let value = |variable: &Variable| solution.var_value(*variable);
    let shares = variables.iter().map(|row| row.iter().map(value).collect());
    Some(shares.collect())
}
