//! The leader is partitioned from the other masters, but not from agents or clients. It must stop accepting writes, and
//! become a follower once the partition heals.

use std::time::{Duration, Instant};

use anyhow::ensure;
use berth_proto::v1::JobState;

use super::support::{
    cancel_job, client_without, ensure_same_task, master_client, poll, start_endless,
};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec;

const SUBMIT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        proxied: true,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let all_masters = cluster.client()?;
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let (job, task) = start_endless(cluster, &all_masters, &ledger, |job| job).await?;
    let old = all_masters.leader().await?;
    let old_leader = master_client(cluster, old)?;
    let majority = client_without(cluster, old)?;

    cluster.partition_master(old);
    let cut_at = Instant::now();
    let new_job = majority.submit(&spec::shell("other-side", "true")).await?;
    metrics.record_time("next accepted write after the cut", cut_at.elapsed());
    // Any write that the old leader accepted now would be lost.
    let spec = spec::shell("wrong-side", "true");
    let key = client::new_key();
    let stale_write = client::submit_once(old_leader.channel(0), &key, &spec, SUBMIT_TIMEOUT).await;
    ensure!(
        stale_write.is_err(),
        "the leader that was cut off accepted a job: {stale_write:?}"
    );
    let (_, run_time) = majority
        .wait_state(new_job, JobState::Completed, TIMEOUT)
        .await?;
    metrics.record_time("time to finish a new job on the other side", run_time);

    cluster.heal();
    let healed_at = Instant::now();
    let deadline = options.deadline(HEAL_BOUND);
    poll("the old leader follows", deadline, async || {
        let state = old_leader.job(new_job).await?.state();
        let masters = old_leader.status().await?.masters;
        ensure!(masters.iter().any(|master| master.leader), "no leader");
        ensure!(state == JobState::Completed, "the new job is {state:?}");
        Ok(())
    })
    .await?;
    metrics.record_time(
        "time from healing until the old leader answers correctly",
        healed_at.elapsed(),
    );
    ensure_same_task(cluster, task)?;
    cancel_job(cluster, &all_masters, job).await?;
    Ok(metrics)
}
