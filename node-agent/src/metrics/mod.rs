//! Serves `/metrics` and `/healthz`: as plain HTTP to this host, and over TLS to remote callers who may view the
//! cluster.
//!
//! Responses go through the event loop, so an agent with a stalled loop is reported unhealthy. [`table`] declares each
//! metric once, for both the endpoint and the tests.

mod snapshot;
pub mod table;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use berth_tls::{CachedPage, MonitoringAuth, NodeAcceptor};
use berth_types::AccessRole;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::daemon::event::{AgentEvent, EventSender};
pub(crate) use snapshot::{AgentCounters, MetricsSnapshot};

/// An event loop that does not answer within this time is considered stalled.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(2);
const BIND_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The OpenMetrics content type.
const OPEN_METRICS_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The metrics server's address and authentication settings.
pub(crate) struct MetricsEndpoint {
    pub(crate) address: SocketAddr,
    pub(crate) acceptor: NodeAcceptor,
    /// The directory that holds the token hashes.
    pub(crate) tls_dir: Option<PathBuf>,
}

#[derive(Clone)]
struct HandlerState {
    events: EventSender,
    cache: Arc<CachedPage>,
}

/// Serves for ever, retrying while the port is taken.
pub(crate) async fn serve(endpoint: MetricsEndpoint, events: EventSender) {
    let address = endpoint.address;
    let state = HandlerState {
        events,
        cache: Arc::default(),
    };
    let mut has_warned = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                tracing::info!(%address, "metrics are served");
                let router = Router::new()
                    .route("/metrics", get(metrics))
                    .route("/healthz", get(healthz))
                    .with_state(state.clone());
                let tls_dir = endpoint.tls_dir.as_deref();
                let readers =
                    MonitoringAuth::for_node(&endpoint.acceptor, tls_dir, AccessRole::READERS);
                let pages = readers.guard(router);
                let served = berth_tls::serve_monitoring(listener, Some(&endpoint.acceptor), pages);
                if let Err(error) = served.await {
                    tracing::warn!(%error, "metrics are no longer served");
                }
            }
            Err(error) if !has_warned => {
                has_warned = true;
                tracing::warn!(%address, %error, "no metrics: another program has the address; `metrics` in the configuration names another one");
            }
            Err(_) => {}
        }
        sleep(BIND_RETRY_DELAY).await;
    }
}

async fn metrics(State(state): State<HandlerState>) -> Response {
    let render = async {
        let snapshot = request_snapshot(&state.events)
            .await
            .ok_or_else(stalled_response)?;
        encode(snapshot)
            .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response())
    };
    match state.cache.get_or_render(render).await {
        Ok(text) => ([(header::CONTENT_TYPE, OPEN_METRICS_TYPE)], text).into_response(),
        Err(response) => response,
    }
}

async fn healthz(State(state): State<HandlerState>) -> Response {
    match request_snapshot(&state.events).await {
        Some(_) => "ok\n".into_response(),
        None => stalled_response(),
    }
}

fn stalled_response() -> Response {
    let body = "the agent's event loop does not answer\n";
    (StatusCode::SERVICE_UNAVAILABLE, body).into_response()
}

async fn request_snapshot(events: &EventSender) -> Option<MetricsSnapshot> {
    let (reply, response) = oneshot::channel();
    events.send(AgentEvent::Scrape(reply));
    timeout(SNAPSHOT_TIMEOUT, response).await.ok()?.ok()
}

fn encode(snapshot: MetricsSnapshot) -> Result<String, std::fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(snapshot));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

impl Collector for MetricsSnapshot {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), std::fmt::Error> {
        for metric in table::METRICS {
            metric.encode(self, &mut encoder)?;
        }
        Ok(())
    }
}
