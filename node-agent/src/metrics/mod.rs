//! `/metrics` and `/healthz` for Prometheus and for whoever watches the agent: from this host as they are, from others over TLS, for
//! those who may see the cluster.
//!
//! Every answer goes through the event loop, so an agent whose loop stands still is not healthy. [`table`] declares each
//! metric once: what is served and what a test expects come from it.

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
use berth_tls::{NodeAcceptor, Page, Readers};
use berth_types::Role;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, text};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::daemon::event::{Event, EventSender};
pub(crate) use snapshot::{Counts, Snapshot};

/// A loop that does not answer for so long stands still.
const ANSWER: Duration = Duration::from_secs(2);
/// A port that is taken is tried again after this.
const BIND_AGAIN: Duration = Duration::from_secs(30);
/// What the encoding is called.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Where metrics are served, and who is let in.
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    pub(crate) acceptor: NodeAcceptor,
    /// Where the hashes of tokens are.
    pub(crate) tls_dir: Option<PathBuf>,
}

/// What the pages are made from.
#[derive(Clone)]
struct Source {
    out: EventSender,
    page: Arc<Page>,
}

/// Serves for ever.
pub(crate) async fn serve(endpoint: Endpoint, out: EventSender) {
    let address = endpoint.address;
    let source = Source {
        out,
        page: Arc::default(),
    };
    let mut told = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                tracing::info!(%address, "metrics are served");
                let router = Router::new()
                    .route("/metrics", get(metrics))
                    .route("/healthz", get(healthy))
                    .with_state(source.clone());
                let tls_dir = endpoint.tls_dir.as_deref();
                let readers = Readers::of_node(&endpoint.acceptor, tls_dir, Role::MAY_SEE);
                let pages = readers.guard(router);
                let served = berth_tls::serve_pages(listener, Some(&endpoint.acceptor), pages);
                if let Err(error) = served.await {
                    tracing::warn!(%error, "metrics are no longer served");
                }
            }
            Err(error) if !told => {
                told = true;
                tracing::warn!(%address, %error, "no metrics: another program has the address; `metrics` in the configuration names another one");
            }
            Err(_) => {}
        }
        sleep(BIND_AGAIN).await;
    }
}

async fn metrics(State(source): State<Source>) -> Response {
    let make = async {
        let snapshot = ask(&source.out).await.ok_or_else(standing_still)?;
        encode(snapshot).map_err(|e| {
            let status = StatusCode::INTERNAL_SERVER_ERROR;
            (status, e.to_string()).into_response()
        })
    };
    match source.page.get(make).await {
        Ok(text) => ([(header::CONTENT_TYPE, OPEN_METRICS)], text).into_response(),
        Err(refusal) => refusal,
    }
}

async fn healthy(State(source): State<Source>) -> Response {
    match ask(&source.out).await {
        Some(_) => "ok\n".into_response(),
        None => standing_still(),
    }
}

fn standing_still() -> Response {
    let words = "the agent's event loop does not answer\n";
    (StatusCode::SERVICE_UNAVAILABLE, words).into_response()
}

async fn ask(out: &EventSender) -> Option<Snapshot> {
    let (answer, answered) = oneshot::channel();
    out.send(Event::Scrape(answer));
    timeout(ANSWER, answered).await.ok()?.ok()
}

fn encode(snapshot: Snapshot) -> Result<String, std::fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(snapshot));
    let mut text = String::new();
    text::encode(&mut text, &registry)?;
    Ok(text)
}

impl Collector for Snapshot {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), std::fmt::Error> {
        for metric in table::METRICS {
            metric.encode(self, &mut encoder)?;
        }
        Ok(())
    }
}
