//! All masters and nodes die at once, as in a power cut. After they restart, every acknowledged job must run.

use std::time::Instant;

use anyhow::ensure;
use berth_proto::v1::JobState;

use super::{
    HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job,
    latest_epoch, sole_task, start_endless, wait_for, wait_idle,
};
use crate::client::job_summary;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec;

const JOBS: usize = 20;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, task) = start_endless(cluster, &client, &ledger, |job| job).await?;
    let mut jobs = Vec::new();
    for index in 0..JOBS {
        let work = format!("sleep 1.{}", index % 10);
        jobs.push(
            client
                .submit(&spec::shell("short", &ledger.script(&work)))
                .await?,
        );
    }
    for id in 1..=3 {
        cluster.kill_master(id);
    }
    for agent in 0..2 {
        cluster.kill_node(agent);
    }
    ensure!(
        cluster.tasks().is_empty(),
        "somebody survived: {:?}",
        cluster.tasks()
    );
    for id in 1..=3 {
        cluster.start_master(id)?;
    }
    for agent in 0..2 {
        cluster.start_agent(agent)?;
    }
    cluster.wait_ready().await?;
    let ready_at = Instant::now();
    wait_for(
        "the endless job runs again",
        options.deadline(HEAL_BOUND),
        || ledger.entries_for(job, "start").len() == 2,
    )
    .await?;
    metrics.record_time(
        "running jobs run again after the cluster is up",
        ready_at.elapsed(),
    );
    for short in &jobs {
        client
            .wait_state(*short, JobState::Completed, TIMEOUT)
            .await?;
    }
    metrics.record(
        "acknowledged jobs that ended well",
        format!("{} of {JOBS}", jobs.len()),
    );
    let (status, _) = client.wait_state(job, JobState::Running, TIMEOUT).await?;
    ensure!(
        latest_epoch(&status) == 2,
        "attempt 2 was expected: {}",
        job_summary(&status)
    );
    ensure!(
        sole_task(cluster, job)?.pid != task.pid,
        "a process that was killed"
    );
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, options.deadline(HEAL_BOUND)).await?;
    Ok(metrics)
}
