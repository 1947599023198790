//! GPU utilisation is recorded per job. Jobs with a record of low utilisation share a GPU, and a job that leaves it
//! idle is warned and then evicted.

use anyhow::ensure;
use berth_fake_nvml::scenario::NvmlScenario;
use berth_proto::v1::{JobSpec, JobState};
use serde_json::Value;

use super::fatal_xid::allocated_gpus;
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job, wait_idle};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::spec::{self, JobSpecExt};

pub(super) fn cluster_options() -> ClusterOptions {
    let settings = MasterSettings {
        policy: Some("learned"),
        ..MasterSettings::default()
    };
    ClusterOptions {
        masters: 1,
        agents: 1,
        nvml_gpus: Some(1),
        settings,
        ..ClusterOptions::default()
    }
}

fn set_utilisation(cluster: &mut TestCluster, percent: f64) -> anyhow::Result<()> {
    let mut scenario = NvmlScenario::healthy(1);
    scenario.set_reading(0, "gpu_util", percent);
    scenario.set_reading(0, "decoder_util", 0.0);
    cluster.play_nvml(0, &scenario)
}

fn light_job(script: &str) -> JobSpec {
    spec::shell("light", script).gpus(1)
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    set_utilisation(cluster, 30.0)?;
    let first = client.submit(&light_job("sleep 6")).await?;
    client
        .wait_state(first, JobState::Completed, TIMEOUT)
        .await?;
    let output = cluster
        .berth(&["job", &first.to_string(), "-o", "json"])
        .await?
        .ok()?;
    let output: Value = serde_json::from_str(&output)?;
    // The first reading may predate the change of scenario.
    let utilisation = output["usage"]["gpu_utilisation"].as_f64().unwrap_or(0.0);
    ensure!(
        (0.29..0.5).contains(&utilisation)
            && output["usage"]["memory_peak_bytes"].as_u64() > Some(0),
        "{output}"
    );
    ensure!(
        output["better_request"][0]["key"] == "share_gpus",
        "{output}"
    );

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
        let job = client.submit(&light_job("exec sleep 600")).await?;
        let (status, elapsed) = client.wait_state(job, JobState::Running, TIMEOUT).await?;
        ensure!(allocated_gpus(&status) == [0], "it has the GPU");
        metrics.record_time("submission to start on the one GPU", elapsed);
        pair.push(job);
    }
    ensure!(
        pair.iter().all(|job| cluster.tasks_of(*job).len() == 1),
        "both run"
    );
    cancel_job(cluster, &client, pair[0]).await?;

    set_utilisation(cluster, 0.0)?;
    let (_, elapsed) = client
        .wait_state(pair[1], JobState::Pending, TIMEOUT)
        .await?;
    metrics.record_time("idle to evicted", elapsed);
    let events = client.events().await?;
    let position = |kind: &str| events.iter().position(|event| event.kind == kind);
    ensure!(
        position("job.idle").is_some() && position("job.idle") < position("job.evicted"),
        "it was not warned first"
    );
    cancel_job(cluster, &client, pair[1]).await?;
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}
