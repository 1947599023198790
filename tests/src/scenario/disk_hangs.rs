//! The leader's disk stops completing syncs. Another master must take over as quickly as if the leader had died.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::support::{master_client, wait_caught_up};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec;

const NEXT_WRITE_BOUND: Duration = Duration::from_secs(2);
const HANG_TIME: Duration = Duration::from_secs(5);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 0,
        faulty_disks: true,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let old = cluster.client()?.leader().await?;
    let master = cluster.master(old)?;
    let disk = master.disk.as_ref().context("no faulty disk is set up")?;
    // This client knows only the old leader, which must forward the call to the new one.
    let old_leader = master_client(cluster, old)?;

    disk.hang()?;
    let hung_at = Instant::now();
    let job = old_leader.submit(&spec::shell("meanwhile", "true")).await?;
    let next_write = hung_at.elapsed();
    let label = "next accepted write after the disk hangs";
    options.record_bounded(&mut metrics, label, next_write, NEXT_WRITE_BOUND)?;
    let leader = cluster.client()?.leader().await?;
    ensure!(leader != old, "master {old} leads without a disk");

    tokio::time::sleep(HANG_TIME.saturating_sub(hung_at.elapsed())).await;
    disk.resume()?;
    wait_caught_up(&cluster.client()?, old).await?;
    let status = old_leader.job(job).await?;
    ensure!(status.id == job, "asked for job {job}, got {}", status.id);
    Ok(metrics)
}
