//! One of three replicas passes its probe and fails every request.

use anyhow::ensure;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::service::{SERVICE, wait_for_replicas};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{CliOutput, ClusterOptions, TestCluster};
use crate::streams::{self, is_complete};
use crate::wait;

const CLIENTS: usize = 10;
const REQUESTS: usize = 1_000;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        ..ClusterOptions::default()
    }
}

async fn berth_json(cluster: &TestCluster, args: &[&str]) -> Result<Value, String> {
    let output = cluster.berth(&[args, &["-o", "json"]].concat()).await;
    let text = output
        .and_then(CliOutput::ok)
        .map_err(|error| error.to_string())?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

pub(super) async fn run(cluster: &TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let (_gateway, address) = streams::start_gateway(cluster).await?;
    std::fs::write(cluster.dir().join("tokens.py"), streams::SERVER_SCRIPT)?;
    let command = "exec python3 tokens.py $BERTH_PORT only 1";
    let file = json!({ "kind": "service", "name": SERVICE, "command": command, "replicas": 3, "ready": "/health", "work_dir": cluster.dir() });
    std::fs::write(cluster.dir().join("chat.json"), file.to_string())?;
    cluster
        .berth(&["submit", "--wait", "chat.json"])
        .await?
        .ok()?;
    let (broken, _) = wait_for_replicas(cluster, 3, "").await?.remove(0);
    streams::wait_for_routes(&address, 3).await?;
    std::fs::write(cluster.dir().join(format!("broken-{broken}")), "")?;

    let client = |address: String| async move {
        let mut failed = 0;
        for _ in 0..REQUESTS / CLIENTS {
            failed += usize::from(!is_complete(
                &streams::post_completion(&address, SERVICE).await,
            ));
        }
        failed
    };
    let clients = JoinSet::from_iter((0..CLIENTS).map(|_| client(address.clone())));
    let failed: usize = clients.join_all().await.into_iter().sum();
    ensure!(
        (1..REQUESTS / 50).contains(&failed),
        "{failed} of {REQUESTS} requests failed"
    );
    metrics.record("failed requests of 1,000", failed);

    wait::until("the broken replica is restarted", TIMEOUT, async || {
        streams::post_completion(&address, SERVICE).await;
        let job = berth_json(cluster, &["job", &broken]).await?;
        let is_reported = job.to_string().contains("while other replicas answer");
        is_reported.then_some(()).ok_or(job.to_string())
    })
    .await?;
    wait::until(
        "the report has the requests and their tokens",
        TIMEOUT,
        async || {
            let row = berth_json(cluster, &["report"]).await?["keys"][0].take();
            let count = |field: &str| row[field].as_u64().unwrap_or(0) as usize;
            let is_counted =
                count("requests") >= REQUESTS && count("requests_with_usage") >= REQUESTS - failed;
            let is_exact = count("input_tokens") == 7 * count("requests_with_usage");
            (is_counted && is_exact)
                .then_some(())
                .ok_or(row.to_string())
        },
    )
    .await?;
    Ok(metrics)
}
