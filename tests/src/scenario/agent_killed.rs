//! An agent is killed and restarted while tasks run. It must adopt them, which other schedulers fail to do.

use anyhow::{Context, ensure};
use berth_proto::v1::{JobState, NodeState};

use super::support::{
    cancel_job, ensure_attempt, ensure_same_task, gate_script, start_endless, wait_for, wait_idle,
    wait_node_ready, wait_running,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::procfs;
use crate::spec::{self, JobSpecExt};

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
    let gate = cluster.dir().join("gate");
    let short =
        spec::shell("short", &ledger.script(&gate_script(&gate))).on_nodes_with("name", &name);
    let short = client.submit(&short).await?;
    wait_running(&client, short).await?;

    // While the agent is down, the short task exits and the endless one must keep running.
    cluster.kill_agent(task.agent);
    let connected = false;
    client
        .wait_node(&name, NodeState::Ready, connected, heal_deadline)
        .await
        .context("the leader did not notice that the agent's stream ended")?;
    std::fs::write(&gate, "")?;
    let has_ended =
        || !ledger.entries_for(short, "end").is_empty() && cluster.tasks_of(short).is_empty();
    wait_for("the short task ends without its agent", TIMEOUT, has_ended).await?;
    ensure!(procfs::is_alive(task.pid), "the task died with its agent");

    // The new agent must report the exit that it missed, and adopt the other task.
    cluster.start_agent(task.agent)?;
    let reconnect_time = wait_node_ready(&client, &name, heal_deadline).await?;
    metrics.record_time(
        "time from the agent's start until it is back",
        reconnect_time,
    );
    let (status, report_time) = client
        .wait_state(short, JobState::Completed, heal_deadline)
        .await?;
    metrics.record_time("further time until the missed end is known", report_time);
    ensure_attempt(&status, 1)?;

    let (status, _) = client
        .wait_state(job, JobState::Running, heal_deadline)
        .await?;
    ensure_attempt(&status, 1)?;
    ensure_same_task(cluster, task)?;
    ensure!(
        ledger.entries_for(job, "start").len() == 1,
        "the task was started twice"
    );
    // Cancelling the job proves that the new agent controls the task.
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, heal_deadline).await?;
    metrics.record("process", format!("{} before and after", task.pid));
    Ok(metrics)
}
