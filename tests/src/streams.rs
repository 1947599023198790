//! Starts a gateway, and loads it with streaming clients that never retry.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::cluster::TestCluster;
use crate::process::DaemonProcess;
use crate::wait;

/// A fake model server, run as `python3 FILE PORT VERSION [TOKENS]`. Every token names the replica's job and `VERSION`.
pub const SERVER_SCRIPT: &str = include_str!("tokens.py");
const TIMEOUT: Duration = Duration::from_secs(90);
/// Delay between the first requests of two clients.
const CLIENT_STAGGER: Duration = Duration::from_millis(170);
const REQUEST_PAUSE: Duration = Duration::from_millis(10);

/// Starts `berth gateway`, and returns its process and `host:port`.
pub async fn start_gateway(cluster: &TestCluster) -> anyhow::Result<(DaemonProcess, String)> {
    let mut command = cluster.berth_command(
        &cluster.addresses().join(","),
        &["gateway", "--listen", "127.0.0.1:0"],
    );
    let daemon = DaemonProcess::start(&mut command, &cluster.dir().join("gateway.log"))?;
    let (address, _) = wait::until("the gateway listens", TIMEOUT, async || {
        let output = daemon.output();
        if let Some((_, rest)) = output.split_once("http://")
            && let Some((address, _)) = rest.split_once('\n')
        {
            return Ok(address.to_owned());
        }
        Err(output)
    })
    .await?;
    Ok((daemon, address))
}

/// Waits until the gateway routes to `replicas` replicas. Its view lags behind that of `berth job`.
pub async fn wait_for_routes(address: &str, replicas: usize) -> anyhow::Result<()> {
    wait::until("the gateway knows all replicas", TIMEOUT, async || {
        let metrics = request(address, "GET /metrics", "").await;
        let has_routes = metrics.lines().any(|line| {
            line.starts_with("berth_gateway_ready_replicas")
                && line.ends_with(&format!(" {replicas}"))
        });
        if has_routes { Ok(()) } else { Err(metrics) }
    })
    .await?;
    Ok(())
}

/// Sends one completion request, and returns the raw response.
pub async fn post_completion(address: &str, model: &str) -> String {
    let body = format!(r#"{{"model": "{model}"}}"#);
    request(address, "POST /v1/completions", &body).await
}

/// Returns the bytes received, followed by the I/O result so that failure messages show it.
async fn request(address: &str, target: &str, body: &str) -> String {
    let mut response = Vec::new();
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        let head = format!("{target} HTTP/1.1\r\nHost: localhost\r\nConnection: close");
        let message = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(message.as_bytes()).await?;
        stream.read_to_end(&mut response).await
    };
    let result = tokio::time::timeout(TIMEOUT, exchange).await;
    format!("{}{result:?}", String::from_utf8_lossy(&response))
}

/// Whether a response from [`SERVER_SCRIPT`] succeeded and was streamed to its end.
pub fn is_complete(response: &str) -> bool {
    response.starts_with("HTTP/1.1 200") && response.contains("[DONE]")
}

/// Clients that stream responses in the background.
#[derive(Debug)]
pub struct StreamingLoad {
    responses: Arc<Mutex<Vec<String>>>,
    stopped: Arc<AtomicBool>,
    clients: JoinSet<()>,
}

impl StreamingLoad {
    /// Starts `count` clients, each of which sends requests in sequence.
    pub fn start(address: &str, model: &'static str, count: u32) -> Self {
        let mut load = Self {
            responses: Arc::default(),
            stopped: Arc::default(),
            clients: JoinSet::new(),
        };
        for index in 0..count {
            let address = address.to_owned();
            let responses = Arc::clone(&load.responses);
            let stopped = Arc::clone(&load.stopped);
            load.clients.spawn(async move {
                tokio::time::sleep(CLIENT_STAGGER * index).await;
                while !stopped.load(Ordering::Relaxed) {
                    let response = post_completion(&address, model).await;
                    responses
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push(response);
                    tokio::time::sleep(REQUEST_PAUSE).await;
                }
            });
        }
        load
    }

    /// Lets the requests in flight finish, and returns all responses.
    pub async fn stop(self) -> Vec<String> {
        self.stopped.store(true, Ordering::Relaxed);
        self.clients.join_all().await;
        let responses = self.responses.lock();
        std::mem::take(&mut responses.unwrap_or_else(PoisonError::into_inner))
    }
}
