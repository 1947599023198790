//! Two of three masters are permanently lost, without a backup. The runbook in `docs/operate/repairs.md` creates one
//! from the survivor's directory. No job that the survivor knows may be lost or run twice.

use std::time::Instant;

use anyhow::ensure;

use super::restored_elsewhere::restore_masters;
use super::support::{
    cancel_job, ensure_same_task, run_berth, start_endless, wait_completed, wait_node_ready,
    wait_running,
};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec::{self, JobSpecExt};

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let short = spec::shell("short", &ledger.script("true")).gpus(1);
    let finished = client.submit(&short).await?;
    wait_completed(&client, finished).await?;
    let (running, task) = start_endless(cluster, &client, &ledger, |job| job.gpus(2)).await?;
    // Both GPUs are taken.
    let pending = client.submit(&short).await?;

    // Only the leader is sure to have every entry.
    let survivor = client.leader().await?;
    for id in [1, 2, 3].into_iter().filter(|id| *id != survivor) {
        cluster.kill_master(id);
    }
    // The survivor may still consider itself the leader during the first call.
    let args = ["--timeout", "2s", "status"];
    cluster.berth(&args).await?;
    let output = cluster.berth(&args).await?;
    ensure!(output.stderr.contains("repairs.md"), "{output:?}");

    let started = Instant::now();
    let file = cluster.dir().join("backup").display().to_string();
    let data = cluster.master(survivor)?.data_dir.display().to_string();
    let backup = ["backup", &file, "--data-dir", &data];
    // The backup must be refused while the survivor is still running.
    let premature = cluster.berth(&backup).await?;
    ensure!(
        premature.code != Some(0),
        "a running master's directory was opened"
    );
    cluster.stop_master(survivor).await?;
    run_berth(cluster, &backup).await?;
    restore_masters(cluster, &file).await?;
    cluster.update_agent_masters(0)?;
    let client = cluster.client()?;
    wait_node_ready(&client, "n1", TIMEOUT).await?;
    metrics.record_time("time until the cluster is back", started.elapsed());

    wait_completed(&client, finished).await?;
    wait_running(&client, running).await?;
    ensure_same_task(cluster, task)?;
    cancel_job(cluster, &client, running).await?;
    wait_completed(&client, pending).await?;
    for job in [finished, running, pending] {
        let starts = ledger.entries_for(job, "start").len();
        ensure!(starts == 1, "job {job} has started {starts} times");
    }
    Ok(metrics)
}
