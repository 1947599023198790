//! The driver is upgraded under a running agent, so new processes cannot use any GPU. The failure must not count
//! against the job, its reason must quote the driver, and the job must run once the driver is repaired.

use anyhow::ensure;
use berth_fake_nvml::scenario::NvmlScenario;
use berth_proto::v1::{self, JobState};

use super::support::{run_berth, wait_running};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 1,
        nvml_gpus: Some(1),
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let client = cluster.client()?;
    let gate = cluster.dir().join("go");
    let repaired = cluster.dir().join("whole");
    // The job stands in for a CUDA program, which fails until the driver is repaired.
    let script = format!("until test -e {gate:?}; do sleep 0.05; done; test -e {repaired:?}");
    let job = spec::shell("cuda", &script).gpus(1).max_restarts(0);
    let job = client.submit(&job).await?;
    wait_running(&client, job).await?;

    // Break the driver, then let the job fail. It allows no restarts, so it is requeued only if the node is blamed.
    let mut scenario = NvmlScenario::healthy(1);
    scenario.version_mismatch = true;
    cluster.play_nvml(0, &scenario)?;
    std::fs::write(gate, "")?;
    let has_ended = |status: &v1::Job| !status.past.is_empty();
    let (status, _) = client
        .wait(job, "has failed once", TIMEOUT, has_ended)
        .await?;
    let state = status.state();
    ensure!(state == JobState::Pending, "the job is {state:?}");
    let output = run_berth(cluster, &["job", &job.to_string()]).await?;
    ensure!(output.contains("version mismatch"), "{output}");

    std::fs::write(repaired, "")?;
    cluster.play_nvml(0, &NvmlScenario::healthy(1))?;
    let (status, elapsed) = client
        .wait_state(job, JobState::Completed, 2 * TIMEOUT)
        .await?;
    ensure!(status.restarts == 0, "the fault was charged to the job");
    let mut metrics = ScenarioMetrics::default();
    metrics.record_time("from the repair to the job's end", elapsed);
    Ok(metrics)
}
