//! `pollux`: maximises goodput with a genetic search that ignores GPU models.
//!
//! Source: Qiao, Choe, Subramanya, Neiswanger, Ho, Zhang, Ganger and Xing, "Pollux: Co-adaptive Cluster Scheduling for
//! Goodput-Optimized Deep Learning", OSDI 2021, section 4.2. Mixed clusters are handled as in the Sia artifact (SOSP
//! 2023): nodes are split into virtual nodes of the smallest node's size, each job has one speed model for all GPUs,
//! and an allocation that mixes GPU models keeps only the commonest.
//!
//! Deviations:
//! - Ties between GPU models go to the scarcer one.
//! - Jobs that are launching or stopping, and running jobs of unknown speed, are left out of the search with their
//!   GPUs.
//! - Jobs other than a single gang of one-GPU workers are left to the planner, after the others.

mod pareto;
mod problem;
mod search;
mod virtual_nodes;

use std::collections::{BTreeMap, BTreeSet};

use berth_planner::estimate::WorkerConfiguration;
use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::fleet::{
    DecisionTimer, GpuFleet, ManagedJob, transition_bundles, unplaced_bundles, waits_for_capacity,
};
use berth_policy::options::{PolicyNameError, PolicyOptions};
use berth_types::JobId;
use problem::{AllocationMatrix, AllocationProblem, RESTART_MS, SearchJob, SplitMix64, total_gpus};
use rand_chacha::ChaCha8Rng;
use search::search;
use virtual_nodes::VirtualNodes;

use crate::proposals::{min_gpus, sizing_proposal};

const DEFAULT_INTERVAL_MS: u64 = 60_000;

const WAIT_REASON: &str = "other jobs get more goodput from the GPUs";

/// The `pollux` policy.
#[derive(Debug)]
pub struct Pollux {
    /// The exponent of the mean of the jobs' speed-ups. The more negative it is, the more the slowest job counts.
    power: f64,
    timer: DecisionTimer,
    /// The last round's best solutions. Their rows belong to the jobs in `row_jobs`.
    solutions: Vec<AllocationMatrix>,
    row_jobs: Vec<JobId>,
    /// Each job's last allocation, in GPUs per virtual node.
    allocations: BTreeMap<JobId, AllocationMatrix>,
}

impl Default for Pollux {
    fn default() -> Self {
        Self {
            power: -1.0,
            timer: DecisionTimer::new(DEFAULT_INTERVAL_MS),
            solutions: Vec::new(),
            row_jobs: Vec::new(),
            allocations: BTreeMap::new(),
        }
    }
}

impl Pollux {
    /// Reads the options `power` (negative) and `interval` (seconds).
    pub fn from_options(options: &mut PolicyOptions) -> Result<Self, PolicyNameError> {
        let defaults = Self::default();
        let interval_s: u64 = options.number("interval", DEFAULT_INTERVAL_MS / 1000, 0..=86_400)?;
        Ok(Self {
            power: options.number("power", defaults.power, -10.0..=-0.01)?,
            timer: DecisionTimer::new(interval_s * 1000),
            ..defaults
        })
    }

