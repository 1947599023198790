//! Every master serves every call, with read-your-writes consistency.

use anyhow::ensure;
use berth_proto::v1::JobState;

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
    let clients: Result<Vec<TestClient>, _> = cluster
        .addresses()
        .into_iter()
        .map(|address| TestClient::new(&[address]))
        .collect();
    let clients = clients?;
    let mut jobs = Vec::new();
    for round in 0..ROUNDS {
        let writer = &clients[round % 3];
        let reader = &clients[(round + 1) % 3];
        let job = writer.submit(&spec::shell("follower", "true")).await?;
        let status = reader.job(job).await?;
        ensure!(status.id == job, "asked for {job}, got {}", status.id);
        jobs.push(job);
    }
    metrics.record("written at one master and read at the next", ROUNDS);
    for (index, job) in jobs.iter().enumerate() {
        let client = &clients[index % 3];
        client
            .wait_state(*job, JobState::Completed, TIMEOUT)
            .await?;
    }
    let endless = clients[0]
        .submit(&spec::shell("endless", "sleep 3600"))
        .await?;
    clients[1]
        .wait_state(endless, JobState::Running, TIMEOUT)
        .await?;
    clients[2].cancel(endless).await?;
    clients[0]
        .wait_state(endless, JobState::Cancelled, TIMEOUT)
        .await?;
    for client in &clients {
        let listed = client.jobs(true).await?;
        ensure!(
            listed.len() == ROUNDS + 1,
            "{} jobs listed instead of {}",
            listed.len(),
            ROUNDS + 1
        );
    }
    metrics.record("listed by each master", ROUNDS + 1);
    Ok(metrics)
}
