//! A service is updated, scaled and evicted under streaming load. Like real servers, it drops its streams on SIGTERM.
//! Only a node failure may truncate a stream.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;

use super::support::{berth_json, poll, run_berth, wait_completed, wait_idle};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{CliOutput, ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::spec::{self, JobSpecExt};
use crate::streams::{self, StreamingLoad, is_complete};

pub(super) const SERVICE: &str = "chat";
const CLIENTS: u32 = 8;
/// The load must exceed this many streams for the absence of truncation to mean anything.
const MIN_STREAMS: usize = 30;

pub(super) struct ReadyReplica {
    pub(super) id: String,
    node: String,
}

pub(super) fn cluster_options() -> ClusterOptions {
    let settings = MasterSettings {
        policy: Some("learned"),
        ..MasterSettings::default()
    };
    ClusterOptions {
        settings,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

/// Creates or updates the service, with two replicas that run `command`, and waits for the rollout.
pub(super) async fn submit(cluster: &TestCluster, command: &str) -> anyhow::Result<CliOutput> {
    let file = json!({
        "kind": "service", "name": SERVICE, "command": command, "gpus": 1, "replicas": 2, "ready": "/health",
        "restart": { "max_restarts": 1, "backoff": "100ms" },
    });
    std::fs::write(cluster.dir().join("chat.json"), file.to_string())?;
    cluster.berth(&["submit", "--wait", "chat.json"]).await
}

/// Waits until there are `count` replicas, all ready and none on `excluded_node`.
pub(super) async fn wait_for_replicas(
    cluster: &TestCluster,
    count: usize,
    excluded_node: Option<&str>,
) -> anyhow::Result<Vec<ReadyReplica>> {
    let label = format!("{count} replicas are ready");
    let (replicas, _) = poll(&label, TIMEOUT, async || {
        let job = berth_json(cluster, &["job", SERVICE]).await?;
        let service = &job["service"];
        let mut ready = Vec::new();
        for replica in service["replicas"].as_array().context("no replicas")? {
            let id = replica["id"].as_str().unwrap_or_default().to_owned();
            let node = replica["node"].as_str().unwrap_or_default().to_owned();
            let is_placed = !node.is_empty() && excluded_node != Some(node.as_str());
            ensure!(replica["state"] == "ready" && is_placed, "{service}");
            ready.push(ReadyReplica { id, node });
        }
        ensure!(ready.len() == count, "{service}");
        Ok(ready)
    })
    .await?;
    Ok(replicas)
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let (_gateway, address) = streams::start_gateway(cluster).await?;
    std::fs::write(cluster.dir().join("tokens.py"), streams::SERVER_SCRIPT)?;
    submit(cluster, "exec python3 tokens.py $BERTH_PORT first")
        .await?
        .ok()?;
    let replicas = wait_for_replicas(cluster, 2, None).await?;
    ensure!(
        replicas[0].node != replicas[1].node,
        "replicas share a node"
    );

    // Planned changes must not truncate any stream.
    let load = StreamingLoad::start(&address, SERVICE, CLIENTS);
    update_and_roll_back(cluster, &address, &mut metrics).await?;
    disrupt(cluster).await?;
    let responses = load.stop().await;
    let truncated = responses.iter().find(|response| !is_complete(response));
    ensure!(
        truncated.is_none() && responses.len() > MIN_STREAMS,
        "one of {} streams was cut: {truncated:?}",
        responses.len()
    );
    metrics.record("streams, none of them cut", responses.len());

    // A node failure may truncate only the streams of its own replica, at most one per client.
    let load = StreamingLoad::start(&address, SERVICE, CLIENTS);
    let ReadyReplica { id, node } = wait_for_replicas(cluster, 2, None).await?.remove(0);
    // Let all clients start streaming.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.kill_node(cluster.agent_index(&node)?);
    wait_for_replicas(cluster, 2, Some(&node)).await?;
    let mut truncated = load.stop().await;
    truncated.retain(|response| !is_complete(response));
    let was_on_victim = |response: &String| response.contains(&format!("replica {id} "));
    ensure!(
        (1..=CLIENTS as usize).contains(&truncated.len()) && truncated.iter().all(was_on_victim),
        "replica {id} died, and these streams were cut: {truncated:?}"
    );
    metrics.record("streams cut by a dead node, out of 8", truncated.len());

    run_berth(cluster, &["cancel", "--yes", SERVICE]).await?;
    wait_idle(&cluster.client()?, TIMEOUT).await?;
    Ok(metrics)
}

async fn update_and_roll_back(
    cluster: &TestCluster,
    address: &str,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let first = berth_json(cluster, &["job", SERVICE]).await?;
    let started = Instant::now();
    submit(cluster, "exec python3 tokens.py $BERTH_PORT second")
        .await?
        .ok()?;
    metrics.record_time("time to update two replicas", started.elapsed());
    let broken = submit(cluster, "echo no such model; exit 3").await?;
    ensure!(
        broken.code != Some(0) && broken.stderr.contains("rolled back"),
        "{broken:?}"
    );
    // A replica of the first version gets requests until the gateway has heard that it drains.
    let first = first["id"].as_str().context("no id")?.parse()?;
    wait_completed(&cluster.client()?, first).await?;
    let response = streams::post_completion(address, SERVICE).await;
    ensure!(response.contains("of second"), "{response}");
    Ok(())
}

/// Scales the service, kills the leader while a replica drains, evicts a replica, and drains a node.
async fn disrupt(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let client = cluster.client()?;
    run_berth(cluster, &["scale", SERVICE, "3"]).await?;
    wait_for_replicas(cluster, 3, None).await?;
    run_berth(cluster, &["scale", SERVICE, "2"]).await?;
    cluster.kill_master(client.leader().await?);
    let node = wait_for_replicas(cluster, 2, None).await?.remove(0).node;

    // This job needs both GPUs of the replica's node.
    let mut urgent = spec::shell("urgent", "true").gpus(2);
    urgent.priority = 10;
    urgent.groups[0].nodes = vec![node];
    let urgent = client.submit(&urgent).await?;
    wait_completed(&client, urgent).await?;
    let node = wait_for_replicas(cluster, 2, None).await?.remove(0).node;

    run_berth(cluster, &["drain", &node]).await?;
    wait_for_replicas(cluster, 2, Some(&node)).await?;
    run_berth(cluster, &["undrain", &node]).await?;
    Ok(())
}
