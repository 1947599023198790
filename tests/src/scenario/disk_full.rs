//! The leader's disk is nearly full: another one leads before it is, and the master goes on once there is room.

use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

use super::{Ground, Measured, SOON};
use crate::cluster::{Cluster, Plan};
use crate::{spec, wait};

/// What fills the disk. Others may write half of it meanwhile without changing anything.
const FILL_BYTES: u64 = 2 << 30;
/// The next write is accepted within this time.
const NEXT_WRITE: Duration = Duration::from_secs(2);
/// Leaders that are restarted until the master with the full disk leads.
const TRIES: usize = 30;

/// The master whose disk gets full. All share one here, so the others ignore it.
const FULL: u64 = 1;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        agents: 0,
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::lay_out(plan).await?;
    let outcome = fill(&mut cluster, ground).await;
    cluster.explain(outcome)
}

fn free_bytes(dir: &Path) -> anyhow::Result<u64> {
    let found = statvfs(dir)?;
    Ok(found.f_bavail * found.f_frsize)
}

async fn fill(cluster: &mut Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let reserve = free_bytes(cluster.dir())?
        .checked_sub(FILL_BYTES / 2)
        .context("this disk is too full to be filled")?;
    for master in cluster.masters.values() {
        let reserve = if master.id == FULL { reserve } else { 0 };
        let rest = std::fs::read_to_string(&master.config)?;
        std::fs::write(
            &master.config,
            format!("disk_reserve = \"{reserve}B\"\n{rest}"),
        )?;
    }
    for id in cluster.masters.keys().copied().collect::<Vec<_>>() {
        cluster.start_master(id)?;
    }
    cluster.ready().await?;
    make_leader(cluster).await?;

    let filler = cluster.dir().join("filler");
    fallocate(
        File::create(&filler)?,
        FallocateFlags::empty(),
        0,
        FILL_BYTES,
    )?;
    let full = Instant::now();
    let client = cluster.client()?;
    client.submit(&spec::shell("meanwhile", "true")).await?;
    let next_write = full.elapsed();
    let what = "next accepted write after the disk is full";
    ground.measure(&mut measured, what, next_write, NEXT_WRITE)?;
    ensure!(
        client.leader().await? != FULL,
        "master {FULL} leads without room"
    );
    let said = || {
        let log = cluster.master(FULL)?.daemon.as_ref();
        anyhow::Ok(log.context("it runs")?.output())
    };
    ensure!(said()?.contains("the disk is nearly full"), "{}", said()?);

    std::fs::remove_file(&filler)?;
    wait::until("the master goes on", SOON, async || {
        let status = client.status().await.map_err(|e| format!("{e:#}"))?;
        let matched = |id| {
            status
                .masters
                .iter()
                .find(|m| m.id == id)
                .map(|m| m.matched)
        };
        let last = status.masters.iter().map(|m| m.matched).max();
        if matched(FULL) == last {
            Ok(())
        } else {
            Err(format!("{:?}", matched(FULL)))
        }
    })
    .await?;
    ensure!(
        said()?.contains("the disk has free space again"),
        "{}",
        said()?
    );
    Ok(measured)
}

/// Restarts leaders until it is this one.
async fn make_leader(cluster: &mut Cluster) -> anyhow::Result<()> {
    for _ in 0..TRIES {
        let leader = cluster.client()?.leader().await?;
        if leader == FULL {
            return Ok(());
        }
        cluster.stop_master(leader).await?;
        cluster.client()?.leader().await?;
        cluster.start_master(leader)?;
        cluster.ready().await?;
    }
    anyhow::bail!("master {FULL} never led")
}
