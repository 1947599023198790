//! `berth bench submit --listers N`: how much clients that list jobs delay submissions.

use std::time::{Duration, Instant};

use berth_client::Client;
use berth_proto::v1::ListJobsRequest;
use berth_types::MAX_PAGE_SIZE;
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use serde_json::json;

use super::load::{self, LoadConfig, StopCondition, trivial_job};
use super::submit::pick_master;
use super::units::millis_text;
use crate::args::BenchSubmitArgs;
use crate::context::CommandContext;
use crate::failure::CliError;
use crate::show::{CommandOutput, field_list};

/// Jobs that are submitted first, so that pages are full.
const BACKLOG: u64 = 10_000;
/// The unmeasured time at the start of each round, in which connections are made.
const WARM_UP: Duration = Duration::from_millis(200);
const ROUND_TIME: Duration = Duration::from_secs(1);

/// Submits for `--seconds` with listers, and as long without. Returns the report, and the ids of the first and last
/// jobs.
pub(super) async fn compare(
    context: &CommandContext,
    args: &BenchSubmitArgs,
    client: &Client,
    listers: u16,
) -> Result<(CommandOutput, (u64, u64)), CliError> {
    let mut load = LoadConfig {
        master: pick_master(client, args.follower).await?,
        dialler: client.dialler(),
        connections: args.connections,
        clients: args.clients,
        spec: trivial_job(&context.user(), 0),
        measure_from: Instant::now(),
        until: StopCondition::Accepted(BACKLOG),
    };
    let load::LoadResult {
        mut latency_us,
        job_id_range: mut jobs,
        ..
    } = load::run(&load).await?;
    latency_us.reset();
    let mut latencies = [latency_us.clone(), latency_us];
    let mut pages = 0;
    for round in 0..args.seconds.saturating_mul(2) {
        // The queue grows all the time, so each variant goes first equally often.
        let with_listers = matches!(round % 4, 1 | 2);
        load.measure_from = Instant::now() + WARM_UP;
        let end = load.measure_from + ROUND_TIME;
        load.until = StopCondition::Time(end);
        let lister = |_| {
            Client::new(vec![load.master.clone()], context.global.timeout)
                .with_dialler(client.dialler())
        };
        let clients: Vec<_> = (0..if with_listers { listers } else { 0 })
            .map(lister)
            .collect();
        let listing = tokio::task::spawn_blocking(move || list_until(&clients, end));
        let result = load::run(&load).await?;
        pages += listing
            .await
            .map_err(|error| CliError::local(error.to_string(), ""))??;
        latencies[usize::from(with_listers)] += &result.latency_us;
        jobs.1 = jobs.1.max(result.job_id_range.1);
    }
    Ok((report(args, listers, &latencies, pages), jobs))
}

fn report(
    args: &BenchSubmitArgs,
    listers: u16,
    latencies: &[Histogram<u64>; 2],
    pages: u64,
) -> CommandOutput {
    let [base_us, loaded_us] = latencies
        .each_ref()
        .map(|histogram| histogram.value_at_quantile(0.99));
    let [base_rate, loaded_rate] = latencies
        .each_ref()
        .map(|histogram| histogram.len() / args.seconds);
    let ratio = loaded_us as f64 / base_us.max(1) as f64;
    let page_rate = pages as f64 / (WARM_UP + ROUND_TIME).as_secs_f64() / args.seconds as f64;
    CommandOutput {
        text: field_list(&[
            (
                "clients",
                format!("{} submit, {listers} list", args.clients),
            ),
            (
                "p99 without listers",
                format!(
                    "{} at {base_rate} submissions a second",
                    millis_text(base_us)
                ),
            ),
            (
                "p99 with listers",
                format!(
                    "{} at {loaded_rate} submissions a second",
                    millis_text(loaded_us)
                ),
            ),
            ("ratio", format!("{ratio:.2}")),
            (
                "listed",
                format!("{page_rate:.0} pages of up to {MAX_PAGE_SIZE} jobs a second"),
            ),
        ]),
        json: json!({
            "clients": args.clients,
            "listers": listers,
            "rate": base_rate,
            "rate_with_listers": loaded_rate,
            "p99_ms": base_us as f64 / 1000.0,
            "p99_with_listers_ms": loaded_us as f64 / 1000.0,
            "ratio": ratio,
            "pages_per_second": page_rate,
        }),
        names: vec![format!("{ratio:.2}")],
    }
}

/// Pages through all jobs continuously with each client, and returns the page count. The listers run on their own
/// thread and decode no jobs, so that their work is not mistaken for the master's latency.
fn list_until(clients: &[Client], end: Instant) -> Result<u64, CliError> {
    let list = async |client: &Client| {
        let mut pages = 0;
        let mut page_token = None;
        while Instant::now() < end {
            let request = ListJobsRequest {
                page_size: MAX_PAGE_SIZE,
                page_token,
                ..ListJobsRequest::default()
            };
            page_token = client.page(request).await?.next_page_token;
            pages += u64::from(Instant::now() < end);
        }
        Ok::<u64, CliError>(pages)
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    Ok(runtime
        .block_on(try_join_all(clients.iter().map(list)))?
        .iter()
        .sum())
}
