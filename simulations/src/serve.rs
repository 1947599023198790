//! `berth-sim serve`: replays individual requests through the gateway's balancer and the autoscaler.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_scaling::autoscaler::ServiceAutoscaler;
use berth_scaling::network::ScalerNetwork;
use berth_serving::{RoutingPolicy, ServerModel, ServingConfig, ServingOutcome, simulate};
use berth_types::service::MAX_REPLICAS;
use clap::Args;
use serde_json::{Map, Value, json};

use crate::load::prompts;
use crate::output;

const TABLE_HEADER: &str =
    "router          mean TTFT s  p99 TTFT s  missed %  cache hits %  replica-hours  starts";

/// What a simulated inference server is like, and what is asked of it.
#[derive(Clone, Debug, Args)]
pub struct ServerOptions {
    /// Target for the time to first token.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = humantime::parse_duration)]
    pub within: Duration,
    /// Most requests in a replica's batch.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub slots: u32,
    /// Prompt tokens that a replica computes per second.
    #[arg(long, value_name = "TOKENS", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub prefill: u32,
    /// Time per output token of a lone request; a full batch takes twice as long.
    #[arg(long, value_name = "DURATION", default_value = "25ms", value_parser = humantime::parse_duration)]
    pub token: Duration,
    /// Size of a replica's prefix cache.
    #[arg(long, value_name = "TOKENS", default_value_t = 1_000_000)]
    pub cache: u64,
}

impl ServerOptions {
    /// Fails if an option is out of range.
    pub(crate) fn to_model(&self) -> anyhow::Result<ServerModel> {
        ensure!(
            (10..=10_000_000).contains(&self.token.as_micros()),
            "--token must be from 10us to 10s"
        );
        ensure!(
            (1..=3_600_000).contains(&self.within.as_millis()),
            "--within must be from 1ms to 1h"
        );
        Ok(ServerModel {
            slots: self.slots,
            prefill_rate: self.prefill.into(),
            token_s: self.token.as_secs_f64(),
            cache_tokens: self.cache,
        })
    }
}

#[derive(Clone, Debug, Args)]
pub struct ScalingOptions {
    /// Time from a replica's start until it is ready.
    #[arg(long, value_name = "DURATION", default_value = "120s", value_parser = humantime::parse_duration)]
    pub start: Duration,
    /// Percentage of requests that may miss the latency target.
    #[arg(long, value_name = "PERCENT", default_value_t = 1.0)]
    pub missed: f64,
}

impl ScalingOptions {
    pub(crate) fn validate(&self) -> anyhow::Result<()> {
        ensure!(
            (0.001..=50.0).contains(&self.missed),
            "--missed must be from 0.001 to 50 percent"
        );
        ensure!(
            (1..=3_600).contains(&self.start.as_secs()),
            "--start must be from 1s to 1h"
        );
        Ok(())
    }
}

/// Which requests, and which service.
#[derive(Clone, Debug, Args)]
pub struct ServeOptions {
    /// The requests: JSON lines with `timestamp` (ms), `input_length`, `output_length` and optionally `hash_ids`, or a table with a
    /// time, input tokens and output tokens. May be compressed.
    pub file: PathBuf,
    /// Also write the metrics as JSON to this file.
    #[arg(long, value_name = "OUT")]
    pub json: Option<PathBuf>,
    /// A fixed number of replicas, or an autoscaling range such as 1-8.
    #[arg(long, default_value = "8")]
    pub replicas: String,
    #[command(flatten)]
    pub scaling: ScalingOptions,
    /// What a replica is like.
    #[command(flatten)]
    pub server: ServerOptions,
}

/// Parses `COUNT` or `MIN-MAX` into a minimum and a maximum.
fn parse_replica_range(text: &str) -> Option<(u32, u32)> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    let min = min.trim().parse().ok()?;
    let max = max.trim().parse().ok()?;
    (min <= max && (1..=MAX_REPLICAS).contains(&max)).then_some((min, max))
}

fn table_row(name: &str, outcome: &ServingOutcome) -> String {
    format!(
        "{name:<14}  {:>11.3}  {:>10.3}  {:>8.2}  {:>12.1}  {:>13.3}  {:>6}\n",
        outcome.mean_ttft_s,
        outcome.p99_ttft_s,
        100.0 * outcome.miss_rate,
        100.0 * outcome.cache_hit_rate,
        outcome.replica_hours,
        outcome.starts
    )
}

fn to_json(outcome: &ServingOutcome) -> Value {
    json!({
        "requests": outcome.requests,
        "mean_first_token_seconds": outcome.mean_ttft_s,
        "p99_first_token_seconds": outcome.p99_ttft_s,
        "missed": outcome.miss_rate,
        "cache_hits": outcome.cache_hit_rate,
        "replica_hours": outcome.replica_hours,
        "starts": outcome.starts,
    })
}

/// Prints results for the gateway's routing and, if the replica count is fixed, for a least-requests baseline.
pub fn run(options: &ServeOptions) -> anyhow::Result<()> {
    let (min, max) = parse_replica_range(&options.replicas).with_context(|| {
        format!("--replicas is a number or a range such as 0-8, up to {MAX_REPLICAS}")
    })?;
    options.scaling.validate()?;
    if let Some(path) = &options.json {
        output::check_writable(path)?;
    }

    let server = options.server.to_model()?;
    let requests = prompts::load(&options.file)?;
    let mut setup = ServingConfig {
        server,
        router: RoutingPolicy::Berth,
        replica_range: (min, max),
        initial_replicas: min.max(1),
        startup: options.scaling.start.as_micros() as u64,
        ttft_target: options.server.within.as_micros() as u64,
        miss_budget: options.scaling.missed / 100.0,
        // Clients never give up, and every request is measured.
        client_timeout: u64::MAX,
        from: 0,
        measured: 0..requests.last().map_or(0, |last| last.arrival) + 1,
    };
    let mut routers = vec![("berth", RoutingPolicy::Berth)];
    if min == max {
        routers.push(("least-requests", RoutingPolicy::LeastRequests));
    }

    let mut text = format!("{TABLE_HEADER}\n");
    let mut metrics = Map::new();
    // With zero weights, the network leaves the autoscaler's forecast uncorrected.
    let network = ScalerNetwork::zeros();
    for (name, router) in routers {
        setup.router = router;
        let outcome = simulate(
            &setup,
            requests.iter().cloned(),
            ServiceAutoscaler::default(),
            |autoscaler, _, review| autoscaler.decide(review, Some(&network)).replicas,
        );
        text += &table_row(name, &outcome);
        metrics.insert(name.to_owned(), to_json(&outcome));
    }

    if let Some(path) = &options.json {
        output::write_json(path, &metrics)?;
    }
    let span = humantime::format_duration(Duration::from_secs(setup.measured.end / 1_000_000));
    let count = requests.len();
    writeln!(std::io::stdout(), "{text}\n{count} requests in {span}.")?;
    Ok(())
}
