//! A node is partitioned until it is marked as lost, and then reconnects. In other schedulers, two copies of its job
//! then keep running.

use std::time::Instant;

use anyhow::ensure;
use berth_proto::v1::{JobState, NodeState};

use super::{
    HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job,
    latest_epoch, start_endless, wait_for, wait_idle,
};
use crate::client::job_summary;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::procfs;
use crate::spec::JobSpecExt;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        proxied: true,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, old) = start_endless(cluster, &client, &ledger, |job| job.gpus(1)).await?;
    let name = cluster.agents[old.agent].name.clone();

    cluster.partition_agent(old.agent);
    let cut_at = Instant::now();
    client
        .wait_node(&name, NodeState::Lost, false, options.deadline(HEAL_BOUND))
        .await?;
    metrics.record_time("lost after the cut", cut_at.elapsed());
    let has_restarted = || ledger.entries_for(job, "start").len() == 2;
    // The job has no checkpoint, so it waits briefly for the node to return.
    wait_for("a new copy runs elsewhere", TIMEOUT, has_restarted).await?;
    metrics.record_time("new copy runs after the cut", cut_at.elapsed());
    ensure!(
        procfs::is_alive(old.pid),
        "rule restart: an isolated copy lives until contact"
    );
    let copies = cluster.tasks_of(job);
    let connected = copies.iter().filter(|t| t.agent != old.agent).count();
    ensure!(
        connected == 1 && copies.len() == 2,
        "one copy on each side of the cut, but: {copies:?}"
    );

    cluster.heal();
    let has_exited = || !procfs::is_alive(old.pid);
    let exit_time = wait_for(
        "the old copy ends",
        options.deadline(HEAL_BOUND),
        has_exited,
    )
    .await?;
    metrics.record_time("old copy gone after the heal", exit_time);
    client
        .wait_node(&name, NodeState::Ready, true, options.deadline(HEAL_BOUND))
        .await?;
    let (status, _) = client.wait_state(job, JobState::Running, TIMEOUT).await?;
    ensure!(
        latest_epoch(&status) == 2,
        "attempt 2 was expected: {}",
        job_summary(&status)
    );
    let copies = cluster.tasks_of(job);
    ensure!(
        copies.len() == 1 && copies[0].epoch == 2,
        "one copy of attempt 2, but: {copies:?}"
    );
    let node = client.node(&name).await?;
    ensure!(
        node.used_milligpu.iter().all(|used| *used == 0),
        "the old copy still holds GPUs: {:?}",
        node.used_milligpu
    );
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, options.deadline(HEAL_BOUND)).await?;
    Ok(metrics)
}
