//! berth-tests: real processes on one host.
//!
//! Owns the harness that starts, kills, freezes and cuts off masters and agents ([`cluster`]), the failures that Berth
//! must survive ([`scenario`], [`kill_rounds`], [`recovery`], [`power_cuts`]), and two programs: `nemesis` runs them and prints tables, `demo`
//! trains a network while a leader and a node die.
//!
//! Must not know: anything inside a daemon. It uses what users use (programs, files, gRPC, `/proc`), so it can be wrong
//! only about what users can be wrong about.
//!
//! Start reading at [`cluster`], then at any file of [`scenario`].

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

pub use berth_testkit::wait;
pub use client::Client;
pub use cluster::{Cluster, Plan};
pub use config::{Settings, configure};
pub use ledger::Ledger;
