//! The leader's disk stops completing syncs. Another master must take over as quickly as if the leader had died.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::{spec, wait};

const NEXT_WRITE_BOUND: Duration = Duration::from_secs(2);
const HANG_TIME: Duration = Duration::from_secs(5);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 0,
        faulty_disks: true,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let old = cluster.client()?.leader().await?;
    let master = cluster.master(old)?;
    let disk = master.disk.as_ref().context("a disk that can hang")?;
    // This client knows only the old leader, which must forward the call to the new one.
    let old_leader = TestClient::new(std::slice::from_ref(&master.address))?;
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
    let all_masters = cluster.client()?;
    wait::until("the old leader has caught up", TIMEOUT, async || {
        let status = all_masters.status().await.map_err(|e| format!("{e:#}"))?;
        let last = status.masters.iter().map(|m| m.matched).max();
        let old_master = status.masters.iter().find(|m| m.id == old);
        let matched = old_master.map(|m| m.matched);
        if matched == last {
            Ok(())
        } else {
            Err(format!("{matched:?} of {last:?}"))
        }
    })
    .await?;
    ensure!(old_leader.job(job).await?.id == job, "another job");
    Ok(metrics)
}
