//! A GPU disappears without its job noticing. The node must detect the loss, and the job must restart on another GPU.

use anyhow::{Context, ensure};
use berth_fake_nvml::scenario::NvmlScenario;
use berth_proto::v1;
use v1::JobState;

use super::fatal_xid::allocated_gpus;
use super::{
    ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job, latest_epoch, wait_idle,
};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

const GPUS: u32 = 4;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 1,
        nvml_gpus: Some(GPUS),
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let job = spec::shell("unaware", "sleep 600").gpus(1).max_restarts(0);
    let job = client.submit(&job).await?;
    let (status, _) = client.wait_state(job, JobState::Running, TIMEOUT).await?;
    let lost_gpu = allocated_gpus(&status)
        .first()
        .copied()
        .context("it holds a GPU")?;

    let mut scenario = NvmlScenario::healthy(GPUS);
    let template = scenario.gpu[0].clone();
    scenario.gpu = (0..GPUS)
        .map(|index| {
            let mut gpu = template.clone();
            gpu.count = 1;
            gpu.lost_from = (index == lost_gpu).then_some(0.0);
            gpu
        })
        .collect();
    cluster.play_nvml(0, &scenario)?;
    let has_moved =
        |status: &v1::Job| latest_epoch(status) == 2 && status.state() == JobState::Running;
    let (status, elapsed) = client
        .wait(job, "runs elsewhere", TIMEOUT, has_moved)
        .await?;
    metrics.record_time("GPU gone to job running elsewhere", elapsed);
    ensure!(
        !allocated_gpus(&status).contains(&lost_gpu),
        "it runs where no GPU is"
    );
    ensure!(status.restarts == 0, "the fault was charged to the job");
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}
