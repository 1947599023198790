//! Masters are added, removed and replaced while jobs are submitted.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::ensure;

use super::support::{
    master_client, run_berth, run_replace_command, wait_completed, wait_for_voters,
};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let stop = Arc::new(AtomicBool::new(false));
    let load = tokio::spawn(generate_load(cluster.client()?, stop.clone()));
    let outcome = change_membership(cluster, &mut metrics).await;
    // Stop the load before returning an error from the changes.
    stop.store(true, Ordering::Relaxed);
    let submitted = load.await?;
    outcome?;

    let jobs = submitted?;
    let client = cluster.client()?;
    for job in &jobs {
        wait_completed(&client, *job).await?;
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
    // Grow from three masters to five.
    for new in [4, 5] {
        let address = cluster.start_joining_master(new).await?;
        run_berth(cluster, &["masters", "add", &new.to_string(), &address]).await?;
        let elapsed = wait_for_voters(&client, &(1..=new).collect::<Vec<_>>()).await?;
        metrics.record_time(&format!("time until master {new} votes"), elapsed);
    }

    let leader = client.leader().await?;
    run_berth(cluster, &["masters", "remove", &leader.to_string()]).await?;
    let mut remaining: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    // The load client still lists the departing master, so keep its process until the removal is complete.
    let elapsed = wait_for_voters(&cluster.client()?, &remaining).await?;
    metrics.record_time(&format!("time to remove the leader ({leader})"), elapsed);
    cluster.forget_master(leader);

    let leader = cluster.client()?.leader().await?;
    let replacement = 6;
    let address = cluster.start_joining_master(replacement).await?;
    run_replace_command(cluster, leader, replacement, &address).await?;
    remaining.retain(|id| *id != leader);
    remaining.push(replacement);
    let elapsed = wait_for_voters(&cluster.client()?, &remaining).await?;
    metrics.record_time(
        &format!("time to replace the next leader ({leader})"),
        elapsed,
    );
    cluster.forget_master(leader);

    // Two members at one address would be one process with two votes.
    let old = leader.to_string();
    let duplicate = cluster.berth(&["masters", "add", &old, &address]).await?;
    ensure!(
        duplicate.code != Some(0),
        "{address} was taken twice: {}",
        duplicate.stdout
    );
    let newest = master_client(cluster, replacement)?;
    let job = newest.submit(&spec::shell("through-6", "true")).await?;
    wait_completed(&newest, job).await?;
    Ok(())
}
