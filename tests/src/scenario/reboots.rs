//! A node shuts down under a training, again and again. Each time the job goes on from a checkpoint that it saved on the way out, and
//! is not charged. A reboot that an operator requests waits for the job's end.

use std::os::unix::fs::PermissionsExt;

use anyhow::ensure;
use berth_proto::v1::{self, JobState, NodeState};

use super::{Ground, Measured, SOON, end, epoch, wait_for};
use crate::client::Client;
use crate::cluster::{Cluster, Plan};
use crate::spec::{self, Shape};

const SHUTDOWNS: u32 = 3;

/// Writes a line for each step, and saves only when it is asked to.
const TRAINING: &str = r#"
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

pub(super) async fn run(ground: &Ground) -> anyhow::Result<Measured> {
    let plan = Plan {
        masters: 1,
        agents: 1,
        dir: ground.dir.clone(),
        ..Plan::default()
    };
    let mut cluster = Cluster::lay_out(plan).await?;
    let hook = cluster.dir().join("reboot");
    std::fs::write(&hook, "#!/bin/sh\ntouch \"$0.asked\"\n")?;
    std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755))?;
    let config = &cluster.agents[0].config;
    let keys = std::fs::read_to_string(config)?;
    std::fs::write(config, format!("{keys}[hooks]\nreboot = {hook:?}\n"))?;
    cluster.start_all().await?;
    let outcome = rebooted(&mut cluster).await;
    cluster.explain(outcome)
}

async fn rebooted(cluster: &mut Cluster) -> anyhow::Result<Measured> {
    let client = cluster.client()?;
    let mut job = spec::shell("training", "").gpus(1).max_restarts(0);
    let steps = cluster.dir().join("steps").display().to_string();
    job.groups[0].command = ["python3", "-c", TRAINING, &steps].map(String::from).into();
    let sdk = concat!(env!("CARGO_MANIFEST_DIR"), "/../sdk/python");
    job.env.insert("PYTHONPATH".to_owned(), sdk.to_owned());
    let job = client.submit(&job).await?;
    for attempt in 1..=SHUTDOWNS {
        trains(cluster, &client, job, attempt).await?;
        let mut shutdown = tokio::process::Command::new(&cluster.programs().agent);
        shutdown.args(["shutdown", "--timeout", "1m", "--config"]);
        let status = shutdown.arg(&cluster.agents[0].config).status().await?;
        ensure!(status.success(), "the shutdown command ended with {status}");
        ensure!(cluster.tasks().is_empty(), "a task is left");
        boot(cluster).await?;
    }
    trains(cluster, &client, job, SHUTDOWNS + 1).await?;
    cluster.berth(&["node", "reboot", "n1"]).await?.ok()?;
    client
        .wait_node("n1", NodeState::Draining, true, SOON)
        .await?;
    trains(cluster, &client, job, SHUTDOWNS + 1).await?;
    let asked = cluster.dir().join("reboot.asked");
    ensure!(!asked.exists(), "the node reboots under a task");
    end(cluster, &client, job).await?;
    wait_for("the hook has run", SOON, || asked.exists()).await?;
    boot(cluster).await?;
    client.wait_node("n1", NodeState::Ready, true, SOON).await?;

    let steps = std::fs::read_to_string(steps)?;
    for (expected, step) in steps.lines().enumerate() {
        ensure!(
            step == expected.to_string(),
            "step {step} came in place of {expected}"
        );
    }
    let mut measured = Measured::default();
    measured.say("steps, each done once", steps.lines().count());
    Ok(measured)
}

/// Waits until this attempt makes steps.
async fn trains(cluster: &Cluster, client: &Client, job: u64, attempt: u32) -> anyhow::Result<()> {
    let runs = |view: &v1::Job| epoch(view) == attempt && view.state() == JobState::Running;
    client.wait(job, "runs again", SOON, runs).await?;
    let written = || std::fs::metadata(cluster.dir().join("steps")).map_or(0, |file| file.len());
    let before = written();
    wait_for("it makes steps", SOON, || written() > before + 20).await?;
    Ok(())
}

/// The machine goes down with all its processes, and comes up as the packaged units start it.
async fn boot(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.kill_node(0);
    let mut cancel = tokio::process::Command::new(&cluster.programs().agent);
    cancel.args(["shutdown", "--cancel", "--config"]);
    cancel.arg(&cluster.agents[0].config).status().await?;
    cluster.start_agent(0)
}
