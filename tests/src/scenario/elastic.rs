//! A running job is scaled down and up, drained off its node, and preempted. It must checkpoint before each stop, so
//! that no step is lost or repeated.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use berth_proto::v1::{self, JobState};

use super::support::{first_task, run_berth, wait_completed, wait_for, wait_idle};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::client::{TestClient, job_summary};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::config::MasterSettings;
use crate::spec::{self, JobSpecExt};

/// The size that `examples/elastic/job.toml` asks for, which fills both nodes.
const INITIAL_WORKERS: usize = 4;
const WORKERS_PER_NODE: usize = 2;
/// Enough steps for the job to outlast all changes.
const STEPS: u64 = 400;
/// The job sums consecutive integers from 1, this many in each step.
const NUMBERS_PER_STEP: u64 = 1_000;
const STEPS_BETWEEN_CHANGES: usize = 20;
/// Time within which the job must run again after a scale or drain request.
const RESIZE_BOUND: Duration = Duration::from_secs(5);

pub(super) fn cluster_options() -> ClusterOptions {
    ClusterOptions {
        masters: 1,
        agents: 2,
        gpus: 2,
        settings: MasterSettings {
            // `patience` is the longest that the policy delays a preemption, in seconds.
            policy: Some("fifo:preempt=yes,patience=1"),
            ..MasterSettings::default()
        },
        ..ClusterOptions::default()
    }
}

pub(super) async fn run(cluster: &TestCluster, options: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let job = submit(cluster, STEPS, &[]).await?;
    // Every change below starts a new attempt.
    let mut epoch = 1;
    wait_for_size(&client, job, epoch, INITIAL_WORKERS, TIMEOUT).await?;
    wait_for_progress(cluster, job).await?;

    let id = job.to_string();
    let deadline = options.deadline(RESIZE_BOUND);
    for (workers, label) in [
        (2, "4 workers to 2, until all run again"),
        (4, "2 workers to 4"),
        (2, "4 workers to 2, once more"),
    ] {
        run_berth(cluster, &["scale", &id, &workers.to_string()]).await?;
        epoch += 1;
        let elapsed = wait_for_size(&client, job, epoch, workers, deadline).await?;
        metrics.record_time(label, elapsed);
        wait_for_progress(cluster, job).await?;
    }

    let node = &cluster.agents[first_task(cluster, job)?.agent].name;
    run_berth(cluster, &["drain", node, "--evict"]).await?;
    epoch += 1;
    let elapsed = wait_for_size(&client, job, epoch, WORKERS_PER_NODE, deadline).await?;
    metrics.record_time("time to move off a draining node", elapsed);
    wait_for_progress(cluster, job).await?;

    // The remaining node is full, so this job must preempt.
    let mut urgent = spec::shell("urgent", "sleep 1").workers(2).gpus(1);
    urgent.priority = 10;
    let urgent = client.submit(&urgent).await?;
    let (_, elapsed) = client
        .wait_state(urgent, JobState::Running, TIMEOUT)
        .await?;
    metrics.record_time("time until a more urgent job runs in its place", elapsed);
    epoch += 1;
    wait_for_size(&client, job, epoch, WORKERS_PER_NODE, TIMEOUT).await?;

    let status = wait_completed(&client, job).await?;
    ensure!(
        status.restarts == 0,
        "a resize was charged as a restart: {}",
        job_summary(&status)
    );
    let lines = logged_lines(cluster, job);
    let steps: Vec<u64> = lines.iter().filter_map(|line| parse_step(line)).collect();
    let expected: Vec<u64> = (1..=STEPS).collect();
    ensure!(steps == expected, "steps were lost or repeated: {lines:#?}");
    let last = STEPS * NUMBERS_PER_STEP;
    let sum = format!("sum {}", last * (last + 1) / 2);
    ensure!(lines.last() == Some(&sum), "expected {sum}: {lines:#?}");
    metrics.record("steps, each done once", steps.len());
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}

/// Submits the elastic example through the CLI, with `--set` overrides.
pub(super) async fn submit(
    cluster: &TestCluster,
    steps: u64,
    overrides: &[&str],
) -> anyhow::Result<u64> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/elastic/job.toml");
    let command = format!(r#"groups.0.command=["python3", "count.py", "--steps", "{steps}"]"#);
    let file = file.display().to_string();
    let mut args = vec!["submit", &file, "--parsable", "--set", &command];
    args.extend(overrides.iter().flat_map(|setting| ["--set", setting]));
    let stdout = run_berth(cluster, &args).await?;
    stdout.trim().parse().context("no job id was printed")
}

/// Waits until attempt `epoch` runs with `workers` workers, and returns the time waited.
async fn wait_for_size(
    client: &TestClient,
    job: u64,
    epoch: u32,
    workers: usize,
    deadline: Duration,
) -> anyhow::Result<Duration> {
    let label = format!("runs as attempt {epoch} with {workers} workers");
    let is_running = |status: &v1::Job| {
        let attempt = status.attempt.as_ref();
        status.state() == JobState::Running
            && attempt.is_some_and(|a| a.epoch == epoch && a.tasks.len() == workers)
    };
    let (_, elapsed) = client.wait(job, &label, deadline, is_running).await?;
    Ok(elapsed)
}

/// Waits until the job has made some more steps.
async fn wait_for_progress(cluster: &TestCluster, job: u64) -> anyhow::Result<()> {
    let target = logged_lines(cluster, job).len() + STEPS_BETWEEN_CHANGES;
    let enough = || logged_lines(cluster, job).len() >= target;
    wait_for("the job continues", TIMEOUT, enough).await?;
    Ok(())
}

/// Returns rank 0's output from all attempts, in order.
fn logged_lines(cluster: &TestCluster, job: u64) -> Vec<String> {
    let mut lines = Vec::new();
    for epoch in 1.. {
        let file = format!("tasks/{job}/{epoch}/0/stdout.log");
        let mut agents = cluster.agents.iter();
        let text = agents.find_map(|a| std::fs::read_to_string(a.data_dir.join(&file)).ok());
        let Some(text) = text else {
            break;
        };
        lines.extend(text.lines().map(str::to_owned));
    }
    lines
}

fn parse_step(line: &str) -> Option<u64> {
    let (step, _) = line.strip_prefix("step ")?.split_once(' ')?;
    step.parse().ok()
}
