//! Connections of clients.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::{Extension, Router};
use berth_api::GatewayReport;
use berth_tls::PublicAcceptor;
use berth_types::Routes;
use hyper::header::HeaderValue;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

use crate::door::ALL_BODIES_BYTES;
use crate::pages::{self, Caller};
use crate::refusal::Refusal;
use crate::replica::lock;
use crate::table::Table;

/// Further clients wait in the kernel's queue.
const MOST_CONNECTIONS: usize = 30_000;
/// Of all headers of a request.
const MOST_HEADER_BYTES: usize = 64 << 10;
/// For a handshake, and for the headers of the next request.
const PATIENCE: Duration = Duration::from_secs(75);
/// Longest wait for newer routes before a service or a key counts as unknown.
const NEWS_WITHIN: Duration = Duration::from_secs(1);

/// How a gateway is reached.
pub struct Options {
    /// Where it listens.
    pub listen: SocketAddr,
    /// What it shows its clients.
    pub tls: Option<PublicAcceptor>,
    /// Asks for keys on loopback, too.
    pub keys: bool,
}

impl Options {
    pub(crate) fn asks_for_keys(&self) -> bool {
        self.keys || !self.listen.ip().is_loopback()
    }
}

/// Passes requests on, by the routes that it was given last.
pub struct Gateway {
    pub(crate) options: Options,
    pub(crate) table: Arc<Mutex<Table>>,
    pub(crate) pages: Router,
    pub(crate) bodies: Arc<Semaphore>,
    /// A request waits for a replica.
    pub(crate) urgent: Arc<Notify>,
    /// When the last report was made.
    reported: Mutex<Instant>,
    /// When the report was made that the routes answer.
    as_of: watch::Sender<Instant>,
}

impl Gateway {
    /// One that knows no service yet.
    pub fn new(options: Options) -> Arc<Self> {
        let table = Arc::default();
        Arc::new(Self {
            options,
            pages: pages::router(Arc::clone(&table)),
            table,
            bodies: Arc::new(Semaphore::new(ALL_BODIES_BYTES)),
            urgent: Arc::default(),
            reported: Mutex::new(Instant::now()),
            as_of: watch::Sender::new(Instant::now()),
        })
    }

    /// Requests go there from now on; those that are open stay where they are.
    pub fn route(&self, routes: Routes) {
        lock(&self.table).update(routes, &self.urgent);
        self.as_of.send_replace(*lock(&self.reported));
    }

    /// What is not found may be newer than the routes, so it is looked for again in the first that were asked for after `came`.
    /// Those are not asked for sooner, or any stranger could keep the leader busy.
    pub(crate) async fn look_up<T>(
        &self,
        came: Instant,
        mut find: impl FnMut(&Table) -> Result<T, Refusal>,
    ) -> Result<T, Refusal> {
        if let Ok(found) = find(&lock(&self.table)) {
            return Ok(found);
        }
        let mut as_of = self.as_of.subscribe();
        let newer = async move { as_of.wait_for(|asked| *asked >= came).await.is_ok() };
        let _ = Box::pin(tokio::time::timeout_at((came + NEWS_WITHIN).into(), newer)).await;
        find(&lock(&self.table))
    }

    /// What it has counted since the last time, and the replicas that it holds.
    pub fn report(&self) -> GatewayReport {
        *lock(&self.reported) = Instant::now();
        let mut report = GatewayReport::default();
        lock(&self.table).report(&mut report);
        report
    }

    /// Shows the metrics and targets of all users to whoever reaches this listener. Never ends.
    pub async fn serve_pages(&self, listener: TcpListener) {
        let _ = axum::serve(listener, self.pages.clone().layer(Extension(Caller(None)))).await;
    }

    /// Serves until `end`, and then until every open request is answered.
    pub async fn serve(self: Arc<Self>, listener: TcpListener, end: impl Future<Output = ()>) {
        let (room, ending) = (
            Arc::new(Semaphore::new(MOST_CONNECTIONS)),
            watch::Sender::new(false),
        );
        let accept = async {
            while let Ok(permit) = Arc::clone(&room).acquire_owned().await {
                let Ok((stream, peer)) = listener.accept().await else {
                    // Out of files, most likely.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                };
                self.spawn(stream, peer, ending.subscribe(), permit);
            }
        };
        tokio::select! {
            () = accept => {}
            () = end => {}
        }
        drop(listener);
        ending.send_replace(true);
        ending.closed().await;
    }

    /// Serves a connection. Neither generic nor async, so that the request path is compiled in this crate and with its optimisation.
    fn spawn(
        self: &Arc<Self>,
        stream: TcpStream,
        peer: SocketAddr,
        ending: watch::Receiver<bool>,
        permit: OwnedSemaphorePermit,
    ) {
        let _ = stream.set_nodelay(true);
        let gateway = Arc::clone(self);
        tokio::spawn(async move {
            match &gateway.options.tls {
                None => gateway.converse(stream, peer, ending).await,
                Some(tls) => {
                    if let Ok(Ok(stream)) =
                        Box::pin(tokio::time::timeout(PATIENCE, tls.accept(stream))).await
                    {
                        gateway.converse(Box::new(stream), peer, ending).await;
                    }
                }
            }
            drop(permit);
        });
    }

    async fn converse(
        self: &Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        peer: SocketAddr,
        mut ending: watch::Receiver<bool>,
    ) {
        let client = HeaderValue::from_str(&peer.ip().to_canonical().to_string())
            .unwrap_or(HeaderValue::from_static(""));
        let service = hyper::service::service_fn(|request| {
            let answer = Arc::clone(self).answer(request, client.clone());
            async move { Ok::<_, Infallible>(answer.await) }
        });
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(PATIENCE)
            .max_buf_size(MOST_HEADER_BYTES);
        builder
            .http2()
            .timer(TokioTimer::new())
            .keep_alive_interval(PATIENCE)
            .max_header_list_size(MOST_HEADER_BYTES as u32);
        let mut connection =
            std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        // What goes wrong here is the client's to tell.
        tokio::select! {
            biased;
            _ = connection.as_mut() => return,
            _ = ending.changed() => connection.as_mut().graceful_shutdown(),
        }
        let _ = connection.await;
    }
}
