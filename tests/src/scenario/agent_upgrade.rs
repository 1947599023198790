//! An agent is stopped and restarted, as for an upgrade. In other schedulers, this leaves two copies of a job running.

use std::time::Instant;

use anyhow::ensure;
use berth_proto::v1::JobState;

use super::support::{
    cancel_job, ensure_attempt, ensure_same_task, start_endless, wait_idle, wait_node_ready,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::procfs;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 2,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let heal_deadline = options.deadline(HEAL_BOUND);
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, task) = start_endless(cluster, &client, &ledger, |job| job).await?;
    let name = cluster.agents[task.agent].name.clone();

    let started = Instant::now();
    cluster.stop_agent(task.agent).await?;
    metrics.record_time("time from SIGTERM until the agent ends", started.elapsed());
    ensure!(procfs::is_alive(task.pid), "the task died with its agent");

    cluster.start_agent(task.agent)?;
    let reconnect_time = wait_node_ready(&client, &name, heal_deadline).await?;
    metrics.record_time(
        "time from the agent's start until it is back",
        reconnect_time,
    );
    let (status, _) = client
        .wait_state(job, JobState::Running, heal_deadline)
        .await?;
    ensure_attempt(&status, 1)?;
    ensure_same_task(cluster, task)?;
    ensure!(
        ledger.entries_for(job, "start").len() == 1,
        "the task was started twice"
    );
    let events = client.events().await?;
    ensure!(
        !events.iter().any(|event| event.kind == "node.lost"),
        "the node was counted as lost during the restart"
    );
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, heal_deadline).await?;
    Ok(metrics)
}
