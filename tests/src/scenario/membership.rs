//! Masters are added, removed and replaced while jobs are submitted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;
use berth_proto::v1::JobState;

use super::corrupt_master::wait_for_voters;
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let stop = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn(generate_load(cluster.client()?, stop.clone()));
    let outcome = change_membership(cluster, &mut metrics).await;
    stop.store(true, Ordering::Relaxed);
    let jobs = load.await?;
    outcome?;
    let jobs = jobs?;
    let client = cluster.client()?;
    for job in &jobs {
        client
            .wait_state(*job, JobState::Completed, TIMEOUT)
            .await?;
    }
    metrics.record("jobs accepted meanwhile, all completed", jobs.len());
    Ok(metrics)
}

async fn generate_load(client: TestClient, stop: Arc<AtomicBool>) -> anyhow::Result<Vec<u64>> {
    let mut jobs = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        jobs.push(client.submit(&spec::shell("load", "true")).await?);
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(jobs)
}

async fn change_membership(
    cluster: &mut TestCluster,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let client = cluster.client()?;
    for new in [4, 5] {
        let address = cluster.start_joining_master(new).await?;
        let id = new.to_string();
        cluster
            .berth(&["masters", "add", &id, &address])
            .await?
            .ok()?;
        let elapsed = wait_for_voters(&client, &(1..=new).collect::<Vec<_>>()).await?;
        metrics.record_time(&format!("master {new} votes after"), elapsed);
    }
    let leader = client.leader().await?;
    let removed = leader.to_string();
    cluster
        .berth(&["masters", "remove", &removed])
        .await?
        .ok()?;
    let remaining: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    // The load client still lists the departing master, so keep its process until the removal is complete.
    let elapsed = wait_for_voters(&cluster.client()?, &remaining).await?;
    metrics.record_time(&format!("the leader ({leader}) is removed after"), elapsed);
    cluster.forget_master(leader);

    let leader = cluster.client()?.leader().await?;
    let address = cluster.start_joining_master(6).await?;
    let old = leader.to_string();
    let replace = [
        "masters",
        "replace",
        &old,
        "--with",
        "6",
        "--address",
        &address,
    ];
    cluster.berth(&replace).await?.ok()?;
    let mut remaining: Vec<u64> = remaining.into_iter().filter(|id| *id != leader).collect();
    remaining.push(6);
    let elapsed = wait_for_voters(&cluster.client()?, &remaining).await?;
    metrics.record_time(
        &format!("the next leader ({leader}) is replaced after"),
        elapsed,
    );
    cluster.forget_master(leader);

    // Two members at one address would be one process with two votes.
    let duplicate = cluster.berth(&["masters", "add", &old, &address]).await?;
    ensure!(
        duplicate.code != Some(0),
        "{address} was taken twice: {}",
        duplicate.stdout
    );
    let newest = TestClient::new(&[cluster.master(6)?.address.clone()])?;
    let job = newest.submit(&spec::shell("through-6", "true")).await?;
    newest.wait_state(job, JobState::Completed, TIMEOUT).await?;
    Ok(())
}
