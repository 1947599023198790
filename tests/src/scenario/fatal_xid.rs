//! A GPU reports a fatal XID under a gang. The gang must restart on other GPUs at once, and nothing may be placed on
//! that GPU until it passes its test. The node's other seven GPUs stay in use.

use std::time::Duration;

use anyhow::{Context, ensure};
use berth_fake_nvml::scenario::{NvmlScenario, XidEvent};
use berth_proto::v1::{self, JobState};

use super::support::{
    allocated_gpus, cancel_job, first_gpu, wait_attempt, wait_idle, wait_running,
};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

const GPUS: u32 = 8;
/// "Fallen off the bus" in NVIDIA's catalogue. Only a reboot recovers the GPU.
const FATAL_XID: u64 = 79;
const RESTART_BOUND: Duration = Duration::from_secs(3);
const SECOND_ATTEMPT: u32 = 2;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 1,
        nvml_gpus: Some(GPUS),
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let gang = spec::shell("gang", "sleep 600").workers(2).gpus(1);
    // With no restarts allowed, the gang runs again only if the GPU is blamed.
    let job = client.submit(&gang.max_restarts(0)).await?;
    let status = wait_running(&client, job).await?;
    let bad_gpu = first_gpu(&status)?;

    let mut scenario = NvmlScenario::healthy(GPUS);
    scenario.event.push(XidEvent {
        at: 0.0,
        gpu: bad_gpu,
        xid: FATAL_XID,
        gpu_instance_id: None,
    });
    cluster.play_nvml(0, &scenario)?;
    let deadline = options.deadline(RESTART_BOUND);
    let (status, elapsed) = wait_attempt(&client, job, SECOND_ATTEMPT, deadline).await?;
    metrics.record_time("fatal XID to gang restarted", elapsed);
    check_restart(&status, bad_gpu)?;

    // Of eight GPUs, the gang has two and one is quarantined, so the sixth job must wait.
    let mut singles = Vec::new();
    for number in 0..6 {
        let single = spec::shell(&format!("single-{number}"), "sleep 600").gpus(1);
        singles.push(client.submit(&single).await?);
    }
    let (last, others) = singles.split_last().context("no job was submitted")?;
    let mut on_bad_gpu = 0;
    for single in others {
        let status = wait_running(&client, *single).await?;
        if allocated_gpus(&status).contains(&bad_gpu) {
            on_bad_gpu += 1;
        }
    }
    let waiting = client.job(*last).await?;
    ensure!(
        waiting.state() == JobState::Pending,
        "the sixth job is not pending, although no GPU is free"
    );
    ensure!(on_bad_gpu == 0, "{on_bad_gpu} tasks on the quarantined GPU");
    metrics.record("tasks placed on the quarantined GPU", on_bad_gpu);
    metrics.record("GPUs of the node that stay in use", GPUS - 1);

    // Once repaired and returned by an operator, the GPU passes its test and runs the last job.
    cluster.play_nvml(0, &NvmlScenario::healthy(GPUS))?;
    client.return_node("n1", Some(bad_gpu.to_string())).await?;
    let (status, elapsed) = client.wait_state(*last, JobState::Running, TIMEOUT).await?;
    ensure!(
        allocated_gpus(&status) == [bad_gpu],
        "the sixth job does not run on the returned GPU"
    );
    metrics.record_time("time until the returned GPU is tested and used", elapsed);
    for job in singles.into_iter().chain([job]) {
        cancel_job(cluster, &client, job).await?;
    }
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}

/// Checks that the gang left `bad_gpu`, and that the GPU rather than the job was blamed.
fn check_restart(status: &v1::Job, bad_gpu: u32) -> anyhow::Result<()> {
    ensure!(
        !allocated_gpus(status).contains(&bad_gpu),
        "the gang restarted on GPU {bad_gpu}, which is out of service"
    );
    ensure!(status.restarts == 0, "the fault was charged to the job");
    let end = status.past.last().and_then(|past| past.end.as_ref());
    let kind = end.and_then(|end| end.kind.as_ref());
    ensure!(
        matches!(kind, Some(v1::attempt_end::Kind::GpuFault(_))),
        "the attempt did not end with a GPU fault: {:?}",
        status.past
    );
    Ok(())
}
