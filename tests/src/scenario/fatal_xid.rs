//! A GPU reports a fatal XID under a gang. The gang must restart on other GPUs at once, and nothing may be placed on
//! that GPU until it passes its test. The node's other seven GPUs stay in use.

use anyhow::{Context, ensure};
use berth_fake_nvml::scenario::{NvmlScenario, XidEvent};
use berth_proto::v1;
use v1::JobState;

use super::{
    ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT, cancel_job, latest_epoch, wait_idle,
};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

const GPUS: u32 = 8;
/// "Fallen off the bus" in NVIDIA's catalogue. Only a reboot recovers the GPU.
const FATAL_XID: u64 = 79;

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
    let job = client.submit(&gang.max_restarts(0)).await?;
    let (status, _) = client.wait_state(job, JobState::Running, TIMEOUT).await?;
    let bad_gpu = allocated_gpus(&status)
        .first()
        .copied()
        .context("it holds GPUs")?;

    let mut scenario = NvmlScenario::healthy(GPUS);
    scenario.event.push(XidEvent {
        at: 0.0,
        gpu: bad_gpu,
        xid: FATAL_XID,
    });
    cluster.play_nvml(0, &scenario)?;
    let has_moved =
        |status: &v1::Job| latest_epoch(status) == 2 && status.state() == JobState::Running;
    let deadline = options.deadline(std::time::Duration::from_secs(3));
    let (status, elapsed) = client
        .wait(job, "runs elsewhere", deadline, has_moved)
        .await?;
    metrics.record_time("fatal XID to gang restarted", elapsed);
    check_restart(&status, bad_gpu)?;

    // Five GPUs are free, so the sixth job must wait.
    let mut singles = Vec::new();
    for number in 0..6 {
        let single = spec::shell(&format!("single-{number}"), "sleep 600").gpus(1);
        singles.push(client.submit(&single).await?);
    }
    let (last, first) = singles.split_last().context("six were submitted")?;
    let mut on_bad_gpu = 0;
    for single in first {
        let (status, _) = client
            .wait_state(*single, JobState::Running, TIMEOUT)
            .await?;
        on_bad_gpu += usize::from(allocated_gpus(&status).contains(&bad_gpu));
    }
    let waiting = client.job(*last).await?;
    ensure!(
        waiting.state() == JobState::Pending,
        "there is no eighth GPU for it"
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
        "it runs on the GPU that is back"
    );
    metrics.record_time("returned GPU tested and used", elapsed);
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
    let past = status.past.last().and_then(|past| past.end.clone());
    ensure!(
        matches!(
            past.and_then(|end| end.kind),
            Some(v1::attempt_end::Kind::GpuFault(_))
        ),
        "the attempt did not end through its GPU: {:?}",
        status.past
    );
    Ok(())
}

/// Returns the GPU indices of the job's current attempt, sorted.
pub(super) fn allocated_gpus(status: &v1::Job) -> Vec<u32> {
    let tasks = status.attempt.iter().flat_map(|attempt| &attempt.tasks);
    let placements = tasks.filter_map(|task| task.placement.as_ref());
    let mut gpus: Vec<u32> = placements
        .flat_map(|p| p.gpus.iter().map(|s| s.gpu))
        .collect();
    gpus.sort_unstable();
    gpus
}
