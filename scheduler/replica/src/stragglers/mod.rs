//! The pace of training jobs: which rank holds the others up, which node does so to several jobs, or whether a whole job
//! has become slower than it was; what it is that takes so long; and what is worth doing about it.
//!
//! In synchronous training every step takes all ranks equally long, so the duration of a step says nothing of a rank. What
//! tells is what a rank needs by itself: to compute, to get its input, to move its data. Ranks report that
//! ([`StepTimes`](berth_types::StepTimes)), and a [`Gang`] compares it over ranks (who needs more than the others) and over
//! time (do all need more than before).
//!
//! - `gang`: one attempt's ranks, and the looks that compare them;
//! - `need`: what steps take a rank by itself;
//! - `suspicion`: whether somebody is slow, and the evidence;
//! - `usual`: what is usual, among ranks and over time;
//! - `rise`: tells a lasting rise from noise;
//! - `beat`: whether the attempt makes steps at all;
//! - `cause`: what takes so long;
//! - `cure`: what is worth doing about it;
//! - `straggler`: the same for tasks that are no gang: when the last ones are worth second copies.
//!
//! The leader feeds it from reports, the simulator from its own gangs.

mod baseline;
mod cause;
mod cusum;
mod detector;
mod evidence;
mod hang;
mod late_tasks;
mod mitigation;
mod step_cost;

pub use cause::Cause;
pub use cusum::Thresholds;
pub use detector::Gang;
pub use evidence::{Change, Slow};
pub use hang::Beat;
pub use late_tasks::Late;
pub use mitigation::{Cure, Offer, choose};
pub use step_cost::Need;
