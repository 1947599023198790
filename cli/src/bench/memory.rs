//! `berth bench submit --report-memory`: measures each master's memory per pending job, and the restart time with that
//! backlog.

use std::fmt::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::load::{self, LoadConfig, RequestMix, StopCondition, trivial_job};
use super::submit::{
    bytes_per_job, cancel_bench_jobs, drain_nodes, pick_master, temporary_cluster,
};
use super::target::BenchTarget;
use crate::args::BenchSubmitArgs;
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult};
use crate::local::cluster::{self, LocalClusterSpec, master_processes};
use crate::show::CommandOutput;
use crate::show::time::bytes_text;

/// The number of pending jobs at the intermediate reading.
const SMALL_BACKLOG: u64 = 10_000;
/// The wait before reading memory: followers apply entries a little later, and allocators return memory after the
/// burst.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

/// Submits the jobs and prints each master's memory use.
pub(super) async fn report(context: &CommandContext, args: &BenchSubmitArgs) -> CliResult {
    let target = BenchTarget::new(context, &temporary_cluster(args)).await?;
    let Some(dir) = &target.dir else {
        return Err(CliError::usage(
            "the masters' processes are not known",
            "select a local cluster with --dir, or select none to use a temporary one",
        ));
    };
    let client = target.client(context)?;
    let drained = drain_nodes(&client, args, target.is_temporary).await?;
    let mut jobs = (u64::MAX, 0);
    let mut pending = 0;
    let mut readings: Vec<Vec<(u64, u64)>> = Vec::new();
    for backlog in [0, SMALL_BACKLOG, args.jobs] {
        if backlog > pending {
            let load = LoadConfig {
                master: pick_master(&client, false).await?,
                dialler: client.dialler(),
                connections: args.connections,
                clients: args.clients.min(64),
                spec: trivial_job(&context.user(), 0),
                measure_from: Instant::now(),
                until: StopCondition::Accepted(backlog - pending),
            };
            let result = load::run_with(&load, RequestMix::from_args(args)).await?;
            jobs = (
                jobs.0.min(result.job_id_range.0),
                jobs.1.max(result.job_id_range.1),
            );
            pending = backlog;
        }
        tokio::time::sleep(SETTLE_TIME).await;
        let processes = master_processes(dir);
        let reading = processes
            .iter()
            .filter_map(|(id, p)| Some((*id, p.memory_bytes()?)));
        readings.push(reading.collect());
    }
    let mut restart_time = None;
    if target.is_temporary {
        restart_time = Some(measure_restart(dir, &temporary_cluster(args)).await?);
    } else {
        let cancelled = cancel_bench_jobs(&client, &context.user(), jobs).await;
        // Undrain only after cancelling, or the nodes would start the jobs.
        for name in drained {
            client.undrain(&name).await?;
        }
        cancelled?;
    }
    context
        .printer
        .print(&render(context, args.jobs, &readings, restart_time))?;
    Ok(0)
}

/// Restarts all masters and returns the time until a leader answers.
async fn measure_restart(dir: &Path, plan: &LocalClusterSpec) -> Result<Duration, CliError> {
    cluster::stop(dir, false)?;
    let start = Instant::now();
    cluster::start(dir, plan)?
        .wait_ready(RESTART_TIMEOUT)
        .await?;
    Ok(start.elapsed())
}

fn render(
    context: &CommandContext,
    jobs: u64,
    readings: &[Vec<(u64, u64)>],
    restart_time: Option<Duration>,
) -> CommandOutput {
    let memory_at = |index: usize, id: u64| {
        let reading = readings.get(index)?.iter().find(|(i, _)| *i == id);
        reading.map(|(_, bytes)| *bytes)
    };
    let ids: Vec<u64> = readings
        .first()
        .into_iter()
        .flatten()
        .map(|(id, _)| *id)
        .collect();
    let mut rows = Vec::new();
    let mut values: Vec<Value> = Vec::new();
    for id in ids {
        let (Some(idle), Some(small), Some(large)) =
            (memory_at(0, id), memory_at(1, id), memory_at(2, id))
        else {
            continue;
        };
        let per_job = |bytes: u64, jobs: u64| bytes.saturating_sub(idle) / jobs;
        rows.push(vec![
            id.to_string(),
            bytes_text(idle),
            bytes_text(small),
            format!("{} B", per_job(small, SMALL_BACKLOG)),
            bytes_text(large),
            format!("{} B", per_job(large, jobs)),
        ]);
        values.push(json!({
            "master": id.to_string(),
            "idle_bytes": idle,
            "bytes_at_10000": small,
            "bytes_per_job_at_10000": bytes_per_job(small, idle, SMALL_BACKLOG),
            format!("bytes_at_{jobs}"): large,
            format!("bytes_per_job_at_{jobs}"): bytes_per_job(large, idle, jobs),
        }));
    }
    let last_heading = format!("{jobs} JOBS");
    let headings = [
        "MASTER",
        "IDLE",
        "10000 JOBS",
        "PER JOB",
        &last_heading,
        "PER JOB",
    ];
    let mut text = context.printer.table(&headings, rows, &headings);
    if let Some(elapsed) = restart_time {
        let _ = write!(
            text,
            "\nall masters started again with these jobs in {:.2} s",
            elapsed.as_secs_f64()
        );
    }
    CommandOutput {
        text,
        json: json!({ "masters": values, "start_seconds": restart_time.map(|elapsed| elapsed.as_secs_f64()) }),
        names: Vec::new(),
    }
}
