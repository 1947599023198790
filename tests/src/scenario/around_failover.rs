//! Short jobs finish during a failover. In other schedulers, the agent drops such a report after a few retries and the
//! job stays "running" for ever.

use std::time::Instant;

use anyhow::ensure;
use berth_proto::v1::JobState;

use super::{
    HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, wait_for, wait_idle,
};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec;

const JOBS: usize = 80;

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
    let mut jobs = Vec::new();
    for index in 0..JOBS {
        // The ends are spread over the two seconds around the kill.
        let work = format!("sleep {}.{}", 1 + index / 40, (index % 40) / 4);
        let job = spec::shell(&format!("short-{index}"), &ledger.script(&work));
        jobs.push(client.submit(&job).await?);
    }
    wait_for("a few jobs have ended", TIMEOUT, || {
        ledger.counts("end").len() >= JOBS / 8
    })
    .await?;
    let leader = client.leader().await?;
    let before = ledger.counts("end").len();
    cluster.kill_master(leader);
    let killed = Instant::now();
    metrics.record("ended before the kill", format!("{before} of {JOBS}"));
    client.leader().await?;
    metrics.record_time("new leader known after", killed.elapsed());
    wait_for("every task has come to its end", TIMEOUT, || {
        ledger.counts("end").len() >= JOBS
    })
    .await?;
    let ended = Instant::now();
    for job in &jobs {
        let remaining = options.deadline(HEAL_BOUND).saturating_sub(ended.elapsed());
        let (status, _) = client
            .wait_state(*job, JobState::Completed, remaining)
            .await?;
        ensure!(
            status.past.len() == 1,
            "job {job} had {} attempts",
            status.past.len()
        );
    }
    metrics.record_time("all known as completed after their end", ended.elapsed());
    let duplicates = ledger.counts("end").into_iter().filter(|(_, n)| *n > 1);
    ensure!(duplicates.count() == 0, "a task ended twice");
    ensure!(ledger.counts("start").len() == JOBS, "a task ran twice");
    wait_idle(&client, options.deadline(HEAL_BOUND)).await?;
    // The killed leader rejoins as an ordinary follower.
    cluster.start_master(leader)?;
    let restarted = crate::TestClient::new(&[cluster.master(leader)?.address.clone()])?;
    let (_, caught_up) = restarted
        .wait_state(
            jobs[JOBS - 1],
            JobState::Completed,
            options.deadline(HEAL_BOUND),
        )
        .await?;
    metrics.record_time("killed master answers again after", caught_up);
    Ok(metrics)
}
