//! Every master is replaced while an agent's configuration stays unchanged. The agent must still find the leader after
//! a failover, and after its own restart.

use std::time::{Duration, Instant};

use anyhow::Context;

use super::support::{run_berth, wait_completed, wait_for_voters};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec;

/// The masters that the agent's configuration names.
const INITIAL_MASTERS: [u64; 3] = [1, 2, 3];

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: INITIAL_MASTERS.len() as u64,
        agents: 1,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    run_probe_job(cluster, "before").await?;
    let mut members = INITIAL_MASTERS.to_vec();
    for old in INITIAL_MASTERS {
        let new = old + INITIAL_MASTERS.len() as u64;
        let address = cluster.start_joining_master(new).await?;
        run_berth(cluster, &["masters", "add", &new.to_string(), &address]).await?;
        members.push(new);
        wait_for_voters(&cluster.client()?, &members).await?;

        let started = Instant::now();
        let remove = ["masters", "remove", &old.to_string()];
        // A departing leader may not respond, and the retry then finds it already removed. Check the membership
        // instead.
        let output = cluster.berth(&remove).await?;
        members.retain(|member| *member != old);
        let removal = wait_for_voters(&cluster.client()?, &members).await;
        removal.with_context(|| format!("after `masters remove {old}`: {}", output.stderr))?;
        let label = format!("time to remove master {old} after adding {new}");
        metrics.record_time(&label, started.elapsed());
        cluster.forget_master(old);
    }
    run_probe_job(cluster, "replaced").await?;

    let leader = cluster.client()?.leader().await?;
    cluster.kill_master(leader);
    let elapsed = run_probe_job(cluster, "leader-dead")
        .await
        .context("the agent does not find the new leader")?;
    metrics.record_time("time to finish a job after the leader's death", elapsed);
    cluster.start_master(leader)?;

    cluster.kill_agent(0);
    cluster.start_agent(0)?;
    let elapsed = run_probe_job(cluster, "agent-restarted")
        .await
        .context("the restarted agent does not find any master")?;
    metrics.record_time("time to finish a job after the agent's start", elapsed);
    Ok(metrics)
}

/// Times a trivial job, which completes only if the agent is connected to the leader.
async fn run_probe_job(cluster: &TestCluster, name: &str) -> anyhow::Result<Duration> {
    let start = Instant::now();
    let client = cluster.client()?;
    let job = client.submit(&spec::shell(name, "true")).await?;
    wait_completed(&client, job).await?;
    Ok(start.elapsed())
}
