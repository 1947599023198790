//! An agent is killed and restarted while tasks run. It must adopt them, which other schedulers fail to do.

use anyhow::{Context, ensure};
use berth_proto::v1::{JobState, NodeState};

use super::{
    HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job,
    latest_epoch, sole_task, start_endless, wait_for, wait_idle,
};
use crate::client::job_summary;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::{procfs, spec};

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
    let gate = cluster.dir().join("gate");
    let work = format!("until [ -e '{}' ]; do sleep 0.1; done", gate.display());
    let mut short = spec::shell("short", &ledger.script(&work));
    short.groups[0]
        .node_labels
        .insert("name".to_owned(), name.clone());
    let short = client.submit(&short).await?;
    client.wait_state(short, JobState::Running, TIMEOUT).await?;

    cluster.kill_agent(task.agent);
    client
        .wait_node(&name, NodeState::Ready, false, options.deadline(HEAL_BOUND))
        .await
        .context("the leader notices at once that the agent's stream ended")?;
    std::fs::write(&gate, "")?;
    wait_for(
        "the short task ends while the agent is away",
        TIMEOUT,
        || !ledger.entries_for(short, "end").is_empty() && cluster.tasks_of(short).is_empty(),
    )
    .await?;
    ensure!(procfs::is_alive(task.pid), "the task died with its agent");
    cluster.start_agent(task.agent)?;
    let (_, reconnect_time) = client
        .wait_node(&name, NodeState::Ready, true, options.deadline(HEAL_BOUND))
        .await?;
    metrics.record_time("agent back after its start", reconnect_time);
    let (status, report_time) = client
        .wait_state(short, JobState::Completed, options.deadline(HEAL_BOUND))
        .await?;
    metrics.record_time("end in between known after that", report_time);
    ensure!(
        latest_epoch(&status) == 1,
        "the job that ended meanwhile was run again"
    );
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
    // Cancelling the job proves that the new agent controls the task.
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, options.deadline(HEAL_BOUND)).await?;
    metrics.record("process", format!("{} before and after", task.pid));
    Ok(metrics)
}
