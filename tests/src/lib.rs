//! System test harness: real Berth processes on one host.
//!
//! Owns the test cluster, which starts, kills, freezes and partitions masters and agents ([`cluster`]), and the
//! failures that Berth must survive ([`scenario`], [`kill_rounds`], [`recovery`], [`power_cuts`]). The `nemesis` binary
//! injects those failures and prints tables; `demo` trains a model while the leader and a node are killed.
//!
//! Must not depend on daemon internals. It uses only what users have: binaries, files, gRPC and `/proc`.
//!
//! Start reading at [`cluster`], then at any file in [`scenario`].

pub mod binaries;
pub mod client;
pub mod cluster;
mod config;
pub mod examples;
pub mod kill_rounds;
pub mod learned_order;
pub mod ledger;
pub mod network;
pub mod ports;
pub mod power_cuts;
pub mod process;
pub mod procfs;
pub mod proxy;
pub mod recovery;
pub mod rng;
pub mod scenario;
pub mod scratch;
pub mod spec;
pub mod stats;
pub mod stragglers;
pub mod streams;
pub mod throttling;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use berth_testkit::wait;
pub use client::TestClient;
pub use cluster::{ClusterOptions, TestCluster};
pub use config::{MasterSettings, configure};
pub use ledger::TaskLedger;

/// Locks a mutex, even if it is poisoned.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
