//! A node is unreachable for a few seconds under a gang without checkpoints. The gang must wait for it, where other
//! schedulers restart from scratch. If the node is really dead, the gang must restart elsewhere after a while.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use super::support::{
    cancel_job, ensure_attempt, first_task, run_berth, wait_for, wait_idle, wait_node_lost,
    wait_running,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::procfs;
use crate::spec::{self, JobSpecExt};

/// Long enough for the node to be marked as lost, but not for the gang to give up on it.
const PARTITION_TIME: Duration = Duration::from_secs(7);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 3,
        proxied: true,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    partition_briefly(cluster, options, &mut metrics).await?;
    lose_node(cluster, options, &mut metrics).await?;
    Ok(metrics)
}

/// Starts two workers, on two of the three nodes, that log their steps but never checkpoint.
async fn start_gang(client: &TestClient, ledger: &TaskLedger) -> anyhow::Result<u64> {
    let script = format!(
        "{} && while {}; do sleep 0.1; done",
        ledger.append_command("start"),
        ledger.append_command("step")
    );
    let gang = spec::shell("steps", &script).workers(2).gpus(2);
    let job = client.submit(&gang).await?;
    wait_running(client, job).await?;
    let both_progress = || ledger.counts("step").values().filter(|n| **n > 10).count() == 2;
    wait_for("both workers complete steps", TIMEOUT, both_progress).await?;
    Ok(job)
}

async fn partition_briefly(
    cluster: &mut TestCluster,
    options: &ScenarioOptions,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let client = cluster.client()?;
    let heal_deadline = options.deadline(HEAL_BOUND);
    let ledger = TaskLedger::new(cluster.dir(), "cut");
    let job = start_gang(&client, &ledger).await?;
    let before = cluster.tasks_of(job);
    let victim = before.first().context("the gang has no live task")?.agent;
    let name = cluster.agents[victim].name.clone();

    cluster.partition_agent(victim);
    let cut_at = Instant::now();
    wait_node_lost(&client, &name, heal_deadline).await?;
    metrics.record_time("time from the cut until the node is lost", cut_at.elapsed());
    let explanation = run_berth(cluster, &["why", &job.to_string()]).await?;
    ensure!(
        explanation.contains(&format!("{name} is lost: waits for its return until")),
        "`berth why` does not say what the job is waiting for: {explanation}"
    );
    tokio::time::sleep(PARTITION_TIME.saturating_sub(cut_at.elapsed())).await;

    let steps = ledger.entries().len();
    cluster.heal();
    metrics.record_time("duration of the cut", cut_at.elapsed());
    let (status, resume_time) = client
        .wait_state(job, JobState::Running, heal_deadline)
        .await?;
    metrics.record_time("time to continue after healing", resume_time);
    let has_progressed = || ledger.entries().len() > steps + 20;
    wait_for("the steps continue", TIMEOUT, has_progressed).await?;
    ensure_attempt(&status, 1)?;
    let starts = ledger.entries_for(job, "start").len();
    ensure!(starts == 2, "2 workers started {starts} times");
    ensure!(
        cluster.tasks_of(job) == before,
        "the processes differ from before: {:?}",
        cluster.tasks_of(job)
    );
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, heal_deadline).await?;
    Ok(())
}

/// If the node is dead, the gang waits only while that is cheaper than restarting, then starts elsewhere.
async fn lose_node(
    cluster: &mut TestCluster,
    options: &ScenarioOptions,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "dead");
    let job = start_gang(&client, &ledger).await?;
    let victim = first_task(cluster, job)?.agent;

    cluster.kill_node(victim);
    let killed = Instant::now();
    // Two workers, in each of two attempts.
    let has_restarted = || ledger.entries_for(job, "start").len() == 4;
    wait_for("the gang starts elsewhere", TIMEOUT, has_restarted).await?;
    metrics.record_time(
        "time to start elsewhere after the node died",
        killed.elapsed(),
    );
    let status = wait_running(&client, job).await?;
    ensure_attempt(&status, 2)?;
    let starts = ledger.entries_for(job, "start");
    for entry in starts.iter().filter(|entry| entry.task.epoch == 1) {
        ensure!(
            !procfs::is_alive(entry.pid),
            "an old copy is still alive: {entry:?}"
        );
    }
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, options.deadline(HEAL_BOUND)).await?;
    Ok(())
}
