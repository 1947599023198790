//! Simulated storage and network link of one rank, each of which a test can slow down.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio::time::sleep;

/// Maximum size that a link forwards at once.
const CHUNK_BYTES: usize = 4 << 10;
const MAX_CONNECT_RETRIES: u32 = 300;

/// A rank's storage server, and its proxy to rank 0.
#[derive(Debug)]
pub struct RankIo {
    pub storage_port: u16,
    /// Port of the proxy to rank 0.
    pub link_port: u16,
    settings: Arc<IoSettings>,
    tasks: Vec<AbortHandle>,
}

#[derive(Debug)]
struct IoSettings {
    /// A multiple of the normal length.
    sample_length: AtomicU64,
    input_delay_ms: AtomicU64,
    throttle: Mutex<Option<LinkThrottle>>,
}

/// A bandwidth limit on one node's outgoing traffic.
#[derive(Clone, Debug)]
struct LinkThrottle {
    node: String,
    chunk_delay_us: u64,
}

impl IoSettings {
    fn throttle(&self) -> MutexGuard<'_, Option<LinkThrottle>> {
        self.throttle.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the delay after each chunk sent from `node`.
    fn chunk_delay_us(&self, node: &str) -> u64 {
        match &*self.throttle() {
            Some(throttle) if throttle.node == node => throttle.chunk_delay_us,
            _ => 0,
        }
    }
}

impl RankIo {
    /// Starts both servers, without any slowdown.
    pub async fn new() -> anyhow::Result<Self> {
        let settings = Arc::new(IoSettings {
            sample_length: AtomicU64::new(1),
            input_delay_ms: AtomicU64::new(0),
            throttle: Mutex::new(None),
        });
        let storage = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let link = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok(Self {
            storage_port: storage.local_addr()?.port(),
            link_port: link.local_addr()?.port(),
            tasks: vec![
                spawn_server(storage, Arc::clone(&settings), serve_batches),
                spawn_server(link, Arc::clone(&settings), relay),
            ],
            settings,
        })
    }

    /// Delays every later batch by `delay`.
    pub fn delay_input(&self, delay: Duration) {
        let ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self.settings.input_delay_ms.store(ms, Ordering::Relaxed);
    }

    /// Sets the length of this rank's samples, as a multiple of the normal length.
    pub fn set_sample_length(&self, sample_length: u64) {
        self.settings
            .sample_length
            .store(sample_length, Ordering::Relaxed);
    }

    /// Limits the link's bandwidth while the rank runs on `node`.
    pub fn throttle(&self, node: &str, bytes_per_s: u64) {
        *self.settings.throttle() = Some(LinkThrottle {
            node: node.to_owned(),
            chunk_delay_us: CHUNK_BYTES as u64 * 1_000_000 / bytes_per_s.max(1),
        });
    }

    pub fn unthrottle(&self) {
        *self.settings.throttle() = None;
    }
}

impl Drop for RankIo {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

/// Runs `handler` on every connection to `listener`, in the background.
fn spawn_server<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    settings: Arc<IoSettings>,
    handler: fn(TcpStream, Arc<IoSettings>) -> F,
) -> AbortHandle {
    let server = tokio::spawn(async move {
        while let Ok((rank, _)) = listener.accept().await {
            tokio::spawn(handler(rank, Arc::clone(&settings)));
        }
    });
    server.abort_handle()
}

/// Answers each one-byte request with the sample length, after the input delay.
async fn serve_batches(mut rank: TcpStream, settings: Arc<IoSettings>) {
    while rank.read_u8().await.is_ok() {
        let delay = settings.input_delay_ms.load(Ordering::Relaxed);
        if delay > 0 {
            sleep(Duration::from_millis(delay)).await;
        }
        let sample_length = settings.sample_length.load(Ordering::Relaxed);
        let sample_length = u8::try_from(sample_length).unwrap_or(u8::MAX);
        if rank.write_u8(sample_length).await.is_err() {
            return;
        }
    }
}

/// Relays a rank's connection to rank 0, the root. Its first line gives the source node and the root's address. Only
/// outgoing data is throttled.
async fn relay(rank: TcpStream, settings: Arc<IoSettings>) {
    let (from_rank, mut to_rank) = rank.into_split();
    let mut from_rank = BufReader::with_capacity(CHUNK_BYTES, from_rank);
    let mut header = String::new();
    if from_rank.read_line(&mut header).await.is_err() {
        return;
    }
    let Some((node, address)) = header.trim().split_once(' ') else {
        return;
    };
    let Ok(root) = connect_with_retry(address).await else {
        return;
    };

    let (mut from_root, mut to_root) = root.into_split();
    let replies = tokio::spawn(async move {
        let _ = tokio::io::copy(&mut from_root, &mut to_rank).await;
    });
    let mut chunk = [0; CHUNK_BYTES];
    let mut pending_delay = Duration::ZERO;
    while let Ok(read) = from_rank.read(&mut chunk).await {
        if read == 0 || to_root.write_all(&chunk[..read]).await.is_err() {
            break;
        }
        // Timers are coarse, so accumulate short delays.
        let delay_us = settings.chunk_delay_us(node);
        pending_delay += Duration::from_micros(delay_us * read as u64 / CHUNK_BYTES as u64);
        if pending_delay >= Duration::from_millis(5) {
            sleep(std::mem::take(&mut pending_delay)).await;
        }
    }
    replies.abort();
}

/// Retries, because rank 0 may start later.
async fn connect_with_retry(address: &str) -> std::io::Result<TcpStream> {
    for _ in 0..MAX_CONNECT_RETRIES {
        if let Ok(stream) = TcpStream::connect(address).await {
            return Ok(stream);
        }
        sleep(Duration::from_millis(100)).await;
    }
    TcpStream::connect(address).await
}
