//! Throttles one GPU through the fake NVML, and checks that later jobs avoid it, even after a failover.

use std::path::PathBuf;

use anyhow::ensure;
use berth_fake_nvml::scenario::NvmlScenario;
use berth_proto::v1::JobState;

use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::scenario::TIMEOUT;
use crate::scenario::support::{allocated_gpus, poll, run_berth, wait_running};
use crate::spec::{self, JobSpecExt};

/// `nvmlClocksEventReasonSwThermalSlowdown`, which takes no GPU out of service.
const THERMAL_SLOWDOWN: f64 = 32.0;
/// `nvmlClocksEventReasonGpuIdle`.
const GPU_IDLE: f64 = 1.0;
const MAX_SM_MHZ: f64 = 1_980.0;

enum GpuCondition {
    Idle,
    Busy,
    Throttled,
}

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

fn set_readings(cluster: &mut TestCluster, gpus: [GpuCondition; 2]) -> anyhow::Result<()> {
    let mut scenario = NvmlScenario::healthy(2);
    for (gpu, condition) in gpus.into_iter().enumerate() {
        let (utilisation, sm_mhz, throttle_reasons) = match condition {
            GpuCondition::Idle => (0.0, 345.0, GPU_IDLE),
            GpuCondition::Busy => (97.0, MAX_SM_MHZ, 0.0),
            GpuCondition::Throttled => (97.0, 1_190.0, THERMAL_SLOWDOWN),
        };
        scenario.set_reading(gpu, "max_sm_mhz", MAX_SM_MHZ);
        scenario.set_reading(gpu, "gpu_util", utilisation);
        scenario.set_reading(gpu, "sm_mhz", sm_mhz);
        scenario.set_reading(gpu, "throttle", throttle_reasons);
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
    wait_running(&client, first).await?;
    set_readings(cluster, [GpuCondition::Throttled, GpuCondition::Busy])?;
    log("a job runs on both GPUs, and the driver holds GPU 0 at 60 % of its clock because of heat");
    let (policy, _) = poll("the policy knows the slow GPU", TIMEOUT, async || {
        let output = cluster.berth(&["policy"]).await?.stdout;
        ensure!(output.contains("thermal throttling"), "{output}");
        Ok(output)
    })
    .await?;
    log(&format!("$ berth policy\n{policy}"));

    // An idle GPU does not throttle, so from here on only the learned state identifies it.
    set_readings(cluster, [GpuCondition::Idle, GpuCondition::Idle])?;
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
    let status = wait_running(&client, next).await?;
    let gpus = allocated_gpus(&status);
    let explanation = run_berth(cluster, &["why", "--placed", &next.to_string()]).await?;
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
