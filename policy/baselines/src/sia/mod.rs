//! `sia`: goodput-optimal shares on several GPU models, from an integer program.
//!
//! Source: Jayaram Subramanya, Arfeen, Lin, Qiao, Jia and Ganger, "Sia: Heterogeneity-aware, goodput-optimized
//! ML-cluster scheduling", SOSP 2023, sections 3.2 to 3.4. Each round, every job gets one configuration (a GPU model,
//! and 1, 2, 4, .. GPUs of one node or whole nodes) or none, to minimise the sum of the normalised goodputs raised to a
//! negative power. A change of configuration is discounted, the more so the more often the job has restarted.
//!
//! Deviations from the paper's simulator, whose rules it otherwise keeps:
//! - The integer program is solved by an exact method of Berth's own (`fleet::assign`).
//! - Of configurations that the rounding makes equal, a job keeps the one it has, or takes the one with the fewest
//!   GPUs; a job without GPUs starts on the most plentiful kind.
//! - Jobs that need not move stay where they are, since a move would cost a restart; the paper's simulator places all
//!   jobs anew each round and does not charge for it.
//! - A running job of unknown speed keeps its GPUs until it ends.
//! - Jobs other than one gang of single-GPU workers are left to the planner, behind the others.

mod rows;

use std::collections::BTreeSet;

use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_policy::fleet::{
    AssignmentOption, DecisionTimer, GpuFleet, PlacementStrategy, TargetAllocation, assign,
    place_jobs, transition_bundles, unplaced_bundles, waits_for_capacity,
};
use berth_policy::options::{PolicyNameError, PolicyOptions};
use rand_chacha::ChaCha8Rng;
use rows::RowCache;

use crate::proposals::sizing_proposal;

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct SiaConfig {
    /// Fairness exponent of the normalised goodputs, which is negative. The default is the paper's (section 4.3).
    pub power: f64,
    /// Cost of a job without GPUs, where its smallest configuration costs 1.
    pub unallocated_cost: f64,
    /// Minimum time between decisions.
    pub interval_ms: u64,
}

impl Default for SiaConfig {
    fn default() -> Self {
        Self {
            power: -0.5,
            unallocated_cost: 1.1,
            interval_ms: 60_000,
        }
    }
}

const WAIT_REASON: &str = "other jobs get more goodput from the GPUs";

/// Costs are in hundredths, as the paper's simulator rounds them.
const COST_SCALE: f64 = 100.0;

/// The `sia` policy.
#[derive(Debug)]
pub struct Sia {
    config: SiaConfig,
    rows: RowCache,
    timer: DecisionTimer,
}

impl Default for Sia {
    fn default() -> Self {
        Self::new(SiaConfig::default())
    }
}

impl Sia {
    pub fn new(config: SiaConfig) -> Self {
        Self {
            config,
            rows: RowCache::default(),
            timer: DecisionTimer::new(config.interval_ms),
        }
    }

    /// Reads the options `power` (negative), `without` (the cost of a job without GPUs) and `interval` (seconds; 0 for
    /// every round).
    pub fn from_options(options: &mut PolicyOptions) -> Result<Self, PolicyNameError> {
        let defaults = SiaConfig::default();
        let interval_s: u64 =
            options.number("interval", defaults.interval_ms / 1000, 0..=86_400)?;
        let config = SiaConfig {
            power: options.number("power", defaults.power, -10.0..=-0.01)?,
            unallocated_cost: options.number("without", defaults.unallocated_cost, 1.0..=1000.0)?,
            interval_ms: interval_s * 1000,
        };
        Ok(Self::new(config))
    }
}

impl Policy for Sia {
    fn name(&self) -> &str {
        "sia"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let due = self.timer.restart_if_due(view.now_ms);
        let mut proposal = sizing_proposal(&self.timer);
        if !due {
            return proposal;
        }
        let mut fleet = GpuFleet::from_view(view).pin_unprofiled();
        // A job that has just moved gets time to start up.
        for job in &mut fleet.jobs {
            job.pinned |= job.estimate.is_some_and(|estimate| estimate.is_starting);
        }
        self.rows.drop_stale(&fleet);

        // Pinned jobs keep their GPUs, and the integer program assigns the rest.
        let mut capacity: Vec<u32> = fleet.kinds.iter().map(|kind| kind.gpus()).collect();
        let mut targets: Vec<(usize, TargetAllocation)> = Vec::with_capacity(fleet.jobs.len());
        let mut unpinned: Vec<usize> = Vec::with_capacity(fleet.jobs.len());
        for (index, job) in fleet.jobs.iter().enumerate() {
            if !job.pinned {
                unpinned.push(index);
            } else if let Some((kind, gpus)) = job.kind_and_gpus() {
                capacity[kind] = capacity[kind].saturating_sub(gpus);
                targets.push((index, TargetAllocation { kind, gpus }));
            }
        }
        let candidates: Vec<Vec<AssignmentOption>> = unpinned
            .iter()
            .map(|&job| self.rows.candidates(&fleet, job, view.now_ms, &self.config))
            .collect();
        let optimality_gap = 0.0;
        let choices = assign(&candidates, &capacity, optimality_gap);
        let mut infeasible = BTreeSet::new();
        for ((index, options), choice) in unpinned.iter().zip(&candidates).zip(&choices) {
            if let Some(choice) = choice {
                let AssignmentOption { kind, gpus, .. } = options[*choice];
                targets.push((*index, TargetAllocation { kind, gpus }));
            } else if options.is_empty() {
                infeasible.insert(*index);
            }
        }

        let placements = place_jobs(&fleet, &targets, PlacementStrategy::Packed);
        proposal.bundles = transition_bundles(&fleet, &placements, |_| String::new());
        let chosen = targets.iter().map(|(job, _)| *job);
        let lacks_capacity = waits_for_capacity(&fleet, &placements, chosen);
        // A job without any option is left to the planner, which places it or explains its wait.
        let waits = |index: usize| !infeasible.contains(&index) && lacks_capacity(index);
        proposal
            .bundles
            .extend(unplaced_bundles(&fleet, &placements, waits, WAIT_REASON));
        self.timer.expire_if_plan_overflows(&proposal.bundles);
        proposal
    }
}
