//! The client, or also the leader, is killed while a workflow is submitted. Submission must be atomic: in other
//! schedulers, the first jobs run and the rest never arrive.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::ensure;

use super::support::run_berth;
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult};
use crate::client::{TestClient, new_key};
use crate::cluster::{ClusterOptions, TestCluster};

const JOBS: usize = 150;
/// Times of the kill, in eighths of a submission's duration.
const KILL_POINTS: [u32; 5] = [2, 4, 5, 6, 7];

#[derive(Clone, Copy, PartialEq, Eq)]
enum KillTarget {
    Client,
    ClientAndLeader,
}

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 1,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let client = cluster.client()?;
    // A chain of jobs whose first is held, so that none of them runs.
    let link = |n: usize| format!("[jobs.j{n}]\nafter = 'j{}'\n", n - 1);
    let chain: String = (1..JOBS).map(link).collect();
    let text = format!("command = 'true'\n[jobs.j0]\nhold = true\n{chain}");
    std::fs::write(cluster.dir().join("chain.toml"), text)?;
    // Submit twice: once to warm up, and once to time a submission.
    run_berth(cluster, &["submit", "chain.toml"]).await?;
    let started = Instant::now();
    run_berth(cluster, &["submit", "chain.toml"]).await?;
    let submit_time = started.elapsed();

    let mut submitted = 2;
    let mut accepted = 0;
    for eighths in KILL_POINTS {
        for target in [KillTarget::Client, KillTarget::ClientAndLeader] {
            let key = new_key();
            let args = ["submit", "chain.toml", "--key", &key];
            let delay = submit_time * eighths / 8;
            run_and_kill(cluster, &client, &args, target, delay).await?;
            // Adds 1 if the interrupted submission took effect.
            accepted += count_workflows(&client).await? - submitted;
            // Whatever happened, a retry with the same key must leave exactly one complete workflow.
            run_berth(cluster, &args).await?;
            submitted += 1;
            let count = count_workflows(&client).await?;
            ensure!(
                count == submitted,
                "{count} workflows instead of {submitted}"
            );
        }
    }

    let mut metrics = ScenarioMetrics::default();
    metrics.record_time("duration of a submission", submit_time);
    let kills = 2 * KILL_POINTS.len();
    metrics.record(
        "accepted in spite of the kill",
        format!("{accepted} of {kills}"),
    );
    Ok(metrics)
}

/// Starts `berth` with `args`, and kills `target` after `delay`. A killed leader is restarted.
async fn run_and_kill(
    cluster: &mut TestCluster,
    client: &TestClient,
    args: &[&str],
    target: KillTarget,
    delay: Duration,
) -> anyhow::Result<()> {
    let leader = client.leader().await?;
    let mut command = cluster.berth_command(&cluster.addresses().join(","), args);
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let mut submitter = command.process_group(0).spawn()?;
    tokio::time::sleep(delay).await;
    if target == KillTarget::ClientAndLeader {
        cluster.kill_master(leader);
    }
    submitter.kill()?;
    submitter.wait()?;
    if target == KillTarget::ClientAndLeader {
        cluster.start_master(leader)?;
    }
    Ok(())
}

/// Counts the workflows, and fails if any is incomplete.
async fn count_workflows(client: &TestClient) -> anyhow::Result<usize> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    let include_finished = true;
    for job in client.jobs(include_finished).await? {
        let starts = job.spec.and_then(|spec| spec.starts).unwrap_or_default();
        *counts.entry(starts.workflow).or_default() += 1;
    }
    ensure!(counts.values().all(|jobs| *jobs == JOBS), "{counts:?}");
    Ok(counts.len())
}
