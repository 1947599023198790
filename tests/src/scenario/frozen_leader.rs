//! The leader is frozen, as by a long pause of its machine, and resumes believing that it still leads. No write may be
//! lost or applied twice.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use super::support::{
    cancel_job, client_without, ensure_same_task, master_client, master_pid, start_endless,
    wait_completed,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::client;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::process;
use crate::spec;

/// Long enough for a call to the frozen leader to outlast the freeze.
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let all_masters = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, task) = start_endless(cluster, &all_masters, &ledger, |job| job).await?;
    let old = all_masters.leader().await?;
    let old_leader = master_client(cluster, old)?;
    let others = client_without(cluster, old)?;
    let pid = master_pid(cluster, old)?;
    // The old leader may read this submission from its socket as soon as it resumes.
    let key = client::new_key();
    let spec = spec::shell("in-the-pause", "true");

    process::freeze(pid);
    let frozen_at = Instant::now();
    let in_flight = client::submit_once(old_leader.channel(0), &key, &spec, SUBMIT_TIMEOUT);
    let failover = async {
        let new_job = others.submit(&spec::shell("elsewhere", "true")).await?;
        let next_write = frozen_at.elapsed();
        // The agent takes a little longer to switch to the new leader.
        wait_completed(&others, new_job).await?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        process::thaw(pid);
        anyhow::Ok((new_job, next_write))
    };
    let (stale_write, failover) = tokio::join!(in_flight, failover);
    let (new_job, next_write) = failover?;
    metrics.record_time("next accepted write after the freeze", next_write);

    let thawed_at = Instant::now();
    let (status, _) = old_leader
        .wait_state(new_job, JobState::Completed, options.deadline(HEAL_BOUND))
        .await
        .context("the old leader does not know what happened while it was frozen")?;
    ensure!(status.id == new_job, "got job {}, not {new_job}", status.id);
    metrics.record_time(
        "time from the thaw until the old leader answers correctly",
        thawed_at.elapsed(),
    );

    if let Ok(accepted) = stale_write {
        // An acknowledged job must run, whichever master acknowledged it.
        wait_completed(&others, accepted.job).await?;
    }
    // Whether or not the first call took effect, a retry with its key must leave exactly one job.
    let retried = others.submit_with_key(&key, &spec).await?;
    wait_completed(&others, retried).await?;
    let include_finished = true;
    let jobs = others.jobs(include_finished).await?;
    let created = jobs
        .iter()
        .filter(|job| job.spec.as_ref().is_some_and(|s| s.name == spec.name));
    ensure!(created.count() == 1, "one key created several jobs");
    ensure_same_task(cluster, task)?;
    cancel_job(cluster, &all_masters, job).await?;
    Ok(metrics)
}
