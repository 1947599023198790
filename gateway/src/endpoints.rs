//! What the gateway answers itself: its metrics, and where the replicas are. With a key, only its owner's.

use std::fmt;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use axum::extract::State;
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Extension, Router};
use hyper::header::CONTENT_TYPE;
use hyper::{Response, StatusCode};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;
use serde_json::json;

use crate::error::{Refusal, json};
use crate::replica::lock;
use crate::service::{self, ENDS, Service};
use crate::table::{Caller, Table};

/// Answered without a key, for a balancer in front of several gateways.
pub(crate) const HEALTH: &str = "/health";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

type Shared = State<Arc<Mutex<Table>>>;

pub(crate) fn not_found() -> Refusal {
    let message = "call /services/USER/NAME/PATH, or name a `model` in a JSON body; there are also /v1/models, /metrics, /targets and /health";
    Refusal::new(StatusCode::NOT_FOUND, "not_found", message)
}

pub(crate) fn router(table: Arc<Mutex<Table>>) -> Router {
    let router = Router::new()
        .route(HEALTH, get(async || "ok\n"))
        .route("/v1/models", get(crate::models::list))
        .route("/v1/models/{*model}", get(crate::models::one))
        .route("/metrics", get(metrics))
        .route("/targets", get(targets));
    (router.fallback(async || not_found().response())).with_state(table)
}

/// Replicas ask for no key, so whoever knows their addresses could get around the scope or the expiry of one.
fn services(table: &Mutex<Table>, caller: &Caller) -> Result<Vec<Arc<Service>>, Refusal> {
    if caller.0.as_ref().is_some_and(|key| key.is_restricted()) {
        let message = "this takes a key without a scope or an expiry";
        return Err(Refusal::new(
            StatusCode::FORBIDDEN,
            "restricted_key",
            message,
        ));
    }
    Ok(lock(table).of(caller).cloned().collect())
}

/// The ready replicas, as Prometheus' `http_sd_configs` reads them.
async fn targets(State(table): Shared, Extension(caller): Extension<Caller>) -> Response<Body> {
    services(&table, &caller).map_or_else(Refusal::response, |services| {
        let mut all = Vec::new();
        for service in services {
            let state = lock(&service.state);
            all.extend(state.balancer.route().endpoints.iter().map(|endpoint| {
                let labels = json!({ "user": service.name.user, "service": service.name.name, "replica": endpoint.job.to_string() });
                json!({ "targets": [endpoint.address], "labels": labels })
            }));
        }
        json(&all.into())
    })
}

async fn metrics(State(table): Shared, Extension(caller): Extension<Caller>) -> Response<Body> {
    services(&table, &caller).map_or_else(Refusal::response, |services| {
        let (mut registry, mut text) = (Registry::default(), String::new());
        registry.register_collector(Box::new(Metrics(services)));
        // Writing to a text does not fail.
        let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
        ([(CONTENT_TYPE, OPEN_METRICS)], text).into_response()
    })
}

struct Metrics(Vec<Arc<Service>>);

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "metrics of {} services", self.0.len())
    }
}

/// The encoder escapes nothing.
fn labels(service: &Service) -> Vec<(&'static str, String)> {
    let escaped = |text: &str| text.replace('\\', "\\\\").replace('"', "\\\"");
    vec![
        ("user", escaped(&service.name.user)),
        ("service", escaped(&service.name.name)),
    ]
}

type Gauge = (&'static str, &'static str, fn(&service::State) -> u32);

const GAUGES: [Gauge; 4] = [
    (
        "berth_gateway_held_requests",
        "Requests that wait for a replica",
        |state| state.balancer.queued(),
    ),
    (
        "berth_gateway_open_requests",
        "In-flight requests at replicas",
        |state| state.balancer.in_flight(),
    ),
    (
        "berth_gateway_ready_replicas",
        "Replicas that pass their readiness probe",
        |state| state.balancer.route().endpoints.len() as u32,
    ),
    (
        "berth_gateway_ejected_replicas",
        "Ready replicas that are ejected because they fail requests",
        |state| state.balancer.ejected(),
    ),
];

const REQUESTS: (&str, &str) = (
    "berth_gateway_requests",
    "Requests that ended `in_time`, `late` or `failed`, or whose client `left`",
);

type Timing = (&'static str, &'static str, fn(&Service) -> &Histogram);

const TIMINGS: [Timing; 2] = [
    (
        "berth_gateway_first_byte_seconds",
        "Time from a request's arrival to the first byte of the response body",
        |service| &service.first_byte,
    ),
    (
        "berth_gateway_latency_seconds",
        "What `target` is about: time to first token for streams, and queueing time for other requests",
        |service| &service.latency,
    ),
];

/// Each metric's served name with any label of its own, and its help. docs/reference/metrics.md is generated from this.
pub fn metric_reference() -> Vec<(String, &'static str)> {
    let mut all = vec![(format!("{}_total{{end}}", REQUESTS.0), REQUESTS.1)];
    all.extend(TIMINGS.map(|(name, help, _)| (name.to_owned(), help)));
    all.extend(GAUGES.map(|(name, help, _)| (name.to_owned(), help)));
    all
}

impl Collector for Metrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut family =
            encoder.encode_descriptor(REQUESTS.0, REQUESTS.1, None, MetricType::Counter)?;
        for service in &self.0 {
            let ended = lock(&service.state).ended;
            for (end, count) in ENDS.into_iter().zip(ended) {
                let labels = [labels(service), vec![("end", end.to_owned())]].concat();
                ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
            }
        }
        for (name, help, of) in GAUGES {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for service in &self.0 {
                let value = i64::from(of(&lock(&service.state)));
                ConstGauge::new(value).encode(family.encode_family(&labels(service))?)?;
            }
        }
        for (name, help, of) in TIMINGS {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
            for service in &self.0 {
                of(service).encode(family.encode_family(&labels(service))?)?;
            }
        }
        Ok(())
    }
}
