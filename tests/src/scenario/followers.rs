//! Every master serves every call, with read-your-writes consistency.

use anyhow::ensure;
use berth_proto::v1::JobState;

use super::support::{wait_completed, wait_running};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec;

/// Each round writes at one master and reads at the next.
const ROUNDS: usize = 100;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let clients = cluster
        .addresses()
        .into_iter()
        .map(|address| TestClient::new(&[address]))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let mut jobs = Vec::new();
    for round in 0..ROUNDS {
        let writer = &clients[round % clients.len()];
        let reader = &clients[(round + 1) % clients.len()];
        let job = writer.submit(&spec::shell("follower", "true")).await?;
        let status = reader.job(job).await?;
        ensure!(status.id == job, "asked for {job}, got {}", status.id);
        jobs.push(job);
    }
    metrics.record("written at one master and read at the next", ROUNDS);
    for (index, job) in jobs.iter().enumerate() {
        wait_completed(&clients[index % clients.len()], *job).await?;
    }

    // Submit, watch and cancel one job, each through a different master.
    let endless = clients[0]
        .submit(&spec::shell("endless", "sleep 3600"))
        .await?;
    wait_running(&clients[1], endless).await?;
    clients[2].cancel(endless).await?;
    clients[0]
        .wait_state(endless, JobState::Cancelled, TIMEOUT)
        .await?;

    // One job per round, and the cancelled one.
    let expected = ROUNDS + 1;
    let include_finished = true;
    for client in &clients {
        let listed = client.jobs(include_finished).await?.len();
        ensure!(listed == expected, "{listed} of {expected} jobs are listed");
    }
    metrics.record("listed by each master", expected);
    Ok(metrics)
}
