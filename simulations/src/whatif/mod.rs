//! Predicts the effect of a change on a live cluster, without touching the cluster. A snapshot of its state is
//! simulated to completion with and without the change, and waiting and completion times are compared.
//!
//! [`snapshot`] reads the masters' backup, [`change`] describes the change, [`scenario`] combines the two into a
//! simulation, and [`report`] compares the results.
//!
//! The report lists these assumptions: nothing else is submitted, nothing fails, jobs run as long as similar ones did
//! ([`scenario::DurationSource`]), GPU speeds follow a cluster file ([`speeds`]), and elastic jobs scale like typical
//! training.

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
use berth_world::workload_sim::{self, SimProgress};
use clap::Args;

use crate::cli::OutputFormat;
use crate::cluster;
use crate::experiment::StopCosts;
use crate::output::ProgressReporter;
use change::{AddNodes, ClusterChange};
use report::{WhatIfReport, assumptions};
use scenario::{ScenarioRun, WhatIfScenario};
use snapshot::ClusterBackup;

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
    #[arg(long, short, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

/// Evaluates the change and prints the report.
pub fn run(options: &WhatIfOptions) -> anyhow::Result<()> {
    let speed_source = cluster::open(&options.gpu_speeds)?.cluster;
    let snapshot = ClusterBackup::read(&options.snapshot, &speed_source)?;
    evaluate(options, &snapshot)?.print(options)
}

/// Simulates the cluster with and without the change.
///
/// # Errors
/// Fails on an unknown name or an invalid job.
pub fn evaluate(options: &WhatIfOptions, snapshot: &ClusterBackup) -> anyhow::Result<WhatIfReport> {
    let change = ClusterChange::from_options(options, &snapshot.state)?;
    let policy = options.policy.as_ref().unwrap_or(&options.current_policy);
    let baseline = WhatIfScenario::new(snapshot, &ClusterChange::default(), &options.costs);
    let changed = WhatIfScenario::new(snapshot, &change, &options.costs);
    let mut bar = ProgressReporter::new((baseline.jobs.len() + changed.jobs.len()) as u64, "jobs");

    // Both runs share one progress bar, so the second continues from the first one's job count.
    let mut simulate = |scenario: WhatIfScenario, policy_name: &str, jobs_done: usize| {
        let mut policy = registry::by_name(policy_name)?;
        let mut on_progress = |progress: SimProgress| {
            bar.set_done((jobs_done + progress.finished) as u64);
            ControlFlow::Continue(())
        };
        let outcome = workload_sim::run(&scenario.setting, &mut *policy, &mut on_progress)
            .with_context(|| format!("{}: it cannot be simulated", options.snapshot.display()))?;
        anyhow::Ok(ScenarioRun {
            scenario,
            policy: policy_name.to_owned(),
            outcome,
        })
    };
    let baseline_run = simulate(baseline, &options.current_policy, 0)?;
    let changed_run = simulate(changed, policy, baseline_run.scenario.jobs.len())?;

    let assumptions = assumptions(&changed_run.scenario, snapshot, &options.costs);
    Ok(WhatIfReport::new(&baseline_run, &changed_run, assumptions))
}
