//! A node shuts down repeatedly under a training job. Each time, the job must checkpoint during the shutdown and resume
//! without using up a restart. A reboot requested by an operator must wait for the job to end.

use std::os::unix::fs::PermissionsExt;

use anyhow::ensure;
use berth_proto::v1::NodeState;
use tokio::process::Command;

use super::support::{cancel_job, run_berth, wait_attempt, wait_for, wait_node_ready};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::TestClient;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

const SHUTDOWNS: u32 = 3;
/// Growth of the step log that shows progress: a few lines.
const PROGRESS_BYTES: u64 = 20;

/// Logs one line per step, and checkpoints only on request.
const TRAINING_SCRIPT: &str = r#"
import itertools, os, sys, time, berth
task = berth.init()
start = int(open(os.path.join(task.resume_from, "step")).read()) if task.resume_from else 0
for step in itertools.count(start):
    time.sleep(0.05)
    with open(sys.argv[1], "a") as lines:
        lines.write(f"{step}\n")
    task.progress(step + 1)
    if task.stop_requested or task.checkpoint_requested:
        task.save_checkpoint(step + 1, lambda d: (d / "step").write_text(str(step + 1)))
"#;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 1,
        ..ClusterOptions::default()
    }
}

/// Installs a hook that only creates the file `reboot.asked`.
fn install_reboot_hook(cluster: &TestCluster) -> anyhow::Result<()> {
    let hook = cluster.dir().join("reboot");
    std::fs::write(&hook, "#!/bin/sh\ntouch \"$0.asked\"\n")?;
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755))?;
    let config = &cluster.agents[0].config;
    let keys = std::fs::read_to_string(config)?;
    std::fs::write(config, format!("{keys}[hooks]\nreboot = {hook:?}\n"))?;
    Ok(())
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    install_reboot_hook(cluster)?;
    cluster.start_all().await?;
    let client = cluster.client()?;
    let log = cluster.dir().join("steps");
    let training = spec::python("training", TRAINING_SCRIPT, &[log.display().to_string()]);
    let job = client.submit(&training.gpus(1).max_restarts(0)).await?;
    for attempt in 1..=SHUTDOWNS {
        wait_for_progress(cluster, &client, job, attempt).await?;
        let mut shutdown = Command::new(&cluster.binaries().agent);
        shutdown.args(["shutdown", "--timeout", "1m", "--config"]);
        let status = shutdown.arg(&cluster.agents[0].config).status().await?;
        ensure!(status.success(), "the shutdown command ended with {status}");
        ensure!(cluster.tasks().is_empty(), "a task survived the shutdown");
        reboot(cluster).await?;
    }
    wait_for_progress(cluster, &client, job, SHUTDOWNS + 1).await?;

    // An operator's reboot drains the node, and leaves the current attempt running.
    run_berth(cluster, &["node", "reboot", "n1"]).await?;
    let connected = true;
    client
        .wait_node("n1", NodeState::Draining, connected, TIMEOUT)
        .await?;
    wait_for_progress(cluster, &client, job, SHUTDOWNS + 1).await?;
    let hook_marker = cluster.dir().join("reboot.asked");
    ensure!(!hook_marker.exists(), "the node reboots under a task");
    cancel_job(cluster, &client, job).await?;
    wait_for("the hook has run", TIMEOUT, || hook_marker.exists()).await?;
    reboot(cluster).await?;
    wait_node_ready(&client, "n1", TIMEOUT).await?;

    let steps = std::fs::read_to_string(log)?;
    for (expected, step) in steps.lines().enumerate() {
        ensure!(
            step == expected.to_string(),
            "step {step} came in place of {expected}"
        );
    }
    let mut metrics = ScenarioMetrics::default();
    metrics.record("steps, each done once", steps.lines().count());
    Ok(metrics)
}

async fn wait_for_progress(
    cluster: &TestCluster,
    client: &TestClient,
    job: u64,
    attempt: u32,
) -> anyhow::Result<()> {
    wait_attempt(client, job, attempt, TIMEOUT).await?;
    let log_size = || std::fs::metadata(cluster.dir().join("steps")).map_or(0, |file| file.len());
    let before = log_size();
    let has_progressed = || log_size() > before + PROGRESS_BYTES;
    wait_for("the job completes steps", TIMEOUT, has_progressed).await?;
    Ok(())
}

/// Kills all of the node's processes, then starts the agent as the packaged systemd units do.
async fn reboot(cluster: &mut TestCluster) -> anyhow::Result<()> {
    cluster.kill_node(0);
    let mut cancel = Command::new(&cluster.binaries().agent);
    cancel.args(["shutdown", "--cancel", "--config"]);
    cancel.arg(&cluster.agents[0].config).status().await?;
    cluster.start_agent(0)
}
