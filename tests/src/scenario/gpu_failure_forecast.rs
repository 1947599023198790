//! A GPU shows signs of failure, with quarantine on forecasts enabled. Its job must keep running until its next
//! checkpoint, move to another GPU, and be unaffected when the first one fails.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, ensure};
use berth_fake_nvml::scenario::{NvmlScenario, ValueCurve, XidEvent};
use berth_proto::v1::{self, JobState};

use super::support::{first_gpu, wait_idle, wait_running};
use super::{ScenarioMetrics, ScenarioOptions, ScenarioResult, TIMEOUT};
use crate::cluster::{ClusterOptions, TestCluster};
use crate::spec::{self, JobSpecExt};

const GPUS: u32 = 4;
const STEPS: u32 = 200;
const CHECKPOINT_INTERVAL: u32 = 20;
/// XID 79: the GPU has fallen off the bus.
const FATAL_XID: u64 = 79;

/// Logs one line per step, and checkpoints periodically.
const TRAINING_SCRIPT: &str = r#"
import os, sys, time, berth
out, steps, every = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
task = berth.init()
start = int(open(os.path.join(task.resume_from, "step")).read()) if task.resume_from else 0
for step in range(start, steps):
    time.sleep(0.25)
    with open(out, "a") as lines:
        lines.write(f"{step}\n")
    task.progress(step + 1)
    if (step + 1) % every == 0:
        task.save_checkpoint(step + 1, lambda d: (d / "step").write_text(str(step + 1)))
"#;

pub(super) fn cluster_options() -> ClusterOptions {
    let mut cluster_options = ClusterOptions {
        masters: 1,
        agents: 1,
        nvml_gpus: Some(GPUS),
        ..ClusterOptions::default()
    };
    cluster_options.settings.extra_toml = "[health]\nquarantine_on = [\"forecast\"]\n".into();
    cluster_options
}

pub(super) async fn run(cluster: &mut TestCluster, _: &ScenarioOptions) -> ScenarioResult {
    let mut metrics = ScenarioMetrics::default();
    let client = cluster.client()?;
    let steps = cluster.dir().join("steps");
    let job = client.submit(&training_job(cluster.dir(), &steps)).await?;
    let status = wait_running(&client, job).await?;
    let bad_gpu = first_gpu(&status)?;

    // Remapped rows and corrected ECC errors start to climb.
    cluster.play_nvml(0, &degrading_gpu(bad_gpu))?;
    let has_moved = |status: &v1::Job| status.attempt.as_ref().is_some_and(|a| a.epoch == 2);
    let (status, elapsed) = client.wait(job, "has moved", TIMEOUT, has_moved).await?;
    metrics.record_time("first symptom to the move at a checkpoint", elapsed);
    let nodes = client.nodes().await?;
    let forecast = nodes
        .iter()
        .flat_map(|node| &node.health)
        .flat_map(|health| &health.evidence)
        .find(|evidence| evidence.text.starts_with("will probably fail soon"))
        .context("the failure was not forecast")?;
    metrics.record("evidence", &forecast.text);
    ensure!(status.restarts == 0, "the move was charged to the job");

    // The GPU now fails for good. The job has left it, so there must be no third attempt.
    let mut dying = degrading_gpu(bad_gpu);
    dying.event.push(XidEvent {
        at: 0.0,
        gpu: bad_gpu,
        xid: FATAL_XID,
        gpu_instance_id: None,
    });
    cluster.play_nvml(0, &dying)?;
    let has_ended = |status: &v1::Job| status.ended_ms.is_some();
    let (status, _) = client.wait(job, "is over", 3 * TIMEOUT, has_ended).await?;
    let state = status.state();
    ensure!(state == JobState::Completed, "the job is {state:?}");
    let attempts = &status.past;
    ensure!(attempts.len() == 2, "expected 2 attempts: {attempts:?}");
    let repeated = repeated_steps(&steps)?;
    // One step may be in progress while the checkpoint is being committed.
    ensure!(repeated <= 1, "{repeated} steps were done again");
    metrics.record("steps done again", repeated);
    wait_idle(&client, TIMEOUT).await?;
    Ok(metrics)
}

fn training_job(dir: &Path, steps: &Path) -> v1::JobSpec {
    let args = [
        steps.display().to_string(),
        STEPS.to_string(),
        CHECKPOINT_INTERVAL.to_string(),
    ];
    let mut job = spec::python("training", TRAINING_SCRIPT, &args)
        .gpus(1)
        .max_restarts(0);
    let checkpoint = job.checkpoint.get_or_insert_default();
    checkpoint.dir = dir.join("checkpoints").display().to_string();
    job
}

fn degrading_gpu(bad_gpu: u32) -> NvmlScenario {
    let mut scenario = NvmlScenario::healthy(GPUS);
    scenario.gpu = vec![scenario.gpu[0].clone(); GPUS as usize];
    let rising = |start, per_second| ValueCurve::Ramp { start, per_second };
    let values = &mut scenario.gpu[bad_gpu as usize].values;
    values.insert("rows_corrected".to_owned(), rising(1.0, 2.0));
    values.insert("ecc_corrected_volatile".to_owned(), rising(2.0, 150.0));
    scenario
}

/// Counts repeated steps, and fails if any step is missing.
fn repeated_steps(steps: &Path) -> anyhow::Result<u32> {
    let text = std::fs::read_to_string(steps).context("the job wrote no steps")?;
    let mut counts: BTreeMap<u32, u32> = BTreeMap::new();
    for line in text.lines() {
        *counts.entry(line.parse()?).or_default() += 1;
    }
    let missing = (0..STEPS).find(|step| !counts.contains_key(step));
    ensure!(missing.is_none(), "step {missing:?} was never done");
    Ok(counts.values().map(|count| count - 1).sum())
}
