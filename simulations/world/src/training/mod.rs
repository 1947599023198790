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
