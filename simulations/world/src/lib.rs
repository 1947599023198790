//! Deterministic simulation of a whole Berth cluster on one thread: masters, disks, networks, machines, processes and
//! clients in virtual time.
//!
//! The chaos simulation drives the real `berth-replica` and `berth-agent-core` with simulated I/O, injects faults and
//! checks invariants. The same seed gives the same run, event for event. `workload_sim` is a separate simulator that
//! replays job traces to evaluate policies.
//!
//! This crate must not depend on particular policies (the caller supplies one), real clocks, threads, files or
//! terminals.
//!
//! Start reading at [`run_seed`], then [`options`] (a seed's parameters), `world` (the event loop) and `checkers` (the
//! invariants).
//!
//! # The workload simulator's two modes
//!
//! Both modes use the real `State`, `apply` and planner. The fast mode (`workload_sim::run`) calls them directly, for
//! experiments and training. The full mode (`run_full_mode`) uses whole replicas and agents, with a simulated network
//! and disks. A test checks that both produce the same commands in the same order.

mod bucket;
mod checkers;
mod client;
mod cloud;
mod digest;
mod disk;
mod event_log;
mod event_queue;
mod garbage_policy;
pub mod guarantees;
mod kubernetes;
mod machine;
mod master_host;
mod math;
mod network;
pub mod options;
mod pairing;
mod report;
mod rng;
mod stream;
pub mod training;
mod workload;
pub mod workload_sim;
mod world;

use berth_planner::policy::Policy;

pub use digest::StableHasher;
pub use disk::DiskSpeed;
pub use event_log::TAIL_LINES;
pub use network::{NetworkCounts, NetworkRates};
pub use options::{FaultKind, PoolScenario, SeedOptions};
pub use report::{ChaosJobCounts, ChaosViolation, CloudCase, DurablePath, SeedReport};
pub use world::{FullModeResult, MaxLatencies, run_full_mode};

/// Creates a master's policy. The argument is drawn from the seed, to choose among the available policies.
pub type ChaosPolicyFactory<'p> = &'p dyn Fn(u64) -> Box<dyn Policy>;

/// Runs one seed from start to end. `verbose` keeps the whole log instead of its tail.
pub fn run_seed(seed: u64, policies: ChaosPolicyFactory<'_>, verbose: bool) -> SeedReport {
    run_options(SeedOptions::from_seed(seed), policies, verbose)
}

/// Runs a simulation with explicit options, such as a seed's with manual changes.
pub fn run_options(
    options: SeedOptions,
    policies: ChaosPolicyFactory<'_>,
    verbose: bool,
) -> SeedReport {
    world::ChaosSim::new(options, policies, verbose).run()
}
