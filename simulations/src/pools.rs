//! `berth-sim pools`: the cost and waits of a workload on a fixed cluster, on on-demand nodes, and with spot nodes.

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::ensure;
use berth_world::workload_sim::SimOffering;
use clap::Args;
use comfy_table::Table;
use serde::Serialize;

use crate::experiment::period::TracePeriod;
use crate::experiment::run::print_notes;
use crate::experiment::workload::policy_by_name;
use crate::experiment::{PreparedWorkload, RunReport, WorkloadOptions, measure};
use crate::output;
use crate::output::table::terminal_table;
use crate::runner::{ExperimentRunner, RunInterrupted};

/// The workload, and the part of it to run.
#[derive(Clone, Debug, Args)]
pub struct PoolsOptions {
    /// What runs on what.
    #[command(flatten)]
    pub workload: WorkloadOptions,
    /// The policy that places jobs, without `autoscale+`.
    #[arg(long, value_name = "NAME", default_value = "learned")]
    pub policy: String,
    /// The part of the trace to run.
    #[command(flatten)]
    pub period: TracePeriod,
    /// Random seed. The same seed gives the same runs.
    #[arg(long, default_value_t = 0)]
    pub seed: u64,
    /// Write the metrics as JSON to this file (`-`: standard output) instead of printing a table.
    #[arg(long, value_name = "OUT")]
    pub json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PoolSetup {
    /// Every pool always has its `max_nodes`, at the on-demand price.
    Fixed,
    /// `autoscale+` with its defaults, which sees no zones, spot or deadlines.
    OnDemand,
    /// The cluster as its file describes it, sized as masters do by default.
    Spot,
}

impl PoolSetup {
    fn name(self) -> &'static str {
        match self {
            Self::Fixed => "fixed",
            Self::OnDemand => "on-demand",
            Self::Spot => "spot",
        }
    }

    pub(crate) fn adapt(self, mut workload: PreparedWorkload) -> PreparedWorkload {
        if self == Self::Spot {
            return workload;
        }
        for job in &mut Arc::make_mut(&mut workload.config.trace).jobs {
            let spec = Arc::make_mut(&mut job.spec);
            spec.spot = false;
            spec.finish_by_ms = 0;
        }
        let cluster = Arc::make_mut(&mut workload.config.cluster);
        if self == Self::Fixed {
            cluster.nodes.append(&mut cluster.spare_nodes);
        }
        for pool in &mut cluster.pools {
            if self == Self::Fixed {
                pool.min_nodes = u32::MAX;
                pool.offerings.clear();
            } else if !pool.offerings.is_empty() {
                pool.offerings = vec![SimOffering::on_demand("", pool.price_per_hour)];
            }
        }
        workload
    }
}

#[derive(Debug, Serialize)]
struct SetupReport {
    setup: &'static str,
    #[serde(flatten)]
    run: RunReport,
}

pub fn run(options: &PoolsOptions) -> anyhow::Result<()> {
    let workload = open_workload(options)?;
    print_notes(&workload.notes)?;
    let runner = ExperimentRunner::install(0, "runs");
    let setups = [PoolSetup::Fixed, PoolSetup::OnDemand, PoolSetup::Spot];
    let finished = runner.run_each(&setups, |setup, bar| {
        let adapted = setup.adapt(workload.clone());
        let mut policy = match setup {
            PoolSetup::OnDemand => adapted.policy(&format!("autoscale+{}", options.policy))?,
            PoolSetup::Fixed | PoolSetup::Spot => adapted.policy(&options.policy)?,
        };
        let measured = measure(&adapted, policy.as_mut(), options.seed, &mut |progress| {
            bar.set(progress.finished, progress.jobs);
            runner.interrupt.control_flow()
        })?;
        Ok(SetupReport {
            setup: setup.name(),
            // The original workload still has the deadlines.
            run: RunReport::new(&measured, &workload),
        })
    });
    if runner.interrupt.is_set() {
        return Err(RunInterrupted.into());
    }
    let mut reports = Vec::new();
    for case in finished {
        reports.push(case.result?);
    }
    match &options.json {
        Some(path) => output::write_json(path, &reports)?,
        None => writeln!(std::io::stdout(), "{}", table(&reports))?,
    }
    Ok(())
}

fn open_workload(options: &PoolsOptions) -> anyhow::Result<PreparedWorkload> {
    policy_by_name(&options.policy)?;
    ensure!(
        !berth_baselines::sizes_pools(&options.policy),
        "--policy: this command chooses the autoscalers; hint: drop `autoscale+`"
    );
    if let Some(path) = &options.json {
        output::check_writable(path)?;
    }
    let mut workload = PreparedWorkload::open(&options.workload, &options.policy)?;
    ensure!(
        workload.config.cluster.has_offerings(),
        "--cluster: no pool has zones; hint: add [[pools.zones]] (docs/reference/workloads.md)"
    );
    options.period.apply(&mut workload)?;
    Ok(workload)
}

fn table(reports: &[SetupReport]) -> Table {
    let mut table = terminal_table();
    let mut header = vec![""];
    header.extend(reports.iter().map(|report| report.setup));
    table.set_header(header);
    let mut add_row = |name: &str, cell: fn(&RunReport) -> String| {
        let mut row = vec![name.to_owned()];
        row.extend(reports.iter().map(|report| cell(&report.run)));
        table.add_row(row);
    };
    add_row("jobs completed", |run| {
        format!("{} of {}", run.completed, run.jobs)
    });
    add_row("cost", |run| {
        format!("{:.2}", run.nodes.as_ref().map_or(0.0, |nodes| nodes.cost))
    });
    add_row("node-hours", |run| {
        format!(
            "{:.1}",
            run.nodes.as_ref().map_or(0.0, |nodes| nodes.node_hours)
        )
    });
    add_row("  on spot", |run| {
        format!("{:.1}", run.spot.unwrap_or_default().node_hours)
    });
    add_row("queue time, mean", |run| {
        format!("{:.0} s", run.waits.all.mean_s)
    });
    add_row("  99th percentile", |run| {
        format!("{:.0} s", run.waits.all.p99_s)
    });
    add_row("  longest", |run| {
        format!("{:.0} s", run.waits.all.longest_s)
    });
    add_row("job completion time, mean", |run| {
        format!("{:.0} s", run.avg_jct_s)
    });
    add_row("nodes reclaimed", |run| {
        run.spot.unwrap_or_default().reclaimed_nodes.to_string()
    });
    add_row("deadlines missed", |run| run.deadlines.format());
    add_row("wall-clock time", |run| format!("{:.1} s", run.wall_s));
    table
}
