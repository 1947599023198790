//! The pool of connections to one replica.

use std::io;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use berth_types::JobId;
use berth_types::gateway::ReplicaEndpoint;
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustix::net::sockopt;
use tokio::net::TcpStream;

use crate::proxy::UpstreamBody;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Servers close idle connections after two seconds or more. A request that races with such a close may or may not have
/// started, so the gateway closes first.
const IDLE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A dead node does not close its connections. TCP keepalive probes start after this time, and give up after three
/// times as long.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(8);

/// Ignores poisoning, since no panic in this crate leaves shared state inconsistent.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) enum ReplicaConnection {
    Http1(http1::SendRequest<UpstreamBody>),
    /// For gRPC.
    Http2(http2::SendRequest<UpstreamBody>),
}

impl ReplicaConnection {
    /// The error returns the request if none of it was sent.
    pub(crate) async fn send(
        &mut self,
        request: Request<UpstreamBody>,
    ) -> Result<Response<Incoming>, TrySendError<Request<UpstreamBody>>> {
        match self {
            ReplicaConnection::Http1(sender) => sender.try_send_request(request).await,
            ReplicaConnection::Http2(sender) => sender.try_send_request(request).await,
        }
    }
}

pub(crate) struct ConnectionPool {
    pub(crate) job: JobId,
    pub(crate) address: String,
    /// Idle connections with their release times, newest last.
    idle: Mutex<Vec<(Instant, ReplicaConnection)>>,
}

impl ConnectionPool {
    pub(crate) fn new(endpoint: &ReplicaEndpoint) -> Self {
        Self {
            job: endpoint.job,
            address: endpoint.address.clone(),
            idle: Mutex::new(Vec::new()),
        }
    }

    pub(crate) fn release(&self, connection: ReplicaConnection, now: Instant) {
        lock(&self.idle).push((now, connection));
    }

    pub(crate) fn close_idle(&self, now: Instant) {
        lock(&self.idle).retain(|(since, _)| now < *since + IDLE_TIMEOUT);
    }

    /// Returns the most recently used idle connection that is still usable.
    pub(crate) async fn take_idle(&self, is_grpc: bool, now: Instant) -> Option<ReplicaConnection> {
        loop {
            let mut connection = {
                let mut idle = lock(&self.idle);
                let is_usable = |(since, connection): &(Instant, ReplicaConnection)| {
                    now < *since + IDLE_TIMEOUT
                        && matches!(connection, ReplicaConnection::Http2(_)) == is_grpc
                };
                let index = idle.iter().rposition(is_usable)?;
                idle.remove(index).1
            };
            let is_ready = match &mut connection {
                ReplicaConnection::Http1(sender) if sender.is_ready() => true,
                // The connection becomes ready in a moment, unless its previous request is still being sent.
                ReplicaConnection::Http1(sender) => matches!(
                    tokio::time::timeout(Duration::from_millis(2), sender.ready()).await,
                    Ok(Ok(()))
                ),
                ReplicaConnection::Http2(sender) => sender.ready().await.is_ok(),
            };
            if is_ready {
                return Some(connection);
            }
        }
    }

    pub(crate) async fn connect(&self, is_grpc: bool) -> io::Result<ReplicaConnection> {
        let stream =
            tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(&self.address)).await??;
        stream.set_nodelay(true)?;
        sockopt::set_socket_keepalive(&stream, true)?;
        sockopt::set_tcp_keepidle(&stream, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&stream, KEEPALIVE_INTERVAL)?;
        sockopt::set_tcp_keepcnt(&stream, 2)?;
        let stream = TokioIo::new(stream);
        // The tasks' results can be dropped, since connection errors also surface in the request.
        Ok(if is_grpc {
            let (sender, connection) = http2::handshake(TokioExecutor::new(), stream)
                .await
                .map_err(io::Error::other)?;
            tokio::spawn(connection);
            ReplicaConnection::Http2(sender)
        } else {
            let (sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
            tokio::spawn(connection.with_upgrades());
            ReplicaConnection::Http1(sender)
        })
    }
}
