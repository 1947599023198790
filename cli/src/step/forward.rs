//! Ports of tasks, made reachable here.

use std::io::ErrorKind;

use berth_client::{Client, attach};
use berth_proto::v1::AttachTo;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::net::TcpListener;

use crate::console::note;
use crate::failure::Failure;

/// Listens on this machine alone; on another port if this one is taken and nobody asked for it.
pub(crate) async fn listen(port: u16, is_asked: bool) -> Result<TcpListener, Failure> {
    match TcpListener::bind(("127.0.0.1", port)).await {
        Ok(listener) => Ok(listener),
        Err(error) if error.kind() == ErrorKind::AddrInUse && !is_asked => {
            Ok(TcpListener::bind(("127.0.0.1", 0)).await?)
        }
        Err(error) => Err(Failure::local(
            format!("cannot listen on port {port} here: {error}"),
            "choose another with LOCAL:PORT",
        )),
    }
}

/// Carries every connection until somebody ends it.
pub(crate) async fn serve(client: &Client, listener: TcpListener, to: AttachTo) -> Failure {
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => open.push(attach::forward(client, stream, &to)),
                Err(error) => return error.into(),
            },
            Some(end) = open.next() => {
                if let Err(failure) = end {
                    note(&format!("a connection failed: {failure}"));
                }
            }
        }
    }
}