    /// Maps the last round's solutions to the current jobs, or falls back to the current allocation. As in the
    /// artifact, rows are matched by rank, so jobs that overtook each other swap rows.
    fn seeds(
        &self,
        jobs: &[&ManagedJob<'_>],
        problem: &AllocationProblem,
    ) -> Vec<AllocationMatrix> {
        let nodes = problem.nodes();
        let current: BTreeSet<JobId> = jobs.iter().map(|job| job.job.id).collect();
        let previous: BTreeSet<JobId> = self.row_jobs.iter().copied().collect();
        let old_rows: Vec<usize> = (0..self.row_jobs.len())
            .filter(|&row| current.contains(&self.row_jobs[row]))
            .collect();
        let new_rows: Vec<usize> = (0..jobs.len())
            .filter(|&row| previous.contains(&jobs[row].job.id))
            .collect();
        let seed = |old: &AllocationMatrix| {
            let mut seed = vec![0; jobs.len() * nodes];
            for (from, to) in old_rows.iter().zip(&new_rows) {
                let row = &old[from * nodes..(from + 1) * nodes];
                seed[to * nodes..(to + 1) * nodes].copy_from_slice(row);
            }
            seed
        };
        // Old solutions are useless if the number of virtual nodes has changed.
        let fits = |old: &&AllocationMatrix| old.len() == self.row_jobs.len() * nodes;
        let seeds: Vec<AllocationMatrix> = self.solutions.iter().filter(fits).map(seed).collect();
        if seeds.is_empty() {
            vec![problem.current.clone()]
        } else {
            seeds
        }
    }
}

impl Policy for Pollux {
    fn name(&self) -> &str {
        "pollux"
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        let due = self.timer.restart_if_due(view.now_ms);
        let mut proposal = sizing_proposal(&self.timer);
        if !due {
            return proposal;
        }
        let fleet = GpuFleet::from_view(view).pin_unprofiled();
        let vnodes = VirtualNodes::new(&fleet);
        let mut allocations = self.search_allocations(&fleet, &vnodes, view.now_ms, rng);
        let chosen: Vec<usize> = allocations
            .keys()
            .filter_map(|id| fleet.position(*id))
            .collect();
        for (index, row) in chosen.iter().zip(allocations.values_mut()) {
            vnodes.keep_commonest(row, &fleet, &fleet.jobs[*index]);
        }
        allocations.retain(|id, row| {
            fleet
                .position(*id)
                .is_some_and(|index| total_gpus(row) >= min_gpus(&fleet.jobs[index]))
        });

        let placements = vnodes.place(&fleet, &allocations);
        self.allocations = allocations;
        proposal.bundles = transition_bundles(&fleet, &placements, |_| String::new());
        // The planner places the jobs if the search found nothing for an idle cluster. It also places gangs, for which
        // the search seldom finds enough GPUs at once.
        let is_idle =
            placements.is_empty() && fleet.jobs.iter().all(|job| job.allocation.is_none());
        let lacks_capacity = waits_for_capacity(&fleet, &placements, chosen.into_iter());
        let waits =
            |index: usize| !is_idle && min_gpus(&fleet.jobs[index]) == 1 && lacks_capacity(index);
        proposal
            .bundles
            .extend(unplaced_bundles(&fleet, &placements, waits, WAIT_REASON));
        proposal
    }
}

impl Pollux {
    /// Runs the search and keeps its solutions for the next round. Returns the non-empty rows of the best one.
    fn search_allocations(
        &mut self,
        fleet: &GpuFleet<'_>,
        vnodes: &VirtualNodes,
        now_ms: u64,
        rng: &mut ChaCha8Rng,
    ) -> BTreeMap<JobId, AllocationMatrix> {
        let mut jobs: Vec<&ManagedJob<'_>> = fleet.jobs.iter().filter(|job| !job.pinned).collect();
        if jobs.is_empty() || vnodes.count() == 0 {
            return BTreeMap::new();
        }
        // Jobs with the least attained service go first, and so keep contested GPUs.
        jobs.sort_by_key(|job| (attained_gpu_ms(job, now_ms), job.job.submitted_ms));
        let problem = self.build_problem(fleet, vnodes, &jobs, now_ms);
        let seeds = self.seeds(&jobs, &problem);
        self.solutions = search(&problem, seeds, &mut SplitMix64::new(rng));
        self.row_jobs = jobs.iter().map(|job| job.job.id).collect();

        let best = self.solutions.first().map_or(&[][..], Vec::as_slice);
        let rows = self.row_jobs.iter().zip(best.chunks_exact(problem.nodes()));
        rows.filter(|(_, row)| total_gpus(row) > 0)
            .map(|(job, row)| (*job, row.to_vec()))
            .collect()
    }

