//! What the driver says of a GPU is recorded with the job on it. Jobs that were seen to leave it mostly idle share it, and one that
//! leaves it wholly idle is warned and then evicted.

use anyhow::ensure;
use berth_fake_nvml::scenario::Scenario;
use berth_proto::v1::{JobSpec, JobState};
use serde_json::Value;

use super::fatal_xid::gpus_of;
use super::{Ground, Measured, SOON, end, nothing_held};
use crate::cluster::{Cluster, Plan};
use crate::config::Settings;
use crate::spec::{self, Shape};

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let settings = Settings {
        policy: Some("learned"),
        ..Settings::default()
    };
    let plan = Plan {
        masters: 1,
        agents: 1,
        driver_gpus: Some(1),
        settings,
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::start(plan).await?;
    let result = play(&mut cluster).await;
    cluster.explain(result)
}

fn busy(cluster: &mut Cluster, percent: f64) -> anyhow::Result<()> {
    let mut scenario = Scenario::healthy(1);
    scenario.set(0, "gpu_util", percent);
    scenario.set(0, "decoder_util", 0.0);
    cluster.play(0, &scenario)
}

fn light(script: &str) -> JobSpec {
    spec::shell("light", script).gpus(1)
}

async fn play(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let (mut measured, client) = (Measured::default(), cluster.client()?);
    busy(cluster, 30.0)?;
    let first = client.submit(&light("sleep 6")).await?;
    client.wait_state(first, JobState::Completed, SOON).await?;
    let shown = cluster
        .berth(&["job", &first.to_string(), "-o", "json"])
        .await?
        .ok()?;
    let shown: Value = serde_json::from_str(&shown)?;
    // The first reading may be of before the driver was told.
    let used = shown["usage"]["gpu_utilisation"].as_f64().unwrap_or(0.0);
    ensure!(
        (0.29..0.5).contains(&used) && shown["usage"]["memory_peak_bytes"].as_u64() > Some(0),
        "{shown}"
    );
    ensure!(shown["better_request"][0]["key"] == "share_gpus", "{shown}");

    cluster
        .berth(&[
            "queue",
            "set",
            "default",
            "--share-gpus",
            "user",
            "--idle-limit",
            "6s",
        ])
        .await?
        .ok()?;
    let mut pair = Vec::new();
    for _ in 0..2 {
        let job = client.submit(&light("exec sleep 600")).await?;
        let (view, took) = client.wait_state(job, JobState::Running, SOON).await?;
        ensure!(gpus_of(&view) == [0], "it has the GPU");
        measured.time("submission to start on the one GPU", took);
        pair.push(job);
    }
    ensure!(
        pair.iter().all(|job| cluster.tasks_of(*job).len() == 1),
        "both run"
    );
    end(cluster, &client, pair[0]).await?;

    busy(cluster, 0.0)?;
    let (_, took) = client.wait_state(pair[1], JobState::Pending, SOON).await?;
    measured.time("idle to evicted", took);
    let events = client.events().await?;
    let at = |kind: &str| events.iter().position(|event| event.kind == kind);
    ensure!(
        at("job.idle").is_some() && at("job.idle") < at("job.evicted"),
        "it was not warned first"
    );
    end(cluster, &client, pair[1]).await?;
    nothing_held(&client, SOON).await?;
    Ok(measured)
}
