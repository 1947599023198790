//! Connections of clients.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::os::fd::AsFd;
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

use crate::endpoints;
use crate::error::Refusal;
use crate::handler::ALL_BODIES_BYTES;
use crate::listener::Listener;
use crate::replica::lock;
use crate::service::micros;
use crate::table::{Caller, Table};

/// Further clients wait in the kernel's queue.
const MOST_CONNECTIONS: usize = 30_000;
/// Of all headers of a request.
const MOST_HEADER_BYTES: usize = 64 << 10;
/// For a handshake, and for the headers of the next request.
const PATIENCE: Duration = Duration::from_secs(75);
/// Longest wait for newer routes before a service or a key counts as unknown.
const NEWS_WITHIN: Duration = Duration::from_secs(1);
/// Longest wait of a request for the first routes after a start.
const ROUTES_WITHIN: Duration = Duration::from_secs(5);
/// Between two looks at the open requests of a gateway that stops.
const DRAIN_EVERY: Duration = Duration::from_millis(50);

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
    /// When the report was made that the routes answer; `None` until a leader has answered.
    as_of: watch::Sender<Option<Instant>>,
    stopping: watch::Sender<bool>,
}

impl Gateway {
    /// One that knows no service yet.
    pub fn new(options: Options) -> Arc<Self> {
        let table = Arc::default();
        Arc::new(Self {
            options,
            pages: endpoints::router(Arc::clone(&table)),
            table,
            bodies: Arc::new(Semaphore::new(ALL_BODIES_BYTES)),
            urgent: Arc::default(),
            reported: Mutex::new(Instant::now()),
            as_of: watch::Sender::new(None),
            stopping: watch::Sender::new(false),
        })
    }

    /// Requests go there from now on; those that are open stay where they are.
    pub fn route(&self, routes: Routes) {
        lock(&self.table).update(routes, &self.urgent);
        self.as_of.send_replace(Some(*lock(&self.reported)));
    }

    async fn has_routes(&self) {
        let _ = self.as_of.subscribe().wait_for(Option::is_some).await;
    }

    fn check_routes(&self) -> Result<(), Refusal> {
        let message = "this gateway has not heard from the masters yet";
        (self.as_of.borrow().map(drop)).ok_or_else(|| Refusal::unavailable("no_leader", message))
    }

    pub(crate) async fn await_routes(&self, came: Instant) -> Result<(), Refusal> {
        if self.as_of.borrow().is_some() {
            return Ok(());
        }
        let _ = Box::pin(tokio::time::timeout_at(
            (came + ROUTES_WITHIN).into(),
            self.has_routes(),
        ))
        .await;
        self.check_routes()
    }

    /// Tells a load balancer in front whether to send requests here.
    pub(crate) fn check_health(&self) -> Result<(), Refusal> {
        match *self.stopping.borrow() {
            true => Err(Refusal::unavailable("stopping", "this gateway is draining")),
            false => self.check_routes(),
        }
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
        let newer = async move { as_of.wait_for(|asked| *asked >= Some(came)).await.is_ok() };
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

    /// Shows the metrics and targets of all users to whoever reaches this listener, until a successor takes it over.
    pub async fn serve_pages(&self, mut listener: Listener) {
        listener.take_over(self.has_routes()).await;
        let socket = listener.socket.as_fd().try_clone_to_owned();
        let Ok(socket) = socket.and_then(|socket| TcpListener::from_std(socket.into())) else {
            return;
        };
        tokio::select! {
            _ = axum::serve(socket, self.pages.clone().layer(Extension(Caller(None)))) => {}
            () = listener.handed_over(self.stopping.subscribe()) => {}
        }
    }

    /// Ends once no request is open that came before `time`.
    async fn drained(&self, time: Option<Instant>) {
        let is_before = |came| time.is_none_or(|time| came <= micros(time));
        while { lock(&self.table).oldest_request() }.is_some_and(is_before) {
            tokio::time::sleep(DRAIN_EVERY).await;
        }
    }

    /// Accepts connections until a successor takes the listener over, or until `end` and the end of the requests that are open then.
    /// Returns when every request is answered and every WebSocket is closed.
    pub async fn serve(self: Arc<Self>, mut listener: Listener, end: impl Future<Output = ()>) {
        let (room, ending) = (
            Arc::new(Semaphore::new(MOST_CONNECTIONS)),
            watch::Sender::new(false),
        );
        let mut end = std::pin::pin!(end);
        tokio::select! {
            () = listener.take_over(self.has_routes()) => {}
            () = &mut end => return,
        }
        let accept = async {
            while let Ok(permit) = Arc::clone(&room).acquire_owned().await {
                let Ok((stream, peer)) = listener.socket.accept().await else {
                    // Out of files, most likely.
                    tokio::time::sleep(Duration::from_millis(50)).await;
                    continue;
                };
                self.spawn(stream, peer, ending.subscribe(), permit);
            }
        };
        let stop = async {
            end.await;
            self.stopping.send_replace(true);
            self.drained(Some(Instant::now())).await;
        };
        tokio::select! {
            () = accept => {}
            () = stop => {}
            () = listener.handed_over(self.stopping.subscribe()) => {}
        }
        drop(listener);
        ending.send_replace(true);
        ending.closed().await;
        self.drained(None).await;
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
        let first_request = Notify::new();
        let service = hyper::service::service_fn(|request| {
            first_request.notify_one();
            // The future is large. hyper would move it several times, and keep its memory for the connection's life.
            let answer = Box::pin(Arc::clone(self).answer(request, client.clone()));
            async move { Ok::<_, Infallible>(answer.await) }
        });
        let mut builder = Builder::new(TokioExecutor::new());
        builder
            .http1()
            .timer(TokioTimer::new())
            .header_read_timeout(PATIENCE)
            // Responses come in small pieces, which are cheaper to copy than to gather.
            .writev(false)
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
            _ = ending.changed() => {}
        }
        // A shutdown would drop a connection whose first request is still on its way.
        tokio::select! {
            _ = connection.as_mut() => return,
            _ = Box::pin(tokio::time::timeout(NEWS_WITHIN, first_request.notified())) => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
    }
}