    fn build_problem(
        &self,
        fleet: &GpuFleet<'_>,
        vnodes: &VirtualNodes,
        jobs: &[&ManagedJob<'_>],
        now_ms: u64,
    ) -> AllocationProblem {
        let capacity = vnodes.capacities();
        let gpus = total_gpus(&capacity);
        let kind_sizes = fleet.kinds.iter().map(|kind| kind.gpus());
        let smallest_kind = kind_sizes.min().unwrap_or(0);
        let max_gpus_of = |job: &ManagedJob<'_>| {
            // An estimate of 0 workers means that the useful size is unknown.
            let limit = job.estimate.map_or(0, |estimate| estimate.max_workers);
            let limit = if limit == 0 { u32::MAX } else { limit };
            let (min, max) = job.gpu_range;
            // The search ignores GPU models, so a size should fit on any one of them.
            limit.min(max).min(smallest_kind).max(min).min(gpus)
        };
        let stride = jobs.iter().map(|job| max_gpus_of(job)).max().unwrap_or(0) as usize + 1;
        let fair_gpus = gpus.div_ceil(jobs.len().max(1) as u32).max(1);
        let search_jobs = jobs.iter().map(|job| SearchJob {
            speedups: speedups(job, capacity.len(), stride, fair_gpus),
            min_gpus: min_gpus(job),
            max_gpus: max_gpus_of(job),
            restart_factor: restart_factor(job, now_ms),
        });
        AllocationProblem {
            jobs: search_jobs.collect(),
            current: jobs
                .iter()
                .flat_map(|job| vnodes.current_row(job, &self.allocations))
                .collect(),
            scale: capacity.len() as f64 / f64::from(gpus.max(1)),
            capacity,
            stride,
            power: self.power,
        }
    }
}

/// Returns the factor that discounts a job's speed-up if its allocation changes, given its past restarts.
fn restart_factor(job: &ManagedJob<'_>, now_ms: u64) -> f64 {
    let age = now_ms.saturating_sub(job.job.submitted_ms) as f64;
    let restarts = job.estimate.map_or(0, |estimate| estimate.restarts);
    (age - f64::from(restarts) * RESTART_MS).max(0.0) / (age + RESTART_MS)
}

/// Tabulates the speed-up over a fair share on one node, by node and GPU count. Without a speed model, it is linear in
/// GPUs.
fn speedups(job: &ManagedJob<'_>, node_count: usize, stride: usize, fair_gpus: u32) -> Vec<f64> {
    let speed = job.estimate.and_then(|estimate| estimate.speed.as_ref());
    let goodput = |nodes: usize, gpus: u32| {
        speed?.goodput(&WorkerConfiguration {
            // Pollux has one speed model for all GPUs.
            gpu_model: "",
            nodes: nodes as u32,
            workers: gpus,
        })
    };
    let base = goodput(1, fair_gpus).filter(|base| *base > 0.0);
    let mut table = vec![0.0; (node_count + 1) * stride];
    for nodes in 1..=node_count {
        for gpus in nodes..stride {
            table[nodes * stride + gpus] = match (base, nodes) {
                (None, _) => gpus as f64 / f64::from(fair_gpus),
                (Some(base), 1 | 2) => goodput(nodes, gpus as u32).unwrap_or(0.0) / base,
                // The speed model distinguishes only one node from several.
                (Some(_), _) => table[2 * stride + gpus],
            };
        }
    }
    table
}

fn attained_gpu_ms(job: &ManagedJob<'_>, now_ms: u64) -> u64 {
    let mut gpu_ms = job.job.attained_gpu_ms;
    if let (Some(attempt), Some(allocation)) = (&job.job.attempt, &job.allocation) {
        gpu_ms += now_ms.saturating_sub(attempt.started_ms) * allocation.gpus.len() as u64;
    }
    gpu_ms
}
