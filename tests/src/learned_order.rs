//! Gives the learned policy a history of long and short jobs, and checks that it then runs short jobs first.

use std::time::Duration;

use anyhow::{Context, ensure};
use berth_proto::v1::{JobSpec, JobState};

use crate::client::TestClient;
use crate::cluster::TestCluster;
use crate::scenario::TIMEOUT;
use crate::spec::{self, JobSpecExt};
use crate::wait;

/// One job in this many is long.
const LONG_EVERY: usize = 5;
/// Longer than the leader waits before it replicates learned state.
const STATE_EXPORT_WAIT: Duration = Duration::from_secs(6);

fn long_job() -> JobSpec {
    spec::shell("pretrain", "sleep 1.5").gpus(1)
}

fn short_job() -> JobSpec {
    spec::shell("evaluate", "true").gpus(1)
}

/// Submits `count` jobs at once, and waits for them to complete.
pub async fn run_sample_jobs(client: &TestClient, count: usize) -> anyhow::Result<()> {
    let mut jobs = Vec::new();
    for number in 1..=count {
        let spec = if number % LONG_EVERY == 0 {
            long_job()
        } else {
            short_job()
        };
        jobs.push(client.submit(&spec).await?);
    }
    for job in jobs {
        client.wait_state(job, JobState::Completed, TIMEOUT).await?;
    }
    Ok(())
}

/// Waits until the leader's learned state is in the Raft log.
pub async fn wait_for_state_export() {
    tokio::time::sleep(STATE_EXPORT_WAIT).await;
}

/// Occupies all `gpus`, then submits a long job followed by a short one. Returns `berth why` for the long job.
///
/// # Errors
/// Unless the short job overtakes the long one.
pub async fn verify_short_job_first(
    cluster: &TestCluster,
    client: &TestClient,
    gpus: u32,
) -> anyhow::Result<String> {
    let blocker = spec::shell("holder", "exec sleep 600").gpus(1);
    let mut blockers = Vec::new();
    for _ in 0..gpus {
        let job = client.submit(&blocker).await?;
        client.wait_state(job, JobState::Running, TIMEOUT).await?;
        blockers.push(job);
    }

    let long = client.submit(&long_job()).await?;
    let short = client.submit(&short_job()).await?;
    let description = "the long job is told why it is behind";
    let (explanation, _) = wait::until(description, TIMEOUT, async || {
        let output = cluster.berth(&["why", &long.to_string()]).await;
        let explanation = output.map_err(|error| error.to_string())?.stdout;
        // This phrase shows that the estimate comes from the history of similar jobs.
        if explanation.contains("of this user and name") {
            Ok(explanation)
        } else {
            Err(explanation)
        }
    })
    .await?;

    // Free one GPU, for which the two jobs compete.
    let freed = blockers.pop().context("`gpus` must be at least 1")?;
    client.cancel(freed).await?;
    let short_ms = first_start_ms(client, short).await?;
    let long_ms = first_start_ms(client, long).await?;
    ensure!(
        short_ms < long_ms,
        "the long job started before the short one"
    );
    for blocker in blockers {
        client.cancel(blocker).await?;
    }
    Ok(explanation)
}

/// Waits for a job to complete, and returns when its first attempt started.
async fn first_start_ms(client: &TestClient, job: u64) -> anyhow::Result<u64> {
    let (status, _) = client.wait_state(job, JobState::Completed, TIMEOUT).await?;
    Ok(status.past.first().context("the job never ran")?.started_ms)
}
