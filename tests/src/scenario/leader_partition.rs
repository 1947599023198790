//! The leader is partitioned from the other masters, but not from agents or clients. It must stop accepting writes, and
//! become a follower once the partition heals.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::JobState;

use super::{
    HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job, sole_task,
    start_endless,
};
use crate::client::{self, TestClient};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::{spec, wait};

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        proxied: true,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let all_masters = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, task) = start_endless(cluster, &all_masters, &ledger, |job| job).await?;
    let old = all_masters.leader().await?;
    let old_leader = TestClient::new(&[cluster.master(old)?.address.clone()])?;
    let majority = cluster.masters.values().filter(|master| master.id != old);
    let majority: Vec<String> = majority.map(|master| master.address.clone()).collect();
    let majority = TestClient::new(&majority)?;

    cluster.partition_master(old);
    let cut_at = Instant::now();
    let new_job = majority.submit(&spec::shell("other-side", "true")).await?;
    metrics.record_time("next accepted write after the cut", cut_at.elapsed());
    // Any write that the old leader accepted now would be lost.
    let spec = spec::shell("wrong-side", "true");
    let stale_write = client::submit_once(
        old_leader.channel(0),
        &client::new_key(),
        &spec,
        SUBMIT_TIMEOUT,
    )
    .await;
    ensure!(
        stale_write.is_err(),
        "the leader that was cut off accepted a job: {stale_write:?}"
    );
    let (_, run_time) = majority
        .wait_state(new_job, JobState::Completed, TIMEOUT)
        .await?;
    metrics.record_time("a new job is done on the other side after", run_time);

    cluster.heal();
    let healed_at = Instant::now();
    wait::until(
        "the old leader follows",
        options.deadline(HEAL_BOUND),
        async || {
            let job_status = old_leader
                .job(new_job)
                .await
                .map_err(|e| format!("{e:#}"))?;
            let status = old_leader.status().await.map_err(|e| format!("{e:#}"))?;
            let leader = status.masters.iter().find(|master| master.leader);
            match leader.context("no leader") {
                Ok(_) if job_status.state() == JobState::Completed => Ok(()),
                other => Err(format!("{other:?}")),
            }
        },
    )
    .await?;
    metrics.record_time(
        "the old leader answers rightly after the heal",
        healed_at.elapsed(),
    );
    ensure!(sole_task(cluster, job)? == task, "the task noticed");
    cancel_job(cluster, &all_masters, job).await?;
    Ok(metrics)
}

const SUBMIT_TIMEOUT: Duration = Duration::from_secs(1);
