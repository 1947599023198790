//! A service is updated, scaled and evicted under streaming load. Like real servers, it drops its streams on SIGTERM.
//! Only a node failure may truncate a stream.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::{Value, json};

use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, wait_idle};
use crate::cluster::{CliOutput, ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::spec::{self, JobSpecExt};
use crate::streams::{self, StreamingLoad, is_complete};
use crate::wait;

pub(super) const SERVICE: &str = "chat";

pub(super) fn cluster_options() -> ClusterOptions {
    let settings = MasterSettings {
        policy: Some("learned"),
        ..MasterSettings::default()
    };
    ClusterOptions {
        settings,
        short_detectors: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn submit(cluster: &TestCluster, command: &str) -> anyhow::Result<CliOutput> {
    let file = json!({
        "kind": "service", "name": SERVICE, "command": command, "gpus": 1, "replicas": 2, "ready": "/health",
        "restart": { "max_restarts": 1, "backoff": "100ms" },
    });
    std::fs::write(cluster.dir().join("chat.json"), file.to_string())?;
    cluster.berth(&["submit", "--wait", "chat.json"]).await
}

/// Waits until there are `count` replicas, all ready and none on `excluded_node`. Returns each one's id and node.
pub(super) async fn wait_for_replicas(
    cluster: &TestCluster,
    count: usize,
    excluded_node: &str,
) -> anyhow::Result<Vec<(String, String)>> {
    let check = async || {
        let output = cluster
            .berth(&["job", SERVICE, "-o", "json"])
            .await
            .and_then(CliOutput::ok)
            .map_err(|error| error.to_string())?;
        let job: Value = serde_json::from_str(&output).unwrap_or_default();
        let replicas = job["service"]["replicas"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let is_settled = replicas.len() == count
            && replicas
                .iter()
                .all(|replica| replica["state"] == "ready" && replica["node"] != excluded_node);
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        is_settled
            .then(|| {
                replicas
                    .iter()
                    .map(|replica| (text(&replica["id"]), text(&replica["node"])))
                    .collect::<Vec<_>>()
            })
            .ok_or(job["service"].to_string())
    };
    Ok(
        wait::until(&format!("{count} replicas are ready"), TIMEOUT, check)
            .await?
            .0,
    )
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let (_gateway, address) = streams::start_gateway(cluster).await?;
    std::fs::write(cluster.dir().join("tokens.py"), streams::SERVER_SCRIPT)?;
    submit(cluster, "exec python3 tokens.py $BERTH_PORT first")
        .await?
        .ok()?;
    let replicas = wait_for_replicas(cluster, 2, "").await?;
    ensure!(replicas[0].1 != replicas[1].1, "replicas share a node");

    let load = StreamingLoad::start(&address, SERVICE, 8);
    update_and_roll_back(cluster, &address, &mut metrics).await?;
    disrupt(cluster).await?;
    let responses = load.stop().await;
    let truncated = responses.iter().find(|response| !is_complete(response));
    ensure!(
        truncated.is_none() && responses.len() > 30,
        "of {} streams, one is cut: {truncated:?}",
        responses.len()
    );
    metrics.record("streams, none of them cut", responses.len());

    let load = StreamingLoad::start(&address, SERVICE, 8);
    let (id, node) = wait_for_replicas(cluster, 2, "").await?.remove(0);
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.kill_node(cluster.agent_index(&node)?);
    wait_for_replicas(cluster, 2, &node).await?;
    let mut truncated = load.stop().await;
    truncated.retain(|response| !is_complete(response));
    let was_on_victim = |response: &String| response.contains(&format!("replica {id} "));
    ensure!(
        (1..=8).contains(&truncated.len()) && truncated.iter().all(was_on_victim),
        "replica {id} has died, and these are cut: {truncated:?}"
    );
    metrics.record("streams that a dead node cuts, of 8", truncated.len());

    cluster.berth(&["cancel", "--yes", SERVICE]).await?.ok()?;
    wait_idle(&cluster.client()?, TIMEOUT).await?;
    Ok(metrics)
}

async fn update_and_roll_back(
    cluster: &TestCluster,
    address: &str,
    metrics: &mut ScenarioMetrics,
) -> anyhow::Result<()> {
    let started = Instant::now();
    submit(cluster, "exec python3 tokens.py $BERTH_PORT second")
        .await?
        .ok()?;
    metrics.record_time("an update of two replicas", started.elapsed());
    let broken = submit(cluster, "echo no such model; exit 3").await?;
    ensure!(
        broken.code != Some(0) && broken.stderr.contains("rolled back"),
        "{broken:?}"
    );
    let response = streams::post_completion(address, SERVICE).await;
    ensure!(response.contains("of second"), "{response}");
    Ok(())
}

/// Scales the service, kills the leader while a replica drains, evicts a replica, and drains a node.
async fn disrupt(cluster: &mut TestCluster) -> anyhow::Result<()> {
    let client = cluster.client()?;
    cluster.berth(&["scale", SERVICE, "3"]).await?.ok()?;
    wait_for_replicas(cluster, 3, "").await?;
    cluster.berth(&["scale", SERVICE, "2"]).await?.ok()?;
    cluster.kill_master(client.leader().await?);
    let (_, node) = wait_for_replicas(cluster, 2, "").await?.remove(0);

    let mut urgent = spec::shell("urgent", "true").gpus(2);
    urgent.priority = 10;
    urgent.groups[0].nodes = vec![node];
    let urgent = client.submit(&urgent).await?;
    client
        .wait_state(urgent, berth_proto::v1::JobState::Completed, TIMEOUT)
        .await?;
    let (_, node) = wait_for_replicas(cluster, 2, "").await?.remove(0);

    cluster.berth(&["drain", &node]).await?.ok()?;
    wait_for_replicas(cluster, 2, &node).await?;
    cluster.berth(&["undrain", &node]).await?.ok()?;
    Ok(())
}
