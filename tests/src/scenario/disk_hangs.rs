//! The leader's disk takes nothing for a while: another one leads within the time that a dead leader costs.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use super::{Ground, Measured, SOON};
use crate::client::Client;
use crate::cluster::{Cluster, Plan};
use crate::{spec, wait};

/// The next write is accepted within this time.
const NEXT_WRITE: Duration = Duration::from_secs(2);
/// How long the disk hangs.
const HANGS: Duration = Duration::from_secs(5);

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        agents: 0,
        disks_lose_power: true,
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = hang(&cluster, ground).await;
    cluster.explain(outcome)
}

async fn hang(cluster: &Cluster, ground: &Ground) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let old = cluster.client()?.leader().await?;
    let master = cluster.master(old)?;
    let disk = master.disk.as_ref().context("a disk that can hang")?;
    // This client knows nobody else: its master passes the call on to whoever leads.
    let old_only = Client::new(std::slice::from_ref(&master.address))?;
    disk.hang()?;
    let hung = Instant::now();
    let job = old_only.submit(&spec::shell("meanwhile", "true")).await?;
    let next_write = hung.elapsed();
    let what = "next accepted write after the disk hangs";
    ground.measure(&mut measured, what, next_write, NEXT_WRITE)?;
    let now = cluster.client()?.leader().await?;
    ensure!(now != old, "master {old} leads without a disk");
    tokio::time::sleep(HANGS.saturating_sub(hung.elapsed())).await;
    disk.go_on()?;
    let everyone = cluster.client()?;
    wait::until("the old leader has caught up", SOON, async || {
        let status = everyone.status().await.map_err(|e| format!("{e:#}"))?;
        let last = status.masters.iter().map(|m| m.matched).max();
        let own = status.masters.iter().find(|m| m.id == old);
        let own = own.map(|m| m.matched);
        if own == last {
            Ok(())
        } else {
            Err(format!("{own:?} of {last:?}"))
        }
    })
    .await?;
    ensure!(old_only.job(job).await?.id == job, "another job");
    Ok(measured)
}
