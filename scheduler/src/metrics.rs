//! Pages for Prometheus: `/metrics`, and `/targets` with everything that serves metrics.
//!
//! They are where the master listens, for those who may see the cluster, and for programs of this host at the address that `metrics`
//! names. The leader speaks for the cluster; other masters only for themselves. Every master knows the targets.

mod cluster;
pub mod table;
mod targets;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response as Answer};
use axum::routing::get;
use berth_api::{Request, Response};
use berth_tls::{Page, Readers};
use berth_types::{ApiError, ErrorKind, Role};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric as Series, Registry};
use tokio::net::TcpListener;
use tonic::service::Routes;
use tracing::warn;

use crate::config::Config;
use crate::shared::Shared;
use table::Metric;

/// What the encoding is called.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Labels of a series.
type Labels = Vec<(&'static str, String)>;
/// A value that need not be whole.
type Real = Gauge<f64, AtomicU64>;

/// What the pages are made from.
#[derive(Clone)]
struct Source {
    shared: Shared,
    page: Arc<Page>,
}

fn pages(shared: &Shared) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/targets", get(targets::page))
        .with_state(Source {
            shared: shared.clone(),
            page: Arc::default(),
        })
}

/// Serves them for ever, at an address of this host alone.
pub(crate) async fn serve(listener: TcpListener, shared: Shared) {
    if let Err(error) = berth_tls::serve_pages(listener, None, pages(&shared)).await {
        warn!(%error, "metrics are no longer served");
    }
}

/// Serves them beside the calls, which their guard keeps to HTTP/2.
pub(crate) fn beside(calls: Routes, config: &Config, shared: &Shared) -> Routes {
    let tls_dir = config.tls_dir.as_deref();
    let readers = Readers::of_master(shared.acceptor.as_deref(), tls_dir, Role::MAY_SEE);
    let owner = shared
        .people
        .users
        .as_ref()
        .map(|_| rustix::process::geteuid().as_raw());
    let readers = readers.only(owner);
    let calls = calls.into_axum_router();
    Routes::from(calls.merge(readers.guard(pages(shared))))
}

async fn metrics(State(source): State<Source>) -> Answer {
    match source.page.get(text(&source.shared)).await {
        Ok(text) => ([(header::CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
        Err(error) => unavailable(&error),
    }
}

fn unavailable(error: &ApiError) -> Answer {
    let words = format!("{error}; {}\n", error.hint);
    (StatusCode::SERVICE_UNAVAILABLE, words).into_response()
}

async fn text(shared: &Shared) -> Result<String, ApiError> {
    let mut registry = Registry::default();
    let is_leader = shared.leader.borrow().is_self;
    of_master(&mut registry, shared, is_leader);
    if is_leader {
        cluster::text(registry, shared).await
    } else {
        encoded(&registry)
    }
}

fn encoded(registry: &Registry) -> Result<String, ApiError> {
    let mut text = String::new();
    encode(&mut text, registry).map_err(|_| nonsense())?;
    Ok(text)
}

/// Reads from the replica.
async fn read(shared: &Shared, request: Request) -> Result<Response, ApiError> {
    match shared.call(request).await? {
        Response::Error(error) => Err(error),
        answer => Ok(answer),
    }
}

/// The replica gave another answer than was asked for.
fn nonsense() -> ApiError {
    let (reason, what) = ("NO_METRICS", "unexpected answer to a request for metrics");
    ApiError::new(ErrorKind::Internal, reason, what, "report this")
}

fn of_master(registry: &mut Registry, shared: &Shared, is_leader: bool) {
    gauge(registry, &table::LEADER, i64::from(is_leader));
    if let Some(ahead_ms) = shared.clocks().ahead_ms.get(&shared.id) {
        real(
            registry,
            &table::CLOCK_AHEAD_SECONDS,
            *ahead_ms as f64 / 1_000.0,
        );
    }
    let waits_ms = shared.disk_waits_ms.load(Ordering::Relaxed);
    gauge(registry, &table::DISK_WAITS_MILLISECONDS, signed(waits_ms));
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn register(registry: &mut Registry, metric: &Metric, series: impl Series) {
    // The encoder appends this to the name of a counter.
    registry.register(metric.name.trim_end_matches("_total"), metric.help, series);
}

fn gauge(registry: &mut Registry, metric: &Metric, value: i64) {
    let gauge: Gauge = Gauge::default();
    gauge.set(value);
    register(registry, metric, gauge);
}

fn real(registry: &mut Registry, metric: &Metric, value: f64) {
    let gauge = Real::default();
    gauge.set(value);
    register(registry, metric, gauge);
}

fn counter(registry: &mut Registry, metric: &Metric, value: u64) {
    let counter: Counter = Counter::default();
    counter.inc_by(value);
    register(registry, metric, counter);
}

/// A series for each of these.
fn each(registry: &mut Registry, metric: &Metric, series: impl IntoIterator<Item = (Labels, f64)>) {
    let family = Family::<Labels, Real>::default();
    for (labels, value) in series {
        debug_assert!(labels.iter().map(|(name, _)| name).eq(metric.labels));
        family.get_or_create(&labels).set(value);
    }
    register(registry, metric, family);
}
