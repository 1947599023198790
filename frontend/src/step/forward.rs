//! Ports of tasks, made reachable here.

use std::io::ErrorKind;

use berth_client::{Client, attach};
use berth_proto::v1::AttachTo;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::net::{TcpListener, TcpStream};

use crate::console::note;
use crate::failure::Failure;

/// Listens on this machine alone; on another port if this one is taken and nobody asked for it.
pub async fn listen(port: u16, is_asked: bool) -> Result<TcpListener, Failure> {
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

/// Carries every connection of this account to where `target` says at that time, until somebody ends it.
pub async fn serve(
    client: &Client,
    listener: TcpListener,
    target: &impl AsyncFn() -> Result<AttachTo, Failure>,
) -> Failure {
    let carry = async |stream: TcpStream| {
        // It leads into the job with this account's rights, and everybody on the machine can reach it.
        let caller = berth_host::peer_uid(stream.local_addr()?, stream.peer_addr()?);
        if caller != Some(rustix::process::geteuid().as_raw()) {
            return Err(Failure::local(
                "it is not known to come from your account",
                "",
            ));
        }
        Ok(attach::forward(client, stream, &target().await?).await?)
    };
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => match accepted {
                Ok((stream, _)) => open.push(carry(stream)),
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
