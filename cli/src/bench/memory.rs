//! `berth bench submit --report-memory`: what pending jobs cost each master, and how long masters take to start with them.

use std::fmt::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::load::{self, Calls, Load, Until, trivial_job};
use super::submit::{bytes_each, cancel_all, hold, own_cluster, pick_master};
use super::target::Target;
use crate::args::BenchSubmit;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::local::cluster::{self, Plan, master_processes};
use crate::show::View;
use crate::show::time::bytes;

/// Pending jobs at which memory is read on the way.
const FEW: u64 = 10_000;
/// Followers apply a little later, and allocators give back what the burst took.
const SETTLE: Duration = Duration::from_secs(2);
/// How long masters with all these jobs may take to start.
const STARTED_WITHIN: Duration = Duration::from_secs(120);

/// Submits and prints each master's memory.
pub(super) async fn report(context: &Context, args: &BenchSubmit) -> Outcome {
    let target = Target::new(context, &own_cluster(args)).await?;
    let Some(dir) = &target.dir else {
        return Err(Failure::usage(
            "the masters' processes are not known",
            "select a local cluster with --dir, or select none to use a temporary one",
        ));
    };
    let client = target.client(context)?;
    let drained = hold(&client, args, target.own).await?;
    let mut jobs = (u64::MAX, 0);
    let mut pending = 0;
    let mut readings: Vec<Vec<(u64, u64)>> = Vec::new();
    for step in [0, FEW, args.jobs] {
        if step > pending {
            let load = Load {
                master: pick_master(&client, false).await?,
                dialler: client.dialler(),
                connections: args.connections,
                clients: args.clients.min(64),
                spec: trivial_job(&context.user(), 0),
                count_from: Instant::now(),
                until: Until::Accepted(step - pending),
            };
            let result = load::run_with(&load, Calls::of(args)).await?;
            jobs = (jobs.0.min(result.jobs.0), jobs.1.max(result.jobs.1));
            pending = step;
        }
        tokio::time::sleep(SETTLE).await;
        let processes = master_processes(dir);
        let reading = processes
            .iter()
            .filter_map(|(id, p)| Some((*id, p.memory_bytes()?)));
        readings.push(reading.collect());
    }
    let mut started = None;
    if target.own {
        started = Some(start_again(dir, &own_cluster(args)).await?);
    } else {
        let cancelled = cancel_all(&client, &context.user(), jobs).await;
        // Nodes return after the cancellation, or they would start the jobs.
        for name in drained {
            client.undrain(&name).await?;
        }
        cancelled?;
    }
    context
        .screen
        .print(&view(context, args.jobs, &readings, started))?;
    Ok(0)
}

/// Ends all masters and starts them again. Returns how long it takes until a leader answers.
async fn start_again(dir: &Path, plan: &Plan) -> Result<Duration, Failure> {
    cluster::end(dir, false)?;
    let began = Instant::now();
    cluster::start(dir, plan)?.ready(STARTED_WITHIN).await?;
    Ok(began.elapsed())
}

fn view(
    context: &Context,
    jobs: u64,
    readings: &[Vec<(u64, u64)>],
    started: Option<Duration>,
) -> View {
    let at = |step: usize, id: u64| {
        let reading = readings.get(step)?.iter().find(|(i, _)| *i == id);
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
        let (Some(idle), Some(some), Some(many)) = (at(0, id), at(1, id), at(2, id)) else {
            continue;
        };
        let each = |bytes: u64, jobs: u64| bytes.saturating_sub(idle) / jobs;
        rows.push(vec![
            id.to_string(),
            bytes(idle),
            bytes(some),
            format!("{} B", each(some, FEW)),
            bytes(many),
            format!("{} B", each(many, jobs)),
        ]);
        values.push(json!({
            "master": id.to_string(),
            "idle_bytes": idle,
            "bytes_at_10000": some,
            "bytes_per_job_at_10000": bytes_each(some, idle, FEW),
            format!("bytes_at_{jobs}"): many,
            format!("bytes_per_job_at_{jobs}"): bytes_each(many, idle, jobs),
        }));
    }
    let last = format!("{jobs} JOBS");
    let headings = ["MASTER", "IDLE", "10000 JOBS", "PER JOB", &last, "PER JOB"];
    let mut text = context.screen.table(&headings, rows, &headings);
    if let Some(took) = started {
        let _ = write!(
            text,
            "\nall masters started again with these jobs in {:.2} s",
            took.as_secs_f64()
        );
    }
    View {
        text,
        value: json!({ "masters": values, "start_seconds": started.map(|took| took.as_secs_f64()) }),
        names: Vec::new(),
    }
}
