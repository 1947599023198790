//! All masters and nodes die at once, as in a power cut. After they restart, every acknowledged job must run.

use std::time::Instant;

use anyhow::ensure;

use super::support::{
    cancel_job, ensure_attempt, sole_task, start_endless, wait_completed, wait_for, wait_idle,
    wait_running,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec;

const JOBS: usize = 20;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let heal_deadline = options.deadline(HEAL_BOUND);
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, task) = start_endless(cluster, &client, &ledger, |job| job).await?;
    let mut jobs = Vec::new();
    for index in 0..JOBS {
        // Runtimes of one to two seconds, so that the power cut finds these jobs unfinished.
        let work = format!("sleep 1.{}", index % 10);
        let short = spec::shell("short", &ledger.script(&work));
        jobs.push(client.submit(&short).await?);
    }

    for id in 1..=3 {
        cluster.kill_master(id);
    }
    for agent in 0..2 {
        cluster.kill_node(agent);
    }
    let survivors = cluster.tasks();
    ensure!(survivors.is_empty(), "tasks survived: {survivors:?}");

    for id in 1..=3 {
        cluster.start_master(id)?;
    }
    for agent in 0..2 {
        cluster.start_agent(agent)?;
    }
    cluster.wait_ready().await?;
    let ready_at = Instant::now();
    wait_for("the endless job runs again", heal_deadline, || {
        ledger.entries_for(job, "start").len() == 2
    })
    .await?;
    metrics.record_time(
        "time to run jobs again after the cluster is up",
        ready_at.elapsed(),
    );

    for short in &jobs {
        wait_completed(&client, *short).await?;
    }
    metrics.record(
        "acknowledged jobs that ended successfully",
        format!("{} of {JOBS}", jobs.len()),
    );
    let status = wait_running(&client, job).await?;
    ensure_attempt(&status, 2)?;
    ensure!(
        sole_task(cluster, job)?.pid != task.pid,
        "the killed task is still running"
    );
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, heal_deadline).await?;
    Ok(metrics)
}
