//! Throttles one GPU through the fake NVML, and checks that later jobs avoid it, even after a failover.

use std::path::PathBuf;

use anyhow::ensure;
use berth_fake_nvml::scenario::NvmlScenario;
use berth_proto::v1::JobState;

use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::scenario::TIMEOUT;
use crate::spec::{self, JobSpecExt};
use crate::wait;

/// `nvmlClocksEventReasonSwThermalSlowdown`, which takes no GPU out of service.
const THERMAL_SLOWDOWN: f64 = 32.0;

/// Three masters with the `learned` policy, and one node with two GPUs.
pub fn cluster_options(dir: Option<PathBuf>) -> ClusterOptions {
    let settings = MasterSettings {
        policy: Some("learned"),
        ..MasterSettings::default()
    };
    ClusterOptions {
        agents: 1,
        nvml_gpus: Some(2),
        settings,
        dir,
        ..ClusterOptions::default()
    }
}

/// Sets each GPU's utilisation, SM clock and throttle reasons.
fn set_readings(cluster: &mut TestCluster, gpus: [[f64; 3]; 2]) -> anyhow::Result<()> {
    let mut scenario = NvmlScenario::healthy(2);
    for (gpu, values) in gpus.into_iter().enumerate() {
        scenario.set_reading(gpu, "max_sm_mhz", 1_980.0);
        for (name, value) in ["gpu_util", "sm_mhz", "throttle"].into_iter().zip(values) {
            scenario.set_reading(gpu, name, value);
        }
    }
    cluster.play_nvml(0, &scenario)
}

/// Runs the check on a cluster started with [`cluster_options`], reporting each step to `log`.
///
/// # Errors
/// If the next job gets the throttled GPU, or `berth why` does not explain the placement.
pub async fn run(cluster: &mut TestCluster, log: &dyn Fn(&str)) -> anyhow::Result<()> {
    let client = cluster.client()?;
    let first = client
        .submit(&spec::shell("both", "exec sleep 600").gpus(2))
        .await?;
    client.wait_state(first, JobState::Running, TIMEOUT).await?;
    set_readings(
        cluster,
        [[97.0, 1_190.0, THERMAL_SLOWDOWN], [97.0, 1_980.0, 0.0]],
    )?;
    log("a job runs on both GPUs, and the driver holds GPU 0 at 60 % of its clock for heat");
    let (policy, _) = wait::until(
        "the slow GPU is in the learned state",
        TIMEOUT,
        async || {
            let output = cluster
                .berth(&["policy"])
                .await
                .map_err(|error| error.to_string())?
                .stdout;
            if output.contains("thermal throttling") {
                Ok(output)
            } else {
                Err(output)
            }
        },
    )
    .await?;
    log(&format!("$ berth policy\n{policy}"));
    // An idle GPU does not throttle, so from here on only the learned state identifies it.
    set_readings(cluster, [[0.0, 345.0, 1.0]; 2])?;
    client.cancel(first).await?;
    client
        .wait_state(first, JobState::Cancelled, TIMEOUT)
        .await?;
    let leader = client.leader().await?;
    cluster.kill_master(leader);
    log(&format!(
        "the job ends, both GPUs cool down, and master {leader}, which has seen it, is killed"
    ));

    let next = client
        .submit(&spec::shell("next", "exec sleep 600").gpus(1))
        .await?;
    let (status, _) = client.wait_state(next, JobState::Running, TIMEOUT).await?;
    let tasks = status.attempt.iter().flat_map(|attempt| &attempt.tasks);
    let gpus: Vec<_> = tasks
        .flat_map(|task| &task.placement)
        .flat_map(|placement| &placement.gpus)
        .map(|share| share.gpu)
        .collect();
    let explanation = cluster
        .berth(&["why", "--placed", &next.to_string()])
        .await?
        .ok()?;
    ensure!(
        gpus == [1] && explanation.contains("GPU 0: clock at"),
        "the next job has GPUs {gpus:?}: {explanation}"
    );
    log(&format!(
        "under the next leader, a new job gets GPU 1\n$ berth why --placed {next}\n{explanation}"
    ));
    client.cancel(next).await?;
    Ok(())
}
