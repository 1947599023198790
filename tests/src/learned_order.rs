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
    let mut blockers = Vec::new();
    for _ in 0..gpus {
        let blocker = client
            .submit(&spec::shell("holder", "exec sleep 600").gpus(1))
            .await?;
        client
            .wait_state(blocker, JobState::Running, TIMEOUT)
            .await?;
        blockers.push(blocker);
    }
    let long = client.submit(&long_job()).await?;
    let short = client.submit(&short_job()).await?;
    let (explanation, _) = wait::until(
        "the long job is told why it is behind",
        TIMEOUT,
        async || {
            let explanation = cluster
                .berth(&["why", &long.to_string()])
                .await
                .map_err(|error| error.to_string())?
                .stdout;
            if explanation.contains("of this user and name") {
                Ok(explanation)
            } else {
                Err(explanation)
            }
        },
    )
    .await?;
    client
        .cancel(blockers.pop().context("there is a GPU")?)
        .await?;
    let mut started = Vec::new();
    for job in [short, long] {
        let (status, _) = client.wait_state(job, JobState::Completed, TIMEOUT).await?;
        started.push(status.past.first().context("it has run")?.started_ms);
    }
    ensure!(
        started[0] < started[1],
        "the long job started before the short one"
    );
    for blocker in blockers {
        client.cancel(blocker).await?;
    }
    Ok(explanation)
}
