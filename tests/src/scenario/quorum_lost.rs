//! Two of three masters are permanently lost, without a backup. The runbook in `docs/operate/repairs.md` creates one
//! from the survivor's directory. No job that the survivor knows may be lost or run twice.

use std::time::Instant;

use anyhow::ensure;
use berth_proto::v1::{JobState, NodeState};

use super::restored_elsewhere::restore_masters;
use super::{
    ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job, sole_task, start_endless,
};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec::{self, JobSpecExt};

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let short = spec::shell("short", &ledger.script("true")).gpus(1);
    let finished = client.submit(&short).await?;
    client
        .wait_state(finished, JobState::Completed, TIMEOUT)
        .await?;
    let (running, task) = start_endless(cluster, &client, &ledger, |job| job.gpus(2)).await?;
    let pending = client.submit(&short).await?;

    // Only the leader is sure to have every entry.
    let survivor = client.leader().await?;
    for id in [1, 2, 3].into_iter().filter(|id| *id != survivor) {
        cluster.kill_master(id);
    }
    // The survivor may still consider itself the leader during the first call.
    let status = ["--timeout", "2s", "status"];
    cluster.berth(&status).await?;
    let status = cluster.berth(&status).await?;
    ensure!(
        status.stderr.contains("repairs.md"),
        "{}{}",
        status.stdout,
        status.stderr
    );
    let started = Instant::now();
    let file = cluster.dir().join("backup").display().to_string();
    let data = cluster.master(survivor)?.data_dir.display().to_string();
    let backup = ["backup", &file, "--data-dir", &data];
    let premature = cluster.berth(&backup).await?;
    ensure!(
        premature.code != Some(0),
        "a running master's directory was opened"
    );
    cluster.stop_master(survivor).await?;
    cluster.berth(&backup).await?.ok()?;
    restore_masters(cluster, &file).await?;
    cluster.update_agent_masters(0)?;
    let client = cluster.client()?;
    client
        .wait_node("n1", NodeState::Ready, true, TIMEOUT)
        .await?;
    metrics.record_time("the cluster is back after", started.elapsed());

    client
        .wait_state(finished, JobState::Completed, TIMEOUT)
        .await?;
    client
        .wait_state(running, JobState::Running, TIMEOUT)
        .await?;
    ensure!(
        sole_task(cluster, running)? == task,
        "job {running} was disturbed"
    );
    cancel_job(cluster, &client, running).await?;
    client
        .wait_state(pending, JobState::Completed, TIMEOUT)
        .await?;
    for job in [finished, running, pending] {
        let starts = ledger.entries_for(job, "start").len();
        ensure!(starts == 1, "job {job} has started {starts} times");
    }
    Ok(metrics)
}
