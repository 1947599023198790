//! Gangs in training, some of them in trouble: what the rules of [`berth_replica::pace`] are set by, and judged by.
//!
//! There are several kinds, made differently on purpose. The thresholds were set on [`lockstep`] gangs
//! ([`Trials::fitting`]); the figures come from the others, which the thresholds have not seen.
//!
//! - `lockstep`: even ranks with even noise, slowed down from one step to the next;
//! - `ragged`: uneven ranks and batches, hiccups, pauses, busy hosts, trouble that comes and goes;
//! - [`pipeline`]: the stages of a pipeline, sequences of uneven length, garbage collected;
//! - [`moe`]: experts that are more or less popular, and long exchanges. Written when the rules were done, and not looked
//!   at for them;
//! - [`trial`]: one gang watched, and cured, from start to end.

pub mod lockstep;
pub mod moe;
pub mod pipeline;
pub mod ragged;
pub mod trial;

use berth_replica::stragglers::Cause;
use berth_types::{HostLoad, StepTimes};

pub use trial::{Score, Trials, Worth};

/// What slows a gang down.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Trouble {
    /// One rank; all of them if `None`.
    pub rank: Option<usize>,
    /// What it is.
    pub cause: Cause,
    /// The first step that it slows down.
    pub from: u64,
    /// The first step after it.
    pub until: u64,
    /// How many times as long a step takes for it.
    pub factor: f64,
}

impl Trouble {
    /// True if it slows this step down.
    pub fn is_on(&self, step: u64) -> bool {
        (self.from..self.until).contains(&step)
    }
}

/// A gang that trains in step.
pub trait Training {
    /// Trains one step, and tells how long it took, in microseconds.
    fn step(&mut self) -> u64;

    /// What the ranks' steps took so far.
    fn times(&self) -> &[StepTimes];

    /// What a rank's host takes from it.
    fn host(&self, rank: usize) -> HostLoad;

    /// Ranks get these multiples of an equal part of each batch from now on.
    fn share(&mut self, shares: &[f64]);

    /// The ranks that are in trouble go on elsewhere: what is a node's fault is over.
    fn relocate(&mut self);
}
