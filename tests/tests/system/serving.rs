//! The example of a fine-tuning that ends in a service, with a real model, llama.cpp and OpenAI's client.

use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use berth_tests::cluster::{Cluster, Output};
use berth_tests::{examples, streams, wait};
use serde_json::Value;

async fn play(cluster: &Cluster) -> anyhow::Result<()> {
    let (environment, (_gateway, address)) = (
        examples::environment("serving")?,
        streams::gateway(cluster).await?,
    );
    let example = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/serving");
    for file in std::fs::read_dir(example)?
        .flatten()
        .filter(|file| file.path().is_file())
    {
        std::fs::copy(file.path(), cluster.dir().join(file.file_name()))?;
    }
    let mut submit = cluster.berth_command(
        &cluster.addresses().join(","),
        &["submit", "--wait", "workflow.toml"],
    );
    submit.env(
        "PATH",
        format!("{}/bin:{}", environment.display(), std::env::var("PATH")?),
    );
    submit
        .env("CONDA_PREFIX", &environment)
        .env_remove("VIRTUAL_ENV");
    // How this machine reaches the model hub.
    for (name, value) in
        std::env::vars().filter(|(name, _)| name.starts_with("HF_") || name.starts_with("SSL_"))
    {
        submit.args(["--set", &format!("env.{name}=\"{value}\"")]);
    }
    let submitted = submit.output()?;
    anyhow::ensure!(submitted.status.success(), "{submitted:?}");

    // Without requests it would go to zero by itself, minutes later.
    cluster.berth(&["scale", "chat", "0"]).await?.ok()?;
    wait::until("no replica is left", Duration::from_secs(60), async || {
        cluster
            .tasks()
            .is_empty()
            .then_some(())
            .ok_or(String::new())
    })
    .await?;
    cluster.berth(&["scale", "chat", "0-2"]).await?.ok()?;
    let shown: Value =
        serde_json::from_str(&cluster.berth(&["job", "chat", "-o", "json"]).await?.ok()?)?;
    anyhow::ensure!(shown["service"]["wanted"] == 0, "{shown}");

    let mut ask = Command::new(environment.join("bin/python"));
    let asked = ask
        .arg("ask.py")
        .current_dir(cluster.dir())
        .env("OPENAI_BASE_URL", format!("http://{address}/v1"))
        .output()?;
    anyhow::ensure!(
        String::from_utf8_lossy(&asked.stdout).contains("Berth runs me"),
        "{asked:?}"
    );
    conversations_keep_their_cache(cluster, (&environment, &address)).await
}

async fn conversations_keep_their_cache(
    cluster: &Cluster,
    client: (&Path, &str),
) -> anyhow::Result<()> {
    let [one, three] = [
        computed_tokens(cluster, client, 1).await?,
        computed_tokens(cluster, client, 3).await?,
    ];
    anyhow::ensure!(
        three <= 1.2 * one,
        "conversations take {three} prompt tokens on three replicas, and {one} on one"
    );
    writeln!(
        std::io::stdout(),
        "prompt tokens: {one} on one replica, {three} on three"
    )?;
    Ok(())
}

/// The prompt tokens that so many new replicas compute for the same conversations.
async fn computed_tokens(
    cluster: &Cluster,
    (environment, address): (&Path, &str),
    replicas: u64,
) -> anyhow::Result<f64> {
    for count in [0, replicas] {
        cluster
            .berth(&["scale", "chat", &count.to_string()])
            .await?
            .ok()?;
        wait::until(
            "the replicas are ready",
            Duration::from_secs(120),
            async || {
                let shown = cluster
                    .berth(&["job", "chat", "-o", "json"])
                    .await
                    .and_then(Output::ok);
                let shown: Value =
                    serde_json::from_str(&shown.unwrap_or_default()).unwrap_or_default();
                let is_so =
                    shown["service"]["ready"] == count && cluster.tasks().len() as u64 == count;
                is_so.then_some(()).ok_or(shown.to_string())
            },
        )
        .await?;
    }
    let talked = Command::new(environment.join("bin/python"))
        .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("serving/conversations.py"))
        .args([address, &replicas.to_string()])
        .output()?;
    anyhow::ensure!(talked.status.success(), "{talked:?}");
    Ok(String::from_utf8_lossy(&talked.stdout).trim().parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tuned_model_answers_its_first_request_from_zero_replicas() {
    let mut cluster = examples::cluster().await.unwrap();
    let played = play(&cluster).await;
    cluster.explain(played).unwrap();
}
