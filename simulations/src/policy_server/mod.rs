//! `berth-sim policy-server`: other schedulers and simulators ask Berth's policies over gRPC.
//!
//! A question is a snapshot of the caller's cluster (`planning.proto`). [`mod@view`] makes of it what masters show their policy,
//! [`sessions`] keeps what policies remember, and Berth's planner makes a plan of what they propose, as it does for masters
//! and in the twin. [`serve`] is the service itself.

pub mod serve;
pub mod sessions;
pub mod view;

use std::io::Write;
use std::net::SocketAddr;

use anyhow::Context;
use clap::Args;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use sessions::Sessions;

/// Threads that read questions and write answers.
const WORKERS: usize = 2;

/// Who decides, and where it listens.
#[derive(Clone, Debug, Args)]
pub struct PolicyServerOptions {
    /// The default policy, for requests that name none: NAME or NAME:KEY=VALUE,...
    #[arg(long, value_name = "NAME")]
    pub policy: String,
    /// The loopback address to listen on. Port 0 picks a free port.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7650", value_parser = own_address)]
    pub listen: SocketAddr,
}

fn own_address(text: &str) -> Result<SocketAddr, String> {
    let address: SocketAddr =
        (text.parse()).map_err(|_| "write IP:PORT, such as 127.0.0.1:7650")?;
    if !address.ip().is_loopback() {
        return Err(
            "callers need no certificate, so it listens on this host only; use 127.0.0.1 or [::1], and from elsewhere `ssh -L`"
                .to_owned(),
        );
    }
    Ok(address)
}

/// Serves until Ctrl-C or SIGTERM.
///
/// # Errors
/// If there is no such policy, or the address is taken.
pub fn run(options: &PolicyServerOptions) -> anyhow::Result<()> {
    let sessions = Sessions::new(&options.policy)?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(WORKERS)
        // Each decision takes one.
        .max_blocking_threads(cores)
        .enable_all()
        .build()
        .context("cannot start the runtime")?;
    let result = runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
        let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
        let listener = TcpListener::bind(options.listen).await;
        let listener = listener.with_context(|| format!("cannot listen on {}", options.listen))?;
        let address = listener.local_addr()?;
        writeln!(
            std::io::stdout(),
            "listening on {address}, policy {}",
            options.policy
        )?;
        let stop = async {
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
        };
        serve::serve(listener, sessions, stop).await
    });
    // A decision that nobody waits for any more has no end that is worth waiting for.
    runtime.shutdown_background();
    result
}
