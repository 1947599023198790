//! What the gateway answers itself: the models, its metrics, and where the replicas are. With a key, only its owner's.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use axum::extract::{Path, State};
use axum::routing::get;
use axum::{Extension, Router};
use hyper::header::CONTENT_TYPE;
use hyper::{Response, StatusCode};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};

use crate::refusal::{Refusal, json};
use crate::replica::lock;
use crate::service::{self, ENDS, Service};
use crate::table::Table;

/// Answered without a key, for a balancer in front of several gateways.
pub(crate) const HEALTH: &str = "/health";
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Whose key a request has.
#[derive(Clone)]
pub(crate) struct Caller(pub(crate) Option<Arc<str>>);

type Shared = State<Arc<Mutex<Table>>>;

pub(crate) fn router(table: Arc<Mutex<Table>>) -> Router {
    let nothing = async || {
        let message = "call /services/USER/NAME/PATH, or OpenAI's API below /v1; there are also /metrics, /targets and /health";
        Refusal::new(StatusCode::NOT_FOUND, "not_found", message).response()
    };
    let router = Router::new()
        .route(HEALTH, get(async || "ok\n"))
        .route("/v1/models", get(models))
        .route("/v1/models/{*model}", get(model))
        .route("/metrics", get(metrics))
        .route("/targets", get(targets));
    router.fallback(nothing).with_state(table)
}

fn services(table: &Mutex<Table>, Caller(caller): &Caller) -> Vec<Arc<Service>> {
    lock(table).of(caller.as_deref()).cloned().collect()
}

fn model_value(id: &str, service: &Service) -> Value {
    json!({ "id": id, "object": "model", "created": 0, "owned_by": service.name.user })
}

/// Every name that leads to one service.
async fn models(State(table): Shared, Extension(caller): Extension<Caller>) -> Response<Body> {
    let mut data = Vec::new();
    for service in services(&table, &caller) {
        let leads_here = |id: &String| {
            lock(&table)
                .serving(caller.0.as_deref(), Some(id))
                .is_ok_and(|(found, _)| Arc::ptr_eq(&found, &service))
        };
        let own = [service.name.name.clone(), service.name.to_string()]
            .into_iter()
            .find(leads_here);
        let mut listed = lock(&service.state).route.models.clone();
        listed.retain(|id| Some(id) != own.as_ref() && leads_here(id));
        data.extend(
            own.iter()
                .chain(&listed)
                .map(|id| model_value(id, &service)),
        );
    }
    json(&json!({ "object": "list", "data": data }))
}

async fn model(
    State(table): Shared,
    Extension(caller): Extension<Caller>,
    Path(id): Path<String>,
) -> Response<Body> {
    let found = lock(&table).serving(caller.0.as_deref(), Some(&id));
    found.map_or_else(Refusal::response, |(service, _)| {
        json(&model_value(&id, &service))
    })
}

/// The ready replicas, as Prometheus' `http_sd_configs` reads them.
async fn targets(State(table): Shared, Extension(caller): Extension<Caller>) -> Response<Body> {
    let mut all = Vec::new();
    for service in services(&table, &caller) {
        all.extend(lock(&service.state).route.endpoints.iter().map(|endpoint| {
            let labels = json!({ "user": service.name.user, "service": service.name.name, "replica": endpoint.job.to_string() });
            json!({ "targets": [endpoint.address], "labels": labels })
        }));
    }
    json(&all.into())
}

async fn metrics(
    State(table): Shared,
    Extension(caller): Extension<Caller>,
) -> impl axum::response::IntoResponse {
    let (mut registry, mut text) = (Registry::default(), String::new());
    registry.register_collector(Box::new(Metrics(services(&table, &caller))));
    // Writing to a text does not fail.
    let _ = prometheus_client::encoding::text::encode(&mut text, &registry);
    ([(CONTENT_TYPE, OPEN_METRICS)], text)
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

const GAUGES: [Gauge; 3] = [
    (
        "berth_gateway_held_requests",
        "Requests that wait for a replica",
        |state| state.counts.held,
    ),
    (
        "berth_gateway_open_requests",
        "In-flight requests at ready replicas",
        |state| {
            state
                .replicas
                .iter()
                .map(|replica| replica.open.load(Ordering::Relaxed))
                .sum()
        },
    ),
    (
        "berth_gateway_ready_replicas",
        "Replicas that get requests",
        |state| state.replicas.len() as u32,
    ),
];

const REQUESTS: (&str, &str) = (
    "berth_gateway_requests",
    "Requests that ended `in_time`, `late` or `failed`, or whose client `left`",
);
const FIRST_BYTE: (&str, &str) = (
    "berth_gateway_first_byte_seconds",
    "Time from a request's arrival to the first byte of the response body",
);

/// Each metric's served name with any label of its own, and its help. docs/reference/metrics.md is generated from this.
pub fn metric_reference() -> Vec<(String, &'static str)> {
    let mut all = vec![
        (format!("{}_total{{end}}", REQUESTS.0), REQUESTS.1),
        (FIRST_BYTE.0.to_owned(), FIRST_BYTE.1),
    ];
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
        let mut family =
            encoder.encode_descriptor(FIRST_BYTE.0, FIRST_BYTE.1, None, MetricType::Histogram)?;
        for service in &self.0 {
            service
                .first_byte
                .encode(family.encode_family(&labels(service))?)?;
        }
        Ok(())
    }
}
