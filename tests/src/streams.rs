//! A gateway, and clients that keep streams open at it and never try again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::process::Daemon;
use crate::wait;

/// The server that answers them: `python3 FILE PORT VERSION`.
pub const SERVER: &str = include_str!("tokens.py");
const PATIENCE: Duration = Duration::from_secs(90);

/// Starts `berth gateway`, and tells its `host:port`.
///
/// # Errors
/// If it does not come up.
pub async fn gateway(cluster: &Cluster) -> anyhow::Result<(Daemon, String)> {
    let mut command = cluster.berth_command(
        &cluster.addresses().join(","),
        &["gateway", "--listen", "127.0.0.1:0"],
    );
    let daemon = Daemon::start(&mut command, &cluster.dir().join("gateway.log"))?;
    let (address, _) = wait::until("the gateway listens", PATIENCE, async || {
        let said = daemon.output();
        let address = said
            .split_once("http://")
            .and_then(|(_, rest)| rest.split_once('\n'));
        address
            .map(|(address, _)| address.to_owned())
            .ok_or_else(|| said.clone())
    })
    .await?;
    Ok((daemon, address))
}

/// Waits until a gateway routes to so many replicas. It learns of them later than `berth job` does.
///
/// # Errors
/// If it never does.
pub async fn await_routes(address: &str, replicas: usize) -> anyhow::Result<()> {
    wait::until("the gateway knows all replicas", PATIENCE, async || {
        let metrics = request(address, "GET /metrics", "").await;
        let is_known = metrics.lines().any(|line| {
            line.starts_with("berth_gateway_ready_replicas")
                && line.ends_with(&format!(" {replicas}"))
        });
        is_known.then_some(()).ok_or(metrics)
    })
    .await
    .map(drop)
}

/// All that comes back for one request to a model.
pub async fn ask(address: &str, model: &str) -> String {
    request(
        address,
        "POST /v1/completions",
        &format!("{{\"model\": \"{model}\"}}"),
    )
    .await
}

async fn request(address: &str, target: &str, body: &str) -> String {
    let mut answer = Vec::new();
    let talk = async {
        let mut stream = TcpStream::connect(address).await?;
        let head = format!("{target} HTTP/1.1\r\nHost: localhost\r\nConnection: close");
        stream
            .write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
            .await?;
        stream.read_to_end(&mut answer).await
    };
    let end = tokio::time::timeout(PATIENCE, talk).await;
    format!("{}{end:?}", String::from_utf8_lossy(&answer))
}

/// True for an answer of [`SERVER`] that came to its end.
pub fn is_whole(answer: &str) -> bool {
    answer.starts_with("HTTP/1.1 200") && answer.contains("[DONE]")
}

/// Clients at work.
#[derive(Debug)]
pub struct Streams {
    answers: Arc<Mutex<Vec<String>>>,
    is_over: Arc<AtomicBool>,
    clients: JoinSet<()>,
}

impl Streams {
    /// Each of so many sends one request after another.
    pub fn start(address: &str, model: &'static str, count: u32) -> Self {
        let mut all = Self {
            answers: Arc::default(),
            is_over: Arc::default(),
            clients: JoinSet::new(),
        };
        for number in 0..count {
            let (address, answers, is_over) = (
                address.to_owned(),
                Arc::clone(&all.answers),
                Arc::clone(&all.is_over),
            );
            all.clients.spawn(async move {
                tokio::time::sleep(Duration::from_millis(170) * number).await;
                while !is_over.load(Ordering::Relaxed) {
                    let answer = ask(&address, model).await;
                    answers
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push(answer);
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            });
        }
        all
    }

    /// Every answer, once the last has come.
    pub async fn end(self) -> Vec<String> {
        self.is_over.store(true, Ordering::Relaxed);
        self.clients.join_all().await;
        std::mem::take(&mut self.answers.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
