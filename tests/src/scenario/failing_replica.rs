//! One of three replicas passes its probe and fails every request. The gateway must soon stop routing to it, the
//! replica must be restarted, and the usage report must count all requests.

use anyhow::ensure;
use serde_json::json;
use tokio::task::JoinSet;

use super::service::{SERVICE, wait_for_replicas};
use super::support::{berth_json, poll, run_berth};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::streams::{self, is_complete};

const CLIENTS: usize = 10;
const REQUESTS: usize = 1_000;
/// 2 % of the requests.
const FAILURE_LIMIT: usize = REQUESTS / 50;
/// Prompt tokens that the fake server reports for each request.
const PROMPT_TOKENS: usize = 7;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        ..ClusterOptions::default()
    }
}

/// Sends one client's share of the requests, and returns how many failed.
async fn count_failures(address: String) -> usize {
    let mut failed = 0;
    for _ in 0..REQUESTS / CLIENTS {
        let response = streams::post_completion(&address, SERVICE).await;
        if !is_complete(&response) {
            failed += 1;
        }
    }
    failed
}

pub(super) async fn run(cluster: &TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let (_gateway, address) = streams::start_gateway(cluster).await?;
    std::fs::write(cluster.dir().join("tokens.py"), streams::SERVER_SCRIPT)?;
    // The server's version is called `only`, and it streams one token per response.
    let command = "exec python3 tokens.py $BERTH_PORT only 1";
    let file = json!({
        "kind": "service", "name": SERVICE, "command": command, "replicas": 3, "ready": "/health",
        "work_dir": cluster.dir(),
    });
    std::fs::write(cluster.dir().join("chat.json"), file.to_string())?;
    run_berth(cluster, &["submit", "--wait", "chat.json"]).await?;
    let broken = wait_for_replicas(cluster, 3, None).await?.remove(0).id;
    streams::wait_for_routes(&address, 3).await?;
    // The fake server fails all requests while this file exists.
    std::fs::write(cluster.dir().join(format!("broken-{broken}")), "")?;

    let clients: JoinSet<_> = (0..CLIENTS)
        .map(|_| count_failures(address.clone()))
        .collect();
    let failed: usize = clients.join_all().await.into_iter().sum();
    // At least one request must fail, or the broken replica was never tried.
    ensure!(
        (1..FAILURE_LIMIT).contains(&failed),
        "{failed} of {REQUESTS} requests failed"
    );
    metrics.record("failed requests out of 1,000", failed);

    poll("the broken replica is restarted", TIMEOUT, async || {
        streams::post_completion(&address, SERVICE).await;
        let job = berth_json(cluster, &["job", &broken]).await?.to_string();
        ensure!(job.contains("while other replicas answer"), "{job}");
        Ok(())
    })
    .await?;
    poll("requests and tokens are reported", TIMEOUT, async || {
        let report = berth_json(cluster, &["report"]).await?;
        let row = &report["keys"][0];
        let count = |field: &str| row[field].as_u64().unwrap_or(0) as usize;
        let with_usage = count("requests_with_usage");
        ensure!(count("requests") >= REQUESTS, "{row}");
        ensure!(with_usage >= REQUESTS - failed, "{row}");
        ensure!(count("input_tokens") == PROMPT_TOKENS * with_usage, "{row}");
        Ok(())
    })
    .await?;
    Ok(metrics)
}
