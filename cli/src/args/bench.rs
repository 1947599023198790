//! `berth bench`.

use clap::{Args, Subcommand};

/// `berth bench`.
#[derive(Debug, Args)]
pub(crate) struct Bench {
    /// What to measure.
    #[command(subcommand)]
    pub(crate) what: BenchWhat,
}

/// What to measure.
#[derive(Debug, Subcommand)]
pub(crate) enum BenchWhat {
    /// Submission: rate, latency, and CPU of the masters. Without a cluster it brings one up for itself
    Submit(BenchSubmit),
    /// Trivial jobs end to end, and the time from submission to the first line of output
    Run(BenchRun),
}

/// `berth bench submit`.
#[derive(Clone, Debug, Args)]
pub(crate) struct BenchSubmit {
    /// Clients at once, each with one submission in flight
    #[arg(long, default_value_t = 256)]
    pub(crate) clients: usize,
    /// For how long, after a warm-up
    #[arg(long, default_value_t = 10)]
    pub(crate) seconds: u64,
    /// HTTP/2 connections that the clients share
    #[arg(long, default_value_t = 4)]
    pub(crate) connections: usize,
    /// Through a follower instead of the leader
    #[arg(long, visible_alias = "through-follower")]
    pub(crate) follower: bool,
    /// On a cluster with nodes: take them out of service meanwhile, so that the jobs stay in the queue
    #[arg(long)]
    pub(crate) held: bool,
    /// Print each master's memory with 10,000 and with 100,000 pending jobs instead
    #[arg(long)]
    pub(crate) report_memory: bool,
    /// Number of masters of its own cluster
    #[arg(long, default_value_t = 3)]
    pub(crate) masters: u32,
    /// Storage of its own cluster's masters
    #[arg(long, value_name = "NAME")]
    pub(crate) storage: Option<String>,
}

/// `berth bench run`.
#[derive(Clone, Debug, Args)]
pub(crate) struct BenchRun {
    /// Number of trivial jobs
    #[arg(long, default_value_t = 1000)]
    pub(crate) jobs: usize,
    /// Submissions at once
    #[arg(long, default_value_t = 64)]
    pub(crate) clients: usize,
    /// Runs of `berth submit --logs` on the idle cluster
    #[arg(long, default_value_t = 40)]
    pub(crate) latency_runs: usize,
    /// Number of masters of its own cluster
    #[arg(long, default_value_t = 3)]
    pub(crate) masters: u32,
    /// Measure an array of as many elements beside the jobs, one that waits, and programs started in a running job
    #[arg(long)]
    pub(crate) array: bool,
    /// Measure the first line in this container as well
    #[arg(long, conflicts_with = "array")]
    pub(crate) image: Option<String>,
}
