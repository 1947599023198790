//! Commands for inference services, their API keys and the gateway.

pub(super) mod gateway;
pub(super) mod keys;
pub(super) mod submission;

use std::time::{Duration, Instant};

use berth_client::Client;
use berth_types::{JobId, JobState, JobView, ReplicaState, ReplicaView, ServiceName};

use crate::console::note;
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult, exit};
use crate::process::shutdown_signal;
use crate::show;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to wait for replicas that cannot be placed.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// `berth services`.
pub(super) async fn list(context: &CommandContext) -> CliResult {
    let services = context.client()?.services().await?;
    context
        .printer
        .print(&show::service::list(&context.printer, &services))?;
    Ok(0)
}

/// Waits until all placeable replicas are ready and the service has replaced its predecessor, or until it ends.
pub(super) async fn wait(client: &Client, id: JobId, logs: bool) -> CliResult {
    if logs {
        note(&format!("`berth logs -f {id}` shows what a replica prints"));
    }
    tokio::select! {
        outcome = follow(client, id) => outcome,
        _ = shutdown_signal()? => Ok(exit::INTERRUPTED),
    }
}

async fn follow(client: &Client, id: JobId) -> CliResult {
    let mut reported = std::collections::BTreeSet::new();
    let mut stable_since = Instant::now();
    loop {
        let job = client.job(id).await?;
        let Some(service) = job.service.as_ref().filter(|_| !job.state.is_final()) else {
            let message = format!("service {id} has ended: {}", job.reason_text);
            return Err(CliError::local(
                message,
                format!("`berth logs {id}` shows what its last replica printed"),
            ));
        };
        for replica in service
            .replicas
            .iter()
            .filter(|replica| !replica.text.is_empty())
        {
            // Ignore digits: the numbers in a message change while its cause stays the same.
            if reported.insert(replica.text.replace(|c: char| c.is_ascii_digit(), "")) {
                note(&format!(
                    "replica {} ({}): {}",
                    replica.job,
                    replica.state.name(),
                    replica.text
                ));
            }
        }
        let is_predecessor = |other: &JobView| {
            other.id != id
                && other.state == JobState::Running
                && ServiceName::from_spec(&other.spec) == ServiceName::from_spec(&job.spec)
        };
        let is_starting = |replica: &ReplicaView| replica.state == ReplicaState::Starting;
        let ready = service.ready().count();
        if ready == 0 || service.replicas.iter().any(is_starting) {
            stable_since = Instant::now();
        }
        let is_rolled_out = job.state == JobState::Running
            && (ready >= service.desired as usize || stable_since.elapsed() >= PLACEMENT_TIMEOUT);
        if is_rolled_out && !client.services().await?.iter().any(is_predecessor) {
            note(&match service.urls.first() {
                Some(url) => format!("service {id} serves at {url}"),
                None => format!(
                    "service {id} is ready, but no gateway runs; `berth gateway` starts one"
                ),
            });
            return Ok(0);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
