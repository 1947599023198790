//! Simulates network partitions without root. Each master is behind a proxy, which identifies the connecting process.
//!
//! A cut link behaves like a network that drops packets: connections stay open, and data is held until the link heals.
//! New connections over a cut link are accepted but stay silent.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use crate::{lock, procfs};

const BUFFER_BYTES: usize = 64 << 10;
/// How long to search for the connecting process. A connection is in the kernel's table before it is accepted.
const PEER_LOOKUP_TIMEOUT: Duration = Duration::from_millis(200);
const PEER_LOOKUP_INTERVAL: Duration = Duration::from_millis(20);

/// One end of a link. Clients (the harness, the CLI) are never cut off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LinkEnd {
    /// A master, by id.
    Master(u64),
    /// An agent, by its index in the test cluster.
    Agent(usize),
}

#[derive(Debug, Default)]
struct NetworkState {
    pids: BTreeMap<i32, LinkEnd>,
    /// Cut links, smaller end first.
    cut_links: BTreeSet<(LinkEnd, LinkEnd)>,
}

/// All proxies of a cluster, and which links are cut.
#[derive(Clone, Debug, Default)]
pub struct ProxyNetwork {
    state: Arc<Mutex<NetworkState>>,
    /// Wakes the tasks that wait for a link to heal.
    changed: Arc<watch::Sender<u64>>,
    tasks: Arc<Mutex<Vec<AbortHandle>>>,
}

impl ProxyNetwork {
    pub fn new() -> Self {
        Self::default()
    }

    /// Forwards connections from `listen` to master `id` at `backend`.
    pub async fn start_proxy(
        &self,
        id: u64,
        listen: SocketAddr,
        backend: SocketAddr,
    ) -> anyhow::Result<()> {
        let listener = TcpListener::bind(listen)
            .await
            .with_context(|| format!("cannot listen at {listen}"))?;
        let network = self.clone();
        let master = LinkEnd::Master(id);
        self.spawn(async move {
            while let Ok((stream, peer)) = listener.accept().await {
                let proxy = network.clone();
                network.spawn(async move { proxy.relay(stream, peer, master, backend).await });
            }
        });
        Ok(())
    }

    /// Records the current process of a master or agent.
    pub fn register_pid(&self, end: LinkEnd, pid: i32) {
        let mut state = lock(&self.state);
        state.pids.retain(|_, other| *other != end);
        state.pids.insert(pid, end);
    }

    /// Cuts the link between two ends, in both directions.
    pub fn cut(&self, a: LinkEnd, b: LinkEnd) {
        lock(&self.state).cut_links.insert(link_key(a, b));
        self.changed.send_modify(|n| *n += 1);
    }

    /// Heals every link.
    pub fn heal(&self) {
        lock(&self.state).cut_links.clear();
        self.changed.send_modify(|n| *n += 1);
    }

    async fn relay(&self, client: TcpStream, peer: SocketAddr, to: LinkEnd, backend: SocketAddr) {
        let Ok(local) = client.local_addr() else {
            return;
        };
        let from = self.identify_peer(peer, local).await;
        self.wait_for_link(from, to).await;
        let Ok(server) = TcpStream::connect(backend).await else {
            // Dropping the connection has the same effect on the client as refusing it.
            return;
        };
        let _ = client.set_nodelay(true);
        let _ = server.set_nodelay(true);
        let (client_in, client_out) = client.into_split();
        let (server_in, server_out) = server.into_split();
        // Close both directions when either ends, so that a reset or crash does not look like silence.
        tokio::select! {
            () = self.pump(client_in, server_out, from, to) => {}
            () = self.pump(server_in, client_out, from, to) => {}
        }
    }

