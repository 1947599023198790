//! Two of three masters are gone for good, and there is no backup. The runbook in `docs/operate/repairs.md` makes one from the
//! survivor's directory. No job that the survivor knows is lost or runs twice.

use std::time::Instant;

use anyhow::ensure;
use berth_proto::v1::{JobState, NodeState};

use super::restored_elsewhere::restored;
use super::{Ground, Measured, SOON, end, endless, only_copy};
use crate::cluster::{Cluster, Plan};
use crate::ledger::Ledger;
use crate::spec::{self, Shape};

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        agents: 1,
        dir: ground.dir.clone(),
        short_detectors: true,
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let outcome = repaired(&mut cluster).await;
    cluster.explain(outcome)
}

async fn repaired(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let (client, ledger) = (cluster.client()?, Ledger::new(cluster.dir(), "ledger"));
    let short = spec::shell("short", &ledger.script("true")).gpus(1);
    let finished = client.submit(&short).await?;
    client
        .wait_state(finished, JobState::Completed, SOON)
        .await?;
    let (running, task) = endless(cluster, &client, &ledger, |job| job.gpus(2)).await?;
    let waiting = client.submit(&short).await?;

    // Only the leader is sure to have every entry.
    let survivor = client.leader().await?;
    for id in [1, 2, 3].into_iter().filter(|id| *id != survivor) {
        cluster.kill_master(id);
    }
    // The first call may still meet it as the leader.
    let status = ["--timeout", "2s", "status"];
    cluster.berth(&status).await?;
    let status = cluster.berth(&status).await?;
    ensure!(
        status.err.contains("repairs.md"),
        "{}{}",
        status.out,
        status.err
    );
    let began = Instant::now();
    let file = cluster.dir().join("backup").display().to_string();
    let data = cluster.master(survivor)?.data_dir.display().to_string();
    let backup = ["backup", &file, "--data-dir", &data];
    let early = cluster.berth(&backup).await?;
    ensure!(
        early.code != Some(0),
        "a running master's directory was opened"
    );
    cluster.stop_master(survivor).await?;
    cluster.berth(&backup).await?.ok()?;
    restored(cluster, &file).await?;
    cluster.tell_agent_of_masters(0)?;
    let client = cluster.client()?;
    client.wait_node("n1", NodeState::Ready, true, SOON).await?;
    measured.time("the cluster is back after", began.elapsed());

    client
        .wait_state(finished, JobState::Completed, SOON)
        .await?;
    client.wait_state(running, JobState::Running, SOON).await?;
    ensure!(
        only_copy(cluster, running)? == task,
        "job {running} was disturbed"
    );
    end(cluster, &client, running).await?;
    client
        .wait_state(waiting, JobState::Completed, SOON)
        .await?;
    for job in [finished, running, waiting] {
        let starts = ledger.of(job, "start").len();
        ensure!(starts == 1, "job {job} has started {starts} times");
    }
    Ok(measured)
}
