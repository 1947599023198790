//! `berth bench submit --listers N`: how much clients that list jobs delay submissions.

use std::time::{Duration, Instant};

use berth_client::Client;
use berth_proto::v1::ListJobsRequest;
use berth_types::MAX_PAGE;
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use serde_json::json;

use super::load::{self, Load, Until, trivial_job};
use super::submit::pick_master;
use super::units::millis;
use crate::args::BenchSubmit;
use crate::context::Context;
use crate::failure::Failure;
use crate::show::{View, facts};

/// Jobs that are submitted first, so that pages are full.
const BACKLOG: u64 = 10_000;
/// The part of a turn in which connections are made, and the part that counts.
const WARM_UP: Duration = Duration::from_millis(200);
const TURN: Duration = Duration::from_secs(1);

/// Submits for `--seconds` on each side. Returns the report, and the ids of the first and the last job.
pub(super) async fn compare(
    context: &Context,
    args: &BenchSubmit,
    client: &Client,
    listers: u16,
) -> Result<(View, (u64, u64)), Failure> {
    let mut load = Load {
        master: pick_master(client, args.follower).await?,
        dialler: client.dialler(),
        connections: args.connections,
        clients: args.clients,
        spec: trivial_job(&context.user(), 0),
        count_from: Instant::now(),
        until: Until::Accepted(BACKLOG),
    };
    let load::Result {
        mut latency_us,
        mut jobs,
        ..
    } = load::run(&load).await?;
    latency_us.reset();
    let (mut sides, mut pages) = ([latency_us.clone(), latency_us], 0);
    for turn in 0..args.seconds.saturating_mul(2) {
        // The queue grows all the time, so each side goes first equally often.
        let with_listers = matches!(turn % 4, 1 | 2);
        load.count_from = Instant::now() + WARM_UP;
        let end = load.count_from + TURN;
        load.until = Until::Time(end);
        let lister = |_| {
            Client::new(vec![load.master.clone()], context.global.timeout).with(client.dialler())
        };
        let clients = Vec::from_iter((0..if with_listers { listers } else { 0 }).map(lister));
        let listing = tokio::task::spawn_blocking(move || list_until(&clients, end));
        let result = load::run(&load).await?;
        pages += listing
            .await
            .map_err(|error| Failure::local(error.to_string(), ""))??;
        sides[usize::from(with_listers)] += &result.latency_us;
        jobs.1 = jobs.1.max(result.jobs.1);
    }
    Ok((report(args, listers, &sides, pages), jobs))
}

fn report(args: &BenchSubmit, listers: u16, sides: &[Histogram<u64>; 2], pages: u64) -> View {
    let [alone_us, beside_us] = sides.each_ref().map(|side| side.value_at_quantile(0.99));
    let [alone, beside] = sides.each_ref().map(|side| side.len() / args.seconds);
    let ratio = beside_us as f64 / alone_us.max(1) as f64;
    let page_rate = pages as f64 / (WARM_UP + TURN).as_secs_f64() / args.seconds as f64;
    View {
        text: facts(&[
            (
                "clients",
                format!("{} submit, {listers} list", args.clients),
            ),
            (
                "p99 without listers",
                format!("{} at {alone} submissions a second", millis(alone_us)),
            ),
            (
                "p99 with listers",
                format!("{} at {beside} submissions a second", millis(beside_us)),
            ),
            ("ratio", format!("{ratio:.2}")),
            (
                "listed",
                format!("{page_rate:.0} pages of up to {MAX_PAGE} jobs a second"),
            ),
        ]),
        value: json!({
            "clients": args.clients,
            "listers": listers,
            "rate": alone,
            "rate_with_listers": beside,
            "p99_ms": alone_us as f64 / 1000.0,
            "p99_with_listers_ms": beside_us as f64 / 1000.0,
            "ratio": ratio,
            "pages_per_second": page_rate,
        }),
        names: vec![format!("{ratio:.2}")],
    }
}

/// Each client pages through all jobs without a pause; returns the number of pages. They have their own thread and decode no job,
/// so that their own work is not taken for the master's latency.
fn list_until(clients: &[Client], end: Instant) -> Result<u64, Failure> {
    let list = async |client: &Client| {
        let (mut pages, mut page_token) = (0, None);
        while Instant::now() < end {
            let request = ListJobsRequest {
                page_size: MAX_PAGE,
                page_token,
                ..ListJobsRequest::default()
            };
            page_token = client.page(request).await?.next_page_token;
            pages += u64::from(Instant::now() < end);
        }
        Ok::<u64, Failure>(pages)
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    Ok(runtime
        .block_on(try_join_all(clients.iter().map(list)))?
        .iter()
        .sum())
}
