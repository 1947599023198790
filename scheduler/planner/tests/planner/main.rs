//! Tests of the planner: scripts with golden output, laws over random clusters, and bounded waiting.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // tests read golden files and UPDATE_GOLDEN

mod cost;
mod idle;
mod lab;
mod overtaking;
mod partitions;
mod properties;
mod queues;
mod resizing;
mod script;
mod scripts;
mod single_worker;
mod starvation;

/// Policies are another crate's; its tests run scripts with them.
fn policy(name: &str) -> Box<dyn berth_planner::policy::Policy> {
    panic!("this crate has no policy `{name}`")
}
