//! The leader's disk nearly fills up. Another master must take over before it is full, and the old leader must catch up
//! once space is freed.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::support::wait_caught_up;
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec;

/// Size of the filler file. Other processes may write half as much without affecting the test.
const FILL_BYTES: u64 = 2 << 30;
const NEXT_WRITE_BOUND: Duration = Duration::from_secs(2);
const MAX_ELECTIONS: usize = 30;

/// The master whose disk fills up. All masters share one disk here, so the others get no `disk_reserve`.
const VICTIM: u64 = 1;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 0,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

fn free_bytes(dir: &Path) -> anyhow::Result<u64> {
    let stats = statvfs(dir)?;
    Ok(stats.f_bavail * stats.f_frsize)
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    set_disk_reserves(cluster)?;
    for id in cluster.masters.keys().copied().collect::<Vec<_>>() {
        cluster.start_master(id)?;
    }
    cluster.wait_ready().await?;
    elect_victim(cluster).await?;

    let filler = cluster.dir().join("filler");
    fallocate(
        File::create(&filler)?,
        FallocateFlags::empty(),
        0,
        FILL_BYTES,
    )?;
    let filled_at = Instant::now();
    let client = cluster.client()?;
    client.submit(&spec::shell("meanwhile", "true")).await?;
    let next_write = filled_at.elapsed();
    let label = "next accepted write after the disk is full";
    options.record_bounded(&mut metrics, label, next_write, NEXT_WRITE_BOUND)?;
    ensure!(
        client.leader().await? != VICTIM,
        "master {VICTIM} still leads with a full disk"
    );
    ensure_victim_logged(cluster, "the disk is nearly full")?;

    std::fs::remove_file(&filler)?;
    wait_caught_up(&client, VICTIM).await?;
    ensure_victim_logged(cluster, "the disk has free space again")?;
    Ok(metrics)
}

fn ensure_victim_logged(cluster: &TestCluster, message: &str) -> anyhow::Result<()> {
    let daemon = cluster.master(VICTIM)?.daemon.as_ref();
    let log = daemon.context("the master is not running")?.output();
    ensure!(log.contains(message), "`{message}` is not in:\n{log}");
    Ok(())
}

/// Sets `disk_reserve` so that the filler file takes only `VICTIM` below it.
fn set_disk_reserves(cluster: &TestCluster) -> anyhow::Result<()> {
    let reserve = free_bytes(cluster.dir())?
        .checked_sub(FILL_BYTES / 2)
        .context("this disk is too full to be filled")?;
    for master in cluster.masters.values() {
        let reserve = if master.id == VICTIM { reserve } else { 0 };
        let config = std::fs::read_to_string(&master.config)?;
        std::fs::write(
            &master.config,
            format!("disk_reserve = \"{reserve}B\"\n{config}"),
        )?;
    }
    Ok(())
}

/// Restarts leaders until `VICTIM` is elected.
async fn elect_victim(cluster: &mut TestCluster) -> anyhow::Result<()> {
    for _ in 0..MAX_ELECTIONS {
        let leader = cluster.client()?.leader().await?;
        if leader == VICTIM {
            return Ok(());
        }
        cluster.stop_master(leader).await?;
        // Wait for a successor, so that the stopped master cannot win again.
        cluster.client()?.leader().await?;
        cluster.start_master(leader)?;
        cluster.wait_ready().await?;
    }
    anyhow::bail!("master {VICTIM} never led")
}
