//! Runs the fine-tune-and-serve example with a real model, llama.cpp and OpenAI's client.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use berth_tests::cluster::{CliOutput, TestCluster};
use berth_tests::{examples, streams, wait};
use serde_json::Value;

/// Limit on the prompt tokens that three replicas compute, relative to a single replica.
const MAX_TOKEN_RATIO: f64 = 1.2;

async fn run_example(cluster: &TestCluster) -> anyhow::Result<()> {
    let environment = examples::install_environment("serving")?;
    let (_gateway, address) = streams::start_gateway(cluster).await?;
    submit_workflow(cluster, &environment)?;
    let python = environment.join("bin/python");
    check_scale_from_zero(cluster, &python, &address).await?;
    check_cache_affinity(cluster, &python, &address).await
}

/// Copies the example into the cluster's directory, submits it, and waits for it.
fn submit_workflow(cluster: &TestCluster, environment: &Path) -> anyhow::Result<()> {
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/serving");
    for file in std::fs::read_dir(example)?.flatten() {
        if file.path().is_file() {
            std::fs::copy(file.path(), cluster.dir().join(file.file_name()))?;
        }
    }

    let mut submit = cluster.berth_command(
        &cluster.addresses().join(","),
        &["submit", "--wait", "workflow.toml"],
    );
    let path = format!("{}/bin:{}", environment.display(), std::env::var("PATH")?);
    submit
        .env("PATH", path)
        .env("CONDA_PREFIX", environment)
        .env_remove("VIRTUAL_ENV");
    // Forward the variables that this machine needs to reach the model hub.
    for (name, value) in std::env::vars() {
        if name.starts_with("HF_") || name.starts_with("SSL_") {
            submit.args(["--set", &format!("env.{name}=\"{value}\"")]);
        }
    }
    let submitted = submit.output()?;
    ensure!(submitted.status.success(), "{submitted:?}");
    Ok(())
}

async fn check_scale_from_zero(
    cluster: &TestCluster,
    python: &Path,
    address: &str,
) -> anyhow::Result<()> {
    // An idle service would scale to zero by itself, but only after minutes.
    cluster.berth(&["scale", "chat", "0"]).await?.ok()?;
    wait::until(
        "no replica is left",
        Duration::from_secs(60),
        async || match cluster.tasks().len() {
            0 => Ok(()),
            count => Err(format!("{count} tasks")),
        },
    )
    .await?;
    cluster.berth(&["scale", "chat", "0-2"]).await?.ok()?;
    let job: Value =
        serde_json::from_str(&cluster.berth(&["job", "chat", "-o", "json"]).await?.ok()?)?;
    ensure!(job["service"]["wanted"] == 0, "{job}");

    let output = Command::new(python)
        .arg("ask.py")
        .current_dir(cluster.dir())
        .env("OPENAI_BASE_URL", format!("http://{address}/v1"))
        .output()?;
    let answer = String::from_utf8_lossy(&output.stdout);
    ensure!(answer.contains("Berth runs me"), "{output:?}");
    Ok(())
}

/// Checks that conversations return to the replica that has cached their prompt, so that little is computed twice.
async fn check_cache_affinity(
    cluster: &TestCluster,
    python: &Path,
    address: &str,
) -> anyhow::Result<()> {
    let one = computed_tokens(cluster, python, address, 1).await?;
    let three = computed_tokens(cluster, python, address, 3).await?;
    ensure!(
        three <= MAX_TOKEN_RATIO * one,
        "conversations take {three} prompt tokens on three replicas, and {one} on one"
    );
    writeln!(
        std::io::stdout(),
        "prompt tokens: {one} on one replica, {three} on three"
    )?;
    Ok(())
}

/// Returns how many prompt tokens `replicas` fresh replicas compute for a fixed set of conversations.
async fn computed_tokens(
    cluster: &TestCluster,
    python: &Path,
    address: &str,
    replicas: u64,
) -> anyhow::Result<f64> {
    // Scale to zero first, to empty the caches.
    for count in [0, replicas] {
        cluster
            .berth(&["scale", "chat", &count.to_string()])
            .await?
            .ok()?;
        let deadline = Duration::from_secs(120);
        wait::until("the replicas are ready", deadline, async || {
            let output = cluster.berth(&["job", "chat", "-o", "json"]).await;
            let text = output.and_then(CliOutput::ok).unwrap_or_default();
            let job: Value = serde_json::from_str(&text).unwrap_or_default();
            let is_ready =
                job["service"]["ready"] == count && cluster.tasks().len() as u64 == count;
            if is_ready { Ok(()) } else { Err(text) }
        })
        .await?;
    }
    let output = Command::new(python)
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("serving/conversations.py"))
        .args([address, &replicas.to_string()])
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8_lossy(&output.stdout).trim().parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tuned_model_serves_first_request_from_zero_replicas() {
    let mut cluster = examples::start_cluster().await.unwrap();
    let result = run_example(&cluster).await;
    cluster.keep_on_error(result).unwrap();
}
