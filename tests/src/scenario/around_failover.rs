//! Short jobs finish during a failover. In other schedulers, the agent drops such a report after a few retries and the
//! job stays "running" for ever.

use std::time::Instant;

use anyhow::ensure;
use berth_proto::v1::JobState;

use super::support::{master_client, wait_for, wait_idle};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec;

const JOBS: usize = 80;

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
    let mut jobs = Vec::new();
    for index in 0..JOBS {
        // The ends are spread over the two seconds around the kill.
        let tenths = 10 + 20 * index / JOBS;
        let work = format!("sleep {}.{}", tenths / 10, tenths % 10);
        let job = spec::shell(&format!("short-{index}"), &ledger.script(&work));
        jobs.push(client.submit(&job).await?);
    }
    let ended_count = || ledger.counts("end").len();
    // Kill the leader once the first tasks have ended, so that others end during the election.
    wait_for("some tasks end", TIMEOUT, || ended_count() >= JOBS / 8).await?;

    let leader = client.leader().await?;
    let before = ended_count();
    cluster.kill_master(leader);
    let killed = Instant::now();
    metrics.record("ended before the kill", format!("{before} of {JOBS}"));
    client.leader().await?;
    metrics.record_time("time until a new leader is known", killed.elapsed());

    wait_for("all tasks end", TIMEOUT, || ended_count() >= JOBS).await?;
    let ended = Instant::now();
    for job in &jobs {
        let remaining = heal_deadline.saturating_sub(ended.elapsed());
        let (status, _) = client
            .wait_state(*job, JobState::Completed, remaining)
            .await?;
        let attempts = status.past.len();
        ensure!(attempts == 1, "job {job} had {attempts} attempts");
    }
    metrics.record_time(
        "time from the last end until all are known as completed",
        ended.elapsed(),
    );
    let has_duplicates = ledger.counts("end").values().any(|count| *count > 1);
    ensure!(!has_duplicates, "a task ended twice");
    ensure!(ledger.counts("start").len() == JOBS, "a task ran twice");
    wait_idle(&client, heal_deadline).await?;

    // The killed leader rejoins as an ordinary follower.
    cluster.start_master(leader)?;
    let (_, caught_up) = master_client(cluster, leader)?
        .wait_state(jobs[JOBS - 1], JobState::Completed, heal_deadline)
        .await?;
    metrics.record_time("time until the killed master answers again", caught_up);
    Ok(metrics)
}