    /// Copies one direction of a connection until it ends, pausing while the link is cut.
    async fn pump(
        &self,
        mut input: OwnedReadHalf,
        mut output: OwnedWriteHalf,
        from: Option<LinkEnd>,
        to: LinkEnd,
    ) {
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            self.wait_for_link(from, to).await;
            let Ok(read) = input.read(&mut buffer).await else {
                return;
            };
            // The link may have been cut during the read.
            self.wait_for_link(from, to).await;
            if read == 0 || output.write_all(&buffer[..read]).await.is_err() {
                return;
            }
        }
    }

    /// Waits while the link is cut.
    async fn wait_for_link(&self, from: Option<LinkEnd>, to: LinkEnd) {
        let Some(from) = from else { return };
        let mut changed = self.changed.subscribe();
        while lock(&self.state).cut_links.contains(&link_key(from, to)) {
            if changed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Finds the master or agent that has opened a connection; `None` for a client.
    async fn identify_peer(&self, peer: SocketAddr, local: SocketAddr) -> Option<LinkEnd> {
        let deadline = tokio::time::Instant::now() + PEER_LOOKUP_TIMEOUT;
        let mut inode = None;
        loop {
            if inode.is_none() {
                // On a worker, this would stall the other links until their daemons reconnect, which needs more lookups.
                let lookup = move || procfs::connection_inode(peer.port(), local.port());
                inode = tokio::task::spawn_blocking(lookup).await.ok()?;
            }
            let pids: Vec<i32> = lock(&self.state).pids.keys().copied().collect();
            if let Some(pid) = inode.and_then(|inode| procfs::socket_owner(inode, &pids)) {
                return lock(&self.state).pids.get(&pid).copied();
            }
            if tokio::time::Instant::now() >= deadline {
                return None;
            }
            tokio::time::sleep(PEER_LOOKUP_INTERVAL).await;
        }
    }

    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let handle = tokio::spawn(future).abort_handle();
        let mut tasks = lock(&self.tasks);
        tasks.retain(|task| !task.is_finished());
        tasks.push(handle);
    }

    /// Stops listening and drops every connection.
    pub fn close(&self) {
        for task in lock(&self.tasks).drain(..) {
            task.abort();
        }
    }
}

fn link_key(a: LinkEnd, b: LinkEnd) -> (LinkEnd, LinkEnd) {
    (a.min(b), a.max(b))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn start_echo_server() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                tokio::spawn(async move {
                    let (mut input, mut output) = stream.split();
                    tokio::io::copy(&mut input, &mut output).await
                });
            }
        });
        address
    }

    async fn receives_echo(stream: &mut TcpStream) -> bool {
        let mut byte = [0];
        let reply = stream.read_exact(&mut byte);
        tokio::time::timeout(Duration::from_millis(300), reply)
            .await
            .is_ok_and(|read| read.is_ok())
    }

    #[tokio::test]
    async fn cut_link_holds_data_until_healed() {
        let network = ProxyNetwork::new();
        let free = std::net::TcpListener::bind("127.0.0.2:0").unwrap();
        let listen = free.local_addr().unwrap();
        drop(free);
        let backend = start_echo_server().await;
        network.start_proxy(1, listen, backend).await.unwrap();
        // This process plays agent 0.
        let pid = std::process::id().cast_signed();
        network.register_pid(LinkEnd::Agent(0), pid);

        let mut stream = TcpStream::connect(listen).await.unwrap();
        stream.write_all(b"a").await.unwrap();
        assert!(receives_echo(&mut stream).await);

        // A cut silences both open and new connections.
        network.cut(LinkEnd::Agent(0), LinkEnd::Master(1));
        stream.write_all(b"b").await.unwrap();
        assert!(!receives_echo(&mut stream).await);
        let mut second = TcpStream::connect(listen).await.unwrap();
        second.write_all(b"c").await.unwrap();
        assert!(!receives_echo(&mut second).await);

        // Healing delivers the data that was held.
        network.heal();
        assert!(receives_echo(&mut stream).await);
        assert!(receives_echo(&mut second).await);

        // Cutting another agent's link has no effect.
        network.cut(LinkEnd::Agent(1), LinkEnd::Master(1));
        stream.write_all(b"d").await.unwrap();
        assert!(receives_echo(&mut stream).await);
    }
}
