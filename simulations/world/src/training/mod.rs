//! Synthetic training gangs with injected slowdowns, for tuning and evaluating the straggler detection in
//! [`berth_replica::stragglers`].
//!
//! The models differ on purpose. Thresholds were tuned on [`lockstep`] gangs ([`StragglerTrials::tuning`]), and
//! reported results come from the others.
//!
//! - `lockstep`: identical ranks and noise, with abrupt slowdowns;
//! - `ragged`: uneven ranks and batches, hiccups, pauses, busy hosts and intermittent slowdowns;
//! - [`pipeline`]: pipeline stages, uneven sequence lengths and garbage collection;
//! - [`moe`]: experts of varying popularity and long all-to-all exchanges. Held out from the design of the rules;
//! - [`trial`]: runs detection and mitigation on these models, and scores them.

pub mod lockstep;
pub mod moe;
pub mod pipeline;
pub mod ragged;
pub mod trial;

use berth_replica::stragglers::SlowdownCause;
use berth_types::{HostLoad, StepTimes};

pub use trial::{DetectionScore, MitigationGain, StragglerTrials};

#[derive(Clone, Copy, Debug, PartialEq)]
pub struct InjectedSlowdown {
    /// The affected rank, or `None` for all ranks.
    pub rank: Option<usize>,
    pub cause: SlowdownCause,
    /// The first affected step.
    pub from_step: u64,
    /// The first step that is no longer affected.
    pub until_step: u64,
    /// Multiplier on the step time.
    pub factor: f64,
}

impl InjectedSlowdown {
    pub fn affects(&self, step: u64) -> bool {
        (self.from_step..self.until_step).contains(&step)
    }

    fn affects_rank(&self, rank: usize) -> bool {
        self.rank.is_none_or(|target| target == rank)
    }

    /// True if the cause is contention on the host of `rank` alone.
    fn loads_host_of(&self, rank: usize) -> bool {
        self.cause == SlowdownCause::Host && self.rank == Some(rank)
    }
}

/// One rank's work in one step.
struct RankCost {
    compute_us: f64,
    input_us: f64,
    network_us: f64,
    tokens: f64,
}

impl RankCost {
    fn busy_us(&self) -> f64 {
        self.compute_us + self.input_us + self.network_us
    }
}

/// Adds a step to every rank's `times`, and returns its duration: that of the slowest rank, plus `pause_us`.
fn record_step(times: &mut [StepTimes], costs: &[RankCost], pause_us: f64) -> u64 {
    let slowest_us = costs.iter().map(RankCost::busy_us).fold(0.0, f64::max);
    let duration_us = (slowest_us + pause_us) as u64;
    for (times, cost) in times.iter_mut().zip(costs) {
        times.total_us += duration_us;
        times.compute_us += cost.compute_us as u64;
        times.input_us += cost.input_us as u64;
        times.network_us += cost.network_us as u64;
        times.samples += cost.tokens as u64;
    }
    duration_us
}

/// A model of a gang that trains synchronously.
pub trait TrainingModel {
    /// Runs one step and returns its duration in microseconds.
    fn step(&mut self) -> u64;

    /// Cumulative step times, by rank.
    fn times(&self) -> &[StepTimes];

    /// The contention on a rank's host.
    fn host_load(&self, rank: usize) -> HostLoad;

    /// Sets each rank's share of future batches, where 1.0 is an equal share.
    fn set_shares(&mut self, shares: &[f64]);

    /// Moves the slow ranks to other nodes, which ends any slowdown caused by a node.
    fn relocate(&mut self);
}
