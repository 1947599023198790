//! What a change would do to a cluster that runs: a snapshot of its state is simulated to its end twice, with and without
//! the change, and waiting and completion times are compared.
//!
//! [`snapshot`] reads what the masters saved, [`change`] is what is asked about, [`scenario`] makes a run of both, and
//! [`report`] compares. Nothing of the cluster is touched.
//!
//! What is not in a snapshot is assumed, and said with the answer: nobody submits anything else, nothing fails, jobs run as
//! long as those like them did ([`scenario::Basis`]), GPUs are as fast as a cluster file says ([`speeds`]), and jobs that
//! take more workers gain by them what training usually does.

pub mod change;
pub mod report;
pub mod scenario;
pub mod services;
pub mod snapshot;
pub mod speeds;

use std::ops::ControlFlow;
use std::path::PathBuf;

use anyhow::Context;
use berth_baselines::registry;
use berth_world::workload_sim::{self, Progress};
use clap::Args;

use crate::cli::Output;
use crate::cluster;
use crate::experiment::StopCosts;
use crate::output::Bar;
use change::{AddNodes, Change};
use report::{Answer, assumptions};
use scenario::Situation;
use snapshot::Snapshot;

/// What is asked.
#[derive(Clone, Debug, Args)]
pub struct WhatIfOptions {
    /// A backup of the cluster's state, as `berth backup` writes it.
    #[arg(long, value_name = "FILE")]
    pub snapshot: PathBuf,
    /// The cluster's current policy.
    #[arg(long, value_name = "NAME", default_value = "fifo")]
    pub current_policy: String,
    /// Add nodes like those of a pool: the value of their label `pool`, a class such as `a100x8`, or a node's name.
    #[arg(long, value_name = "POOL=COUNT")]
    pub add_nodes: Vec<AddNodes>,
    /// Drain a node, a rack or a pool. Jobs that run there finish first.
    #[arg(long, value_name = "NODES")]
    pub drain: Vec<String>,
    /// Plan with another policy.
    #[arg(long, value_name = "NAME")]
    pub policy: Option<String>,
    /// Submit a job: a specification as JSON, as `berth submit --dry-run -o json` prints it.
    #[arg(long, value_name = "FILE")]
    pub submit_spec: Vec<PathBuf>,
    /// Set the replica count of a service, given by name, USER/NAME or id.
    #[arg(long, value_name = "SERVICE=COUNT")]
    pub replicas: Vec<String>,
    /// What being stopped costs jobs.
    #[command(flatten)]
    pub costs: StopCosts,
    /// A cluster file, or the name of a published cluster, that says how fast the cluster's GPU models are.
    #[arg(long, value_name = "FILE-OR-NAME", default_value = "sia-het64")]
    pub gpu_speeds: String,
    /// Maximum number of jobs to list, the most affected first.
    #[arg(long, default_value_t = 20)]
    pub limit: usize,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Output::Table)]
    pub output: Output,
}

/// Asks, and prints the answer.
///
/// # Errors
/// If the snapshot, a job or a name is not sound.
pub fn run(options: &WhatIfOptions) -> anyhow::Result<()> {
    let gpus = cluster::open(&options.gpu_speeds)?.cluster;
    let snapshot = Snapshot::read(&options.snapshot, &gpus)?;
    ask(options, &snapshot)?.print(options)
}

/// Simulates the cluster with and without the change.
///
/// # Errors
/// If something is named that there is not, or a job is not sound.
pub fn ask(options: &WhatIfOptions, snapshot: &Snapshot) -> anyhow::Result<Answer> {
    let change = Change::of(options, &snapshot.state)?;
    let policy = options.policy.as_ref().unwrap_or(&options.current_policy);
    let now = Situation::of(snapshot, &Change::default(), &options.costs);
    let then = Situation::of(snapshot, &change, &options.costs);
    let mut bar = Bar::new((now.jobs.len() + then.jobs.len()) as u64, "jobs");
    let mut simulate = |situation: &Situation, policy: &str, before: usize| {
        let mut policy = registry::by_name(policy)?;
        let mut watch = |progress: Progress| {
            bar.at((before + progress.finished) as u64);
            ControlFlow::Continue(())
        };
        workload_sim::run(&situation.setting, &mut *policy, &mut watch)
            .with_context(|| format!("{}: it cannot be simulated", options.snapshot.display()))
    };
    let as_it_is = simulate(&now, &options.current_policy, 0)?;
    let changed = simulate(&then, policy, now.jobs.len())?;
    Ok(Answer::new(
        (&now, &as_it_is),
        (&then, &changed),
        (&options.current_policy, policy),
        assumptions(&then, snapshot, &options.costs),
    ))
}
