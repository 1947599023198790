//! A GPU disappears without its job noticing. The node must detect the loss, and the job must restart on another GPU.

use anyhow::ensure;
use berth_fake_nvml::scenario::NvmlScenario;

use super::support::{
    allocated_gpus, cancel_job, first_gpu, wait_attempt, wait_idle, wait_running,
};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

const GPUS: u32 = 4;
const SECOND_ATTEMPT: u32 = 2;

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
    // With no restarts allowed, the job runs again only if the GPU is blamed.
    let job = spec::shell("unaware", "sleep 600").gpus(1).max_restarts(0);
    let job = client.submit(&job).await?;
    let status = wait_running(&client, job).await?;
    let lost_gpu = first_gpu(&status)?;

    let mut scenario = NvmlScenario::healthy(GPUS);
    scenario.gpu = vec![scenario.gpu[0].clone(); GPUS as usize];
    scenario.gpu[lost_gpu as usize].lost_from = Some(0.0);
    cluster.play_nvml(0, &scenario)?;
    let (status, elapsed) = wait_attempt(&client, job, SECOND_ATTEMPT, TIMEOUT).await?;
    metrics.record_time("GPU gone to job running elsewhere", elapsed);
    ensure!(
        !allocated_gpus(&status).contains(&lost_gpu),
        "the job restarted on the lost GPU"
    );
    ensure!(status.restarts == 0, "the fault was charged to the job");
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}
