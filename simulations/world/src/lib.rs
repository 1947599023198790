//! A whole Berth in one thread and one seed: masters, disks, networks, machines, processes and clients in virtual time.
//!
//! Owns what a shell would do around `berth-replica` and `berth-agent-core`, made of virtual milliseconds; the faults that
//! are injected into it; and the checkers of Berth's promises. The same seed gives the same run, event for event.
//!
//! Must not know: which policies exist (one is handed in), real clocks, threads, files, terminals.
//!
//! Start reading at [`run_seed`], then [`options`] (what a seed draws), `world` (the event loop) and `checkers` (the
//! promises).

mod checkers;
mod client;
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

pub use digest::Digest;
pub use disk::DiskSpeed;
pub use event_log::TAIL_LINES;
pub use network::{NetworkCounts, NetworkRates};
pub use options::{FaultKind, Options};
pub use report::{JobCounts, SeedReport, Violation};
pub use world::{FullLane, Latency, full_lane};

/// Makes the policy that a master uses; the number is drawn by the seed, to choose among those offered.
pub type PolicyMaker<'p> = &'p dyn Fn(u64) -> Box<dyn Policy>;

/// Runs one seed from start to end. `verbose` keeps the whole log instead of its tail.
pub fn run_seed(seed: u64, policies: PolicyMaker<'_>, verbose: bool) -> SeedReport {
    run_options(Options::draw(seed), policies, verbose)
}

/// Runs what was drawn, or changed by hand.
pub fn run_options(options: Options, policies: PolicyMaker<'_>, verbose: bool) -> SeedReport {
    world::World::new(options, policies, verbose).run()
}
