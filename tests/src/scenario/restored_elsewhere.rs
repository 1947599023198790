//! All masters are destroyed and restored at new addresses. Agents must reconnect without a restart once their
//! configuration is updated, and running tasks must continue.

use std::time::{Duration, Instant};

use berth_proto::v1::JobState;

use super::support::{
    ensure_same_task, run_berth, start_endless, wait_completed, wait_node_ready, wait_running,
};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::ledger::TaskLedger;
use crate::spec::{self, JobSpecExt};

/// Longer than a node may usually be silent before its jobs restart elsewhere.
const OPERATOR_DELAY: Duration = Duration::from_secs(8);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        agents: 2,
        production_timeouts: true,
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
    run_berth(cluster, &["backup", &file]).await?;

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
    metrics.record_time("time until both agents are back", started.elapsed());
    for (job, task) in &running {
        wait_running(&client, *job).await?;
        ensure_same_task(cluster, *task)?;
    }

    // A restarted agent must also find the new masters and accept jobs.
    cluster.kill_agent(0);
    cluster.start_agent(0)?;
    wait_for_agents(&client).await?;
    for (job, task) in &running {
        ensure_same_task(cluster, *task)?;
        client.cancel(*job).await?;
        client
            .wait_state(*job, JobState::Cancelled, TIMEOUT)
            .await?;
    }
    let gang = client
        .submit(&spec::shell("gang", "true").workers(2).gpus(2))
        .await?;
    wait_completed(&client, gang).await?;
    Ok(metrics)
}

/// Restores all masters at new addresses, each from the same backup and with the same member list.
pub(super) async fn restore_masters(cluster: &mut TestCluster, file: &str) -> anyhow::Result<()> {
    cluster.move_masters().await?;
    let members: Vec<String> = cluster
        .masters
        .values()
        .map(|master| format!("{}={}", master.id, master.address))
        .collect();
    for master in cluster.masters.values() {
        let data = master.data_dir.display().to_string();
        let id = master.id.to_string();
        let mut restore = vec!["restore", file, "--data-dir", &data, "--id", &id];
        for member in &members {
            restore.extend(["--master", member]);
        }
        run_berth(cluster, &restore).await?;
    }
    let ids: Vec<u64> = cluster.masters.keys().copied().collect();
    ids.into_iter().try_for_each(|id| cluster.start_master(id))
}

async fn wait_for_agents(client: &TestClient) -> anyhow::Result<()> {
    for node in ["n1", "n2"] {
        wait_node_ready(client, node, TIMEOUT).await?;
    }
    Ok(())
}
