//! One GPU throttles under a job, as the stand-in for NVML reports it. Later jobs avoid it, also under the next leader.

use std::path::PathBuf;

use anyhow::ensure;
use berth_fake_nvml::scenario::Scenario;
use berth_proto::v1::JobState;

use crate::cluster::{Cluster, Plan};
use crate::config::Settings;
use crate::scenario::SOON;
use crate::spec::{self, Shape};
use crate::wait;

/// `nvmlClocksEventReasonSwThermalSlowdown`, which takes no GPU out of service.
const THERMAL: f64 = 32.0;

/// Three masters under `learned`, and one node with two GPUs.
pub fn plan(dir: Option<PathBuf>) -> Plan {
    let settings = Settings {
        policy: Some("learned"),
        ..Settings::default()
    };
    Plan {
        agents: 1,
        driver_gpus: Some(2),
        settings,
        dir,
        ..Plan::default()
    }
}

/// Each GPU with its utilisation, clock and throttle reasons.
fn show(cluster: &mut Cluster, gpus: [[f64; 3]; 2]) -> anyhow::Result<()> {
    let mut scenario = Scenario::healthy(2);
    for (gpu, values) in gpus.into_iter().enumerate() {
        scenario.set(gpu, "max_sm_mhz", 1_980.0);
        for (name, value) in ["gpu_util", "sm_mhz", "throttle"].into_iter().zip(values) {
            scenario.set(gpu, name, value);
        }
    }
    cluster.play(0, &scenario)
}

/// Plays it on a cluster of [`plan`], and tells each step.
///
/// # Errors
/// If a job gets the throttled GPU, or nothing says why not.
pub async fn play(cluster: &mut Cluster, say: &dyn Fn(&str)) -> anyhow::Result<()> {
    let client = cluster.client()?;
    let both = client
        .submit(&spec::shell("both", "exec sleep 600").gpus(2))
        .await?;
    client.wait_state(both, JobState::Running, SOON).await?;
    show(cluster, [[97.0, 1_190.0, THERMAL], [97.0, 1_980.0, 0.0]])?;
    say("a job runs on both GPUs, and the driver holds GPU 0 at 60 % of its clock for heat");
    let (policy, _) = wait::until("the slow GPU is in the learned state", SOON, async || {
        let shown = cluster
            .berth(&["policy"])
            .await
            .map_err(|error| error.to_string())?
            .out;
        if shown.contains("thermal throttling") {
            Ok(shown)
        } else {
            Err(shown)
        }
    })
    .await?;
    say(&format!("$ berth policy\n{policy}"));
    // An idle GPU does not throttle, so only the learned state can tell from here on.
    show(cluster, [[0.0, 345.0, 1.0]; 2])?;
    client.cancel(both).await?;
    client.wait_state(both, JobState::Cancelled, SOON).await?;
    let leader = client.leader().await?;
    cluster.kill_master(leader);
    say(&format!(
        "the job ends, both GPUs cool down, and master {leader}, which has seen it, is killed"
    ));

    let next = client
        .submit(&spec::shell("next", "exec sleep 600").gpus(1))
        .await?;
    let (view, _) = client.wait_state(next, JobState::Running, SOON).await?;
    let tasks = view.attempt.iter().flat_map(|attempt| &attempt.tasks);
    let gpus = Vec::from_iter(
        tasks
            .flat_map(|task| &task.placement)
            .flat_map(|placed| &placed.gpus)
            .map(|share| share.gpu),
    );
    let why = cluster
        .berth(&["why", "--placed", &next.to_string()])
        .await?
        .ok()?;
    ensure!(
        gpus == [1] && why.contains("GPU 0: clock at"),
        "the next job has GPUs {gpus:?}: {why}"
    );
    say(&format!(
        "under the next leader, a new job gets GPU 1\n$ berth why --placed {next}\n{why}"
    ));
    client.cancel(next).await?;
    Ok(())
}
