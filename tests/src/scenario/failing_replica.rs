//! One of three replicas passes its probe and fails every request.

use anyhow::ensure;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::service::{NAME, settled};
use super::{Ground, Measured, SOON};
use crate::cluster::{Cluster, Output, Plan};
use crate::streams::{self, is_whole};
use crate::wait;

const CLIENTS: usize = 10;
const REQUESTS: usize = 1_000;

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        masters: 1,
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&cluster).await;
    cluster.explain(result)
}

async fn shown(cluster: &Cluster, words: &[&str]) -> Result<Value, String> {
    let output = cluster.berth(&[words, &["-o", "json"]].concat()).await;
    let text = output
        .and_then(Output::ok)
        .map_err(|error| error.to_string())?;
    serde_json::from_str(&text).map_err(|error| error.to_string())
}

async fn play(cluster: &Cluster) -> anyhow::Result<Measured> {
    let mut measured = Measured::default();
    let (_gateway, address) = streams::gateway(cluster).await?;
    std::fs::write(cluster.dir().join("tokens.py"), streams::SERVER)?;
    let command = "exec python3 tokens.py $BERTH_PORT only 1";
    let file = json!({ "kind": "service", "name": NAME, "command": command, "replicas": 3, "ready": "/health", "work_dir": cluster.dir() });
    std::fs::write(cluster.dir().join("chat.json"), file.to_string())?;
    cluster
        .berth(&["submit", "--wait", "chat.json"])
        .await?
        .ok()?;
    let (broken, _) = settled(cluster, 3, "").await?.remove(0);
    streams::await_routes(&address, 3).await?;
    std::fs::write(cluster.dir().join(format!("broken-{broken}")), "")?;

    let client = |address: String| async move {
        let mut failed = 0;
        for _ in 0..REQUESTS / CLIENTS {
            failed += usize::from(!is_whole(&streams::ask(&address, NAME).await));
        }
        failed
    };
    let clients = JoinSet::from_iter((0..CLIENTS).map(|_| client(address.clone())));
    let failed: usize = clients.join_all().await.into_iter().sum();
    ensure!(
        (1..REQUESTS / 50).contains(&failed),
        "{failed} of {REQUESTS} requests failed"
    );
    measured.say("failed requests of 1,000", failed);

    wait::until("the broken replica is restarted", SOON, async || {
        streams::ask(&address, NAME).await;
        let job = shown(cluster, &["job", &broken]).await?;
        let is_named = job.to_string().contains("while other replicas answer");
        is_named.then_some(()).ok_or(job.to_string())
    })
    .await?;
    wait::until(
        "the report has the requests and their tokens",
        SOON,
        async || {
            let row = shown(cluster, &["report"]).await?["keys"][0].take();
            let count = |field: &str| row[field].as_u64().unwrap_or(0) as usize;
            let is_whole =
                count("requests") >= REQUESTS && count("requests_with_usage") >= REQUESTS - failed;
            let is_exact = count("input_tokens") == 7 * count("requests_with_usage");
            (is_whole && is_exact).then_some(()).ok_or(row.to_string())
        },
    )
    .await?;
    Ok(measured)
}
