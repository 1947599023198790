//! What a cluster under the learned policy learns of long and short jobs, and how that shows.

use std::time::Duration;

use anyhow::{Context, ensure};
use berth_proto::v1::{JobSpec, JobState};

use crate::client::Client;
use crate::cluster::Cluster;
use crate::scenario::SOON;
use crate::spec::{self, Shape};
use crate::wait;

/// Of so many jobs, one is long.
const LONG_EVERY: usize = 5;
/// Longer than a leader keeps what it has learned to itself.
const NOTED: Duration = Duration::from_secs(6);

fn long() -> JobSpec {
    spec::shell("pretrain", "sleep 1.5").gpus(1)
}

fn short() -> JobSpec {
    spec::shell("evaluate", "true").gpus(1)
}

/// Submits so many jobs at once, and waits for their ends.
///
/// # Errors
/// If one does not end well.
pub async fn give(client: &Client, count: usize) -> anyhow::Result<()> {
    let mut jobs = Vec::new();
    for number in 1..=count {
        let spec = if number % LONG_EVERY == 0 {
            long()
        } else {
            short()
        };
        jobs.push(client.submit(&spec).await?);
    }
    for job in jobs {
        client.wait_state(job, JobState::Completed, SOON).await?;
    }
    Ok(())
}

/// Waits until what the leader has learned is in the log.
pub async fn noted() {
    tokio::time::sleep(NOTED).await;
}

/// With all of so many GPUs taken, a long job is submitted and then a short one. Answers with `berth why` of the long one.
///
/// # Errors
/// Unless the short one is ahead of it, and starts first.
pub async fn examine(cluster: &Cluster, client: &Client, gpus: u32) -> anyhow::Result<String> {
    let mut holders = Vec::new();
    for _ in 0..gpus {
        let holder = client
            .submit(&spec::shell("holder", "exec sleep 600").gpus(1))
            .await?;
        client.wait_state(holder, JobState::Running, SOON).await?;
        holders.push(holder);
    }
    let (long, short) = (
        client.submit(&long()).await?,
        client.submit(&short()).await?,
    );
    let (why, _) = wait::until("the long job is told why it is behind", SOON, async || {
        let why = cluster
            .berth(&["why", &long.to_string()])
            .await
            .map_err(|error| error.to_string())?
            .out;
        match why.contains("of this user and name") {
            true => Ok(why),
            false => Err(why),
        }
    })
    .await?;
    client
        .cancel(holders.pop().context("there is a GPU")?)
        .await?;
    let mut started = Vec::new();
    for job in [short, long] {
        let (view, _) = client.wait_state(job, JobState::Completed, SOON).await?;
        started.push(view.past.first().context("it has run")?.started_ms);
    }
    ensure!(
        started[0] < started[1],
        "the long job started before the short one"
    );
    for holder in holders {
        client.cancel(holder).await?;
    }
    Ok(why)
}
