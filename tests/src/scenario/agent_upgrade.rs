//! An agent is stopped and restarted, as for an upgrade. In other schedulers, this leaves two copies of a job running.

use anyhow::ensure;
use berth_proto::v1::{JobState, NodeState};

use super::{
    HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, cancel_job, latest_epoch,
    sole_task, start_endless, wait_idle,
};
use crate::client::job_summary;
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
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, task) = start_endless(cluster, &client, &ledger, |job| job).await?;
    let name = cluster.agents[task.agent].name.clone();
    let started = std::time::Instant::now();
    cluster.stop_agent(task.agent).await?;
    metrics.record_time("agent ended after SIGTERM", started.elapsed());
    ensure!(procfs::is_alive(task.pid), "the task died with its agent");
    cluster.start_agent(task.agent)?;
    let (_, reconnect_time) = client
        .wait_node(&name, NodeState::Ready, true, options.deadline(HEAL_BOUND))
        .await?;
    metrics.record_time("agent back after its start", reconnect_time);
    let (status, _) = client
        .wait_state(job, JobState::Running, options.deadline(HEAL_BOUND))
        .await?;
    ensure!(
        latest_epoch(&status) == 1,
        "the job was restarted: {}",
        job_summary(&status)
    );
    ensure!(
        sole_task(cluster, job)? == task,
        "another process than before"
    );
    ensure!(
        ledger.entries_for(job, "start").len() == 1,
        "the task was started twice"
    );
    let events = client.events().await?;
    ensure!(
        !events.iter().any(|event| event.kind == "node.lost"),
        "the node counted as lost meanwhile"
    );
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, options.deadline(HEAL_BOUND)).await?;
    Ok(metrics)
}
