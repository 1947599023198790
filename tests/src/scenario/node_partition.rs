//! A node is partitioned until it is marked as lost, and then reconnects. In other schedulers, two copies of its job
//! then keep running.

use std::time::Instant;

use anyhow::ensure;

use super::support::{
    cancel_job, ensure_attempt, sole_task, start_endless, wait_for, wait_idle, wait_node_lost,
    wait_node_ready, wait_running,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::procfs;
use crate::spec::JobSpecExt;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        proxied: true,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let heal_deadline = options.deadline(HEAL_BOUND);
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, old) = start_endless(cluster, &client, &ledger, |job| job.gpus(1)).await?;
    let name = cluster.agents[old.agent].name.clone();

    cluster.partition_agent(old.agent);
    let cut_at = Instant::now();
    wait_node_lost(&client, &name, heal_deadline).await?;
    metrics.record_time("time from the cut until the node is lost", cut_at.elapsed());
    let has_restarted = || ledger.entries_for(job, "start").len() == 2;
    // The job has no checkpoint, so it waits briefly for the node to return.
    wait_for("a new copy runs elsewhere", TIMEOUT, has_restarted).await?;
    metrics.record_time(
        "time from the cut until the new copy runs",
        cut_at.elapsed(),
    );
    ensure!(
        procfs::is_alive(old.pid),
        "the isolated copy ended before the partition healed"
    );
    let copies = cluster.tasks_of(job);
    let connected = copies.iter().filter(|t| t.agent != old.agent).count();
    ensure!(
        connected == 1 && copies.len() == 2,
        "expected one copy on each side of the partition: {copies:?}"
    );

    cluster.heal();
    let has_exited = || !procfs::is_alive(old.pid);
    let exit_time = wait_for("the old copy ends", heal_deadline, has_exited).await?;
    metrics.record_time("time from healing until the old copy is gone", exit_time);
    wait_node_ready(&client, &name, heal_deadline).await?;
    let status = wait_running(&client, job).await?;
    ensure_attempt(&status, 2)?;
    let copy = sole_task(cluster, job)?;
    ensure!(copy.epoch == 2, "the wrong copy survived: {copy:?}");
    let node = client.node(&name).await?;
    ensure!(
        node.used_milligpu.iter().all(|used| *used == 0),
        "the old copy still holds GPUs: {:?}",
        node.used_milligpu
    );
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, heal_deadline).await?;
    Ok(metrics)
}
