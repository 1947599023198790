//! All masters are destroyed and restored at new addresses. Agents must reconnect without a restart once their
//! configuration is updated, and running tasks must continue.

use std::time::{Duration, Instant};

use anyhow::ensure;
use berth_proto::v1::{JobState, NodeState};

use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, sole_task, start_endless};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec::{self, JobSpecExt};

/// Longer than a node may usually be silent before its jobs restart elsewhere.
const OPERATOR_DELAY: Duration = Duration::from_secs(8);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let ledger = TaskLedger::new(cluster.dir(), "ledger");
    let mut running = Vec::new();
    // Each job fills one node.
    for _ in 0..2 {
        running.push(start_endless(cluster, &cluster.client()?, &ledger, |job| job.gpus(2)).await?);
    }
    let file = cluster.dir().join("backup").display().to_string();
    cluster.berth(&["backup", &file]).await?.ok()?;

    let started = Instant::now();
    restore_masters(cluster, &file).await?;
    let client = cluster.client()?;
    client.leader().await?;
    // Simulate the time that an operator needs to update every agent's configuration.
    tokio::time::sleep(OPERATOR_DELAY).await;
    for agent in 0..2 {
        cluster.update_agent_masters(agent)?;
    }
    wait_for_agents(&client).await?;
    metrics.record_time("both agents are back after", started.elapsed());
    for (job, task) in &running {
        client.wait_state(*job, JobState::Running, TIMEOUT).await?;
        let current = sole_task(cluster, *job)?;
        ensure!(
            current == *task,
            "job {job} is another process: {current:?}"
        );
    }

    // A restarted agent must also find the new masters and accept jobs.
    cluster.kill_agent(0);
    cluster.start_agent(0)?;
    wait_for_agents(&client).await?;
    for (job, task) in &running {
        ensure!(
            sole_task(cluster, *job)? == *task,
            "job {job} was disturbed"
        );
        client.cancel(*job).await?;
        client
            .wait_state(*job, JobState::Cancelled, TIMEOUT)
            .await?;
    }
    let gang = client
        .submit(&spec::shell("gang", "true").workers(2).gpus(2))
        .await?;
    client
        .wait_state(gang, JobState::Completed, TIMEOUT)
        .await?;
    Ok(metrics)
}

/// Restores all masters at new addresses, each from the same backup and with the same member list.
pub(super) async fn restore_masters(cluster: &mut TestCluster, file: &str) -> anyhow::Result<()> {
    cluster.move_masters().await?;
    let masters: Vec<(u64, String)> = cluster
        .masters
        .values()
        .map(|master| (master.id, format!("{}={}", master.id, master.address)))
        .collect();
    for (id, _) in &masters {
        let data = cluster.master(*id)?.data_dir.display().to_string();
        let id = id.to_string();
        let mut restore = vec!["restore", file, "--data-dir", &data, "--id", &id];
        for (_, master) in &masters {
            restore.extend(["--master", master]);
        }
        cluster.berth(&restore).await?.ok()?;
    }
    masters
        .iter()
        .try_for_each(|(id, _)| cluster.start_master(*id))
}

async fn wait_for_agents(client: &TestClient) -> anyhow::Result<()> {
    for node in ["n1", "n2"] {
        client
            .wait_node(node, NodeState::Ready, true, TIMEOUT)
            .await?;
    }
    Ok(())
}
