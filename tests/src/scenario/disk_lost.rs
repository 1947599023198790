//! A gang checkpoints to a node's local disk, and that node is lost with its disk. The gang must resume elsewhere from
//! a copy.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context, ensure};
use berth_proto::v1;

use super::support::{cancel_job, run_berth, wait_attempt, wait_for, wait_idle};
use super::{HEAL_BOUND, ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::job_summary;
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

/// Steps between two checkpoints.
const CHECKPOINT_INTERVAL: u64 = 20;
/// Large enough that a copy takes many messages.
const CHECKPOINT_BYTES: usize = 8 << 20;
const FIRST_ATTEMPT: u32 = 1;
const SECOND_ATTEMPT: u32 = 2;

/// Every rank logs its starting step and each step it does. Rank 0 writes the checkpoints.
const TRAINING_SCRIPT: &str = r#"
import os, sys, time, berth
out, every, size = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
task = berth.init()
def say(word, step):
    with open(out, "a") as lines:
        lines.write(f"{word} {task.rank} {task.attempt} {step}\n")
def save(directory):
    (directory / "step").write_text(str(step + 1))
    (directory / "weights").write_bytes(os.urandom(size))
start = int((task.resume_from / "step").read_text()) if task.resume_from else 0
say("start", start)
for step in range(start, 1_000_000):
    time.sleep(0.1)
    say("step", step)
    task.progress(step + 1)
    if task.rank == 0 and (step + 1) % every == 0:
        task.save_checkpoint(step + 1, save)
"#;

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 4,
        gpus: 1,
        production_timeouts: true,
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &mut TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let log = cluster.dir().join("steps");
    let job = client.submit(&training_job(&log)).await?;
    let is_copied =
        |status: &v1::Job| copied_step(status).is_some_and(|step| step >= 2 * CHECKPOINT_INTERVAL);
    let (status, _) = client.wait(job, "has a copy", TIMEOUT, is_copied).await?;
    let safe_step = copied_step(&status).context("no checkpoint has a copy")?;
    let output = run_berth(cluster, &["job", &job.to_string()]).await?;
    ensure!(output.contains("COPIED TO"), "no copy is listed: {output}");

    let tasks = cluster.tasks_of(job);
    let writer = tasks.iter().find(|task| task.rank == 0);
    let victim = writer.context("rank 0 is not running")?.agent;
    cluster.kill_node(victim);
    std::fs::remove_dir_all(&cluster.agents[victim].data_dir)?;
    let died = Instant::now();
    let done = logged_steps(&log, "step", 0, FIRST_ATTEMPT)?.len() as u64;

    // With a checkpoint a restart is cheap, so the job does not wait for the node.
    let deadline = options.deadline(HEAL_BOUND);
    let (status, _) = wait_attempt(&client, job, SECOND_ATTEMPT, deadline).await?;
    metrics.record_time(
        "time to run elsewhere after the machine died",
        died.elapsed(),
    );
    let has_steps = |rank| {
        logged_steps(&log, "step", rank, SECOND_ATTEMPT).is_ok_and(|steps| !steps.is_empty())
    };
    let both_progress = |_: &v1::Job| has_steps(0) && has_steps(1);
    client
        .wait(job, "completes steps", TIMEOUT, both_progress)
        .await?;

    let resumed = resume_step(&log)?;
    ensure!(
        resumed >= safe_step,
        "step {safe_step} had a copy, but the job resumed from {resumed}: {}",
        job_summary(&status)
    );
    let repeated = done.saturating_sub(resumed);
    // At most one interval may be lost, plus the step that was in progress.
    ensure!(
        repeated <= CHECKPOINT_INTERVAL + 1,
        "{repeated} of {done} steps were lost, with a copy every {CHECKPOINT_INTERVAL}"
    );
    metrics.record("steps done when the node died", done);
    metrics.record("steps done again", repeated);

    // Later checkpoints must be copied too.
    let has_new_copy = |status: &v1::Job| copied_step(status).is_some_and(|step| step > resumed);
    client
        .wait(job, "has a new copy", TIMEOUT, has_new_copy)
        .await?;
    cancel_job(cluster, &client, job).await?;
    wait_idle(&client, TIMEOUT).await?;
    let cleanup_time = wait_for("no copy is left", TIMEOUT, || copy_count(cluster) == 0).await?;
    metrics.record_time(
        "time to delete the copies after the job's end",
        cleanup_time,
    );
    Ok(metrics)
}

/// Returns the step from which both ranks of the second attempt started.
fn resume_step(log: &Path) -> anyhow::Result<u64> {
    let mut starts = logged_steps(log, "start", 0, SECOND_ATTEMPT)?;
    starts.extend(logged_steps(log, "start", 1, SECOND_ATTEMPT)?);
    ensure!(
        starts.len() == 2 && starts[0] == starts[1],
        "ranks start from different steps: {starts:?}"
    );
    Ok(starts[0])
}

fn copy_count(cluster: &TestCluster) -> usize {
    cluster
        .agents
        .iter()
        .filter_map(|agent| std::fs::read_dir(agent.data_dir.join("copies")).ok())
        .map(Iterator::count)
        .sum()
}

/// Returns the latest step whose checkpoint has a copy on another node.
fn copied_step(status: &v1::Job) -> Option<u64> {
    let locations = status.places.iter();
    let copied = locations.filter(|location| !location.copied_to.is_empty());
    copied.map(|location| location.step).max()
}

/// Two ranks on separate nodes, with checkpoints on local disk.
fn training_job(log: &Path) -> v1::JobSpec {
    let args = [
        log.display().to_string(),
        CHECKPOINT_INTERVAL.to_string(),
        CHECKPOINT_BYTES.to_string(),
    ];
    let mut job = spec::python("training", TRAINING_SCRIPT, &args)
        .workers(2)
        .gpus(1)
        .max_restarts(0);
    job.checkpoint.get_or_insert_default().copies = Some(1);
    job
}

/// Returns the steps in one rank's `start` or `step` lines for an attempt.
fn logged_steps(log: &Path, kind: &str, rank: u32, attempt: u32) -> anyhow::Result<Vec<u64>> {
    let prefix = format!("{kind} {rank} {attempt} ");
    let text = std::fs::read_to_string(log).context("the job wrote nothing")?;
    let steps = text.lines().filter_map(|line| line.strip_prefix(&prefix));
    steps.map(|step| Ok(step.parse()?)).collect()
}
