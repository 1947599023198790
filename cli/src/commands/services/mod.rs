//! Services, their keys, and the gateway.

pub(super) mod gateway;
pub(super) mod keys;
pub(super) mod submission;

use std::time::{Duration, Instant};

use berth_client::Client;
use berth_types::{JobId, JobState, JobView, ReplicaState, ReplicaView, ServiceName};

use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::process::asked_to_end;
use crate::show;

const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Replicas that have got no place for so long are not waited for.
const NO_ROOM_AFTER: Duration = Duration::from_secs(5);

/// `berth services`.
pub(super) async fn list(context: &Context) -> Outcome {
    let services = context.client()?.services().await?;
    context
        .screen
        .print(&show::service::list(&context.screen, &services))?;
    Ok(0)
}

/// Until a service has taken over with all its replicas that have a place, or is over.
pub(super) async fn wait(client: &Client, id: JobId, logs: bool) -> Outcome {
    if logs {
        note(&format!("`berth logs -f {id}` shows what a replica prints"));
    }
    tokio::select! {
        outcome = follow(client, id) => outcome,
        _ = asked_to_end()? => Ok(exit::INTERRUPTED),
    }
}

async fn follow(client: &Client, id: JobId) -> Outcome {
    let (mut told, mut settled) = (std::collections::BTreeSet::new(), Instant::now());
    loop {
        let job = client.job(id).await?;
        let Some(service) = job.service.as_ref().filter(|_| !job.state.is_final()) else {
            let what = format!("service {id} has ended: {}", job.reason_text);
            return Err(Failure::local(
                what,
                format!("`berth logs {id}` shows what its last replica printed"),
            ));
        };
        for replica in service
            .replicas
            .iter()
            .filter(|replica| !replica.text.is_empty())
        {
            // Figures in it change while the cause does not.
            if told.insert(replica.text.replace(|c: char| c.is_ascii_digit(), "")) {
                note(&format!(
                    "replica {} ({}): {}",
                    replica.job,
                    replica.state.name(),
                    replica.text
                ));
            }
        }
        let is_before = |other: &JobView| {
            other.id != id
                && other.state == JobState::Running
                && ServiceName::of(&other.spec) == ServiceName::of(&job.spec)
        };
        let is_starting = |replica: &ReplicaView| replica.state == ReplicaState::Starting;
        let ready = service.ready().count();
        if ready == 0 || service.replicas.iter().any(is_starting) {
            settled = Instant::now();
        }
        let is_whole = job.state == JobState::Running
            && (ready >= service.wanted as usize || settled.elapsed() >= NO_ROOM_AFTER);
        if is_whole && !client.services().await?.iter().any(is_before) {
            note(&match service.urls.first() {
                Some(url) => format!("service {id} serves at {url}"),
                None => format!(
                    "service {id} is ready, but no gateway runs; `berth gateway` starts one"
                ),
            });
            return Ok(0);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
