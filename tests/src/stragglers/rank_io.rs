//! What the ranks of a paced gang depend on, and how each of it can be made slow: storage, links, processors.

use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::AbortHandle;
use tokio::time::sleep;

/// Largest piece that a link passes on at once.
const PIECE: usize = 4 << 10;

/// What one rank depends on.
#[derive(Debug)]
pub struct Ground {
    /// Where its storage listens.
    pub storage_port: u16,
    /// Where its way to rank 0 begins.
    pub link_port: u16,
    knobs: Arc<Knobs>,
    tasks: Vec<AbortHandle>,
}

#[derive(Debug)]
struct Knobs {
    length: AtomicU64,
    input_ms: AtomicU64,
    throttled: Mutex<Option<Throttled>>,
}

/// A node whose way to others carries little.
#[derive(Clone, Debug)]
struct Throttled {
    node: String,
    /// Pause after each piece.
    piece_us: u64,
}

impl Knobs {
    fn throttled(&self) -> MutexGuard<'_, Option<Throttled>> {
        self.throttled
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Pause after a piece that comes from this node.
    fn piece_us(&self, node: &str) -> u64 {
        let throttled = self.throttled();
        let here = throttled
            .as_ref()
            .filter(|throttled| throttled.node == node);
        here.map_or(0, |throttled| throttled.piece_us)
    }
}

impl Ground {
    /// An even one.
    ///
    /// # Errors
    /// If it cannot listen.
    pub async fn new() -> anyhow::Result<Self> {
        let knobs = Arc::new(Knobs {
            length: AtomicU64::new(1),
            input_ms: AtomicU64::new(0),
            throttled: Mutex::new(None),
        });
        let storage = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let link = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let (storage_port, link_port) = (storage.local_addr()?.port(), link.local_addr()?.port());
        let (reads, passes) = (Arc::clone(&knobs), Arc::clone(&knobs));
        let tasks = vec![
            tokio::spawn(async move {
                while let Ok((rank, _)) = storage.accept().await {
                    tokio::spawn(serve_batches(rank, Arc::clone(&reads)));
                }
            })
            .abort_handle(),
            tokio::spawn(async move {
                while let Ok((rank, _)) = link.accept().await {
                    tokio::spawn(pass(rank, Arc::clone(&passes)));
                }
            })
            .abort_handle(),
        ];
        Ok(Self {
            storage_port,
            link_port,
            knobs,
            tasks,
        })
    }

    /// Batches come so much later from now on.
    pub fn delay_input(&self, delay: Duration) {
        let ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        self.knobs.input_ms.store(ms, Ordering::Relaxed);
    }

    /// Samples are so many times as long as others' from now on.
    pub fn set_length(&self, length: u64) {
        self.knobs.length.store(length, Ordering::Relaxed);
    }

    /// The link carries so many bytes a second from now on while the rank is on this node; elsewhere as many as it can.
    pub fn throttle(&self, node: &str, bytes_per_s: u64) {
        self.set_throttled(Some(Throttled {
            node: node.to_owned(),
            piece_us: PIECE as u64 * 1_000_000 / bytes_per_s.max(1),
        }));
    }

    /// The link carries as much as it can from everywhere.
    pub fn unthrottle(&self) {
        self.set_throttled(None);
    }

    fn set_throttled(&self, throttled: Option<Throttled>) {
        *self.knobs.throttled() = throttled;
    }
}

impl Drop for Ground {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

async fn serve_batches(mut rank: TcpStream, knobs: Arc<Knobs>) {
    while rank.read_u8().await.is_ok() {
        let delay = knobs.input_ms.load(Ordering::Relaxed);
        if delay > 0 {
            sleep(Duration::from_millis(delay)).await;
        }
        let length = knobs.length.load(Ordering::Relaxed);
        let length = u8::try_from(length).unwrap_or(u8::MAX);
        if rank.write_u8(length).await.is_err() {
            return;
        }
    }
}

/// A rank's first line says from which node, and where to. What it sends can be throttled, what it gets is not.
async fn pass(rank: TcpStream, knobs: Arc<Knobs>) {
    let (from_rank, mut to_rank) = rank.into_split();
    let mut from_rank = BufReader::with_capacity(PIECE, from_rank);
    let mut first = String::new();
    if from_rank.read_line(&mut first).await.is_err() {
        return;
    }
    let Some((node, address)) = first.trim().split_once(' ') else {
        return;
    };
    let Ok(centre) = connect(address).await else {
        return;
    };
    let (mut from_centre, mut to_centre) = centre.into_split();
    let back = tokio::spawn(async move {
        let _ = tokio::io::copy(&mut from_centre, &mut to_rank).await;
    });
    let mut piece = [0; PIECE];
    let mut debt = Duration::ZERO;
    while let Ok(read) = from_rank.read(&mut piece).await {
        if read == 0 || to_centre.write_all(&piece[..read]).await.is_err() {
            break;
        }
        // Timers are coarse, so short pauses are saved up.
        let us = knobs.piece_us(node);
        debt += Duration::from_micros(us * read as u64 / PIECE as u64);
        if debt >= Duration::from_millis(5) {
            sleep(std::mem::take(&mut debt)).await;
        }
    }
    back.abort();
}

/// Rank 0 may come later.
async fn connect(address: &str) -> std::io::Result<TcpStream> {
    let mut tries = 0;
    loop {
        match TcpStream::connect(address).await {
            Err(_) if tries < 300 => {
                tries += 1;
                sleep(Duration::from_millis(100)).await;
            }
            result => return result,
        }
    }
}
