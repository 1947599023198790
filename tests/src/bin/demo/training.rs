//! The demo's training job: submitted with `berth`, watched through the API, and checked by its result file.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use berth_proto::v1::{self, JobState};
use berth_tests::client::job_summary;
use berth_tests::{TestClient, TestCluster, wait};
use serde::Deserialize;

/// A run takes half a minute; the rest is margin for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(150);

/// Contents of the `result.json` that the training script writes.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(crate) struct TrainingResult {
    pub(crate) accuracy: f64,
    pub(crate) weights_sha256: String,
    pub(crate) steps: u64,
}

impl TrainingResult {
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let text = std::fs::read_to_string(path)
            .with_context(|| format!("cannot read {}", path.display()))?;
        serde_json::from_str(&text)
            .with_context(|| format!("{} is not a valid result", path.display()))
    }
}

#[derive(Debug)]
pub(crate) struct TrainingRun {
    pub(crate) job: u64,
    steps: u64,
    out_dir: PathBuf,
}

impl TrainingRun {
    /// Submits the job file as a user does.
    pub(crate) async fn submit(
        cluster: &TestCluster,
        file: &Path,
        name: &str,
        steps: u64,
    ) -> anyhow::Result<Self> {
        let out_dir = cluster.dir().join(name);
        let file = std::path::absolute(file).context("cannot resolve the job file's path")?;
        let checkpoints = cluster.dir().join("checkpoints");
        // The job file's command, with our step count and a log line for every step.
        let command = format!(
            "groups.0.command=[\"python3\", \"train.py\", \"--steps\", \"{steps}\", \"--log-every\", \"1\"]"
        );
        let settings = [
            format!("name={name:?}"),
            format!("env.DIGITS_OUT={:?}", out_dir.display().to_string()),
            format!("checkpoint.dir={:?}", checkpoints.display().to_string()),
            command,
        ];
        let file = file.display().to_string();
        let mut args = vec!["submit", &file, "--parsable"];
        for setting in &settings {
            args.extend(["--set", setting]);
        }
        let output = cluster.berth(&args).await?.ok()?;
        let job = output.trim().parse();
        Ok(Self {
            job: job.with_context(|| format!("`berth submit --parsable` printed {output:?}"))?,
            steps,
            out_dir,
        })
    }

    /// Waits until rank 0 has logged `fraction` of the steps and the job has a checkpoint. Returns the step reached.
    pub(crate) async fn wait_for_progress(
        &self,
        cluster: &TestCluster,
        client: &TestClient,
        fraction: f64,
    ) -> anyhow::Result<u64> {
        let target = (self.steps as f64 * fraction) as u64;
        let description = format!("the run reaches step {target}");
        let (step, _) = wait::until(&description, TIMEOUT, async || {
            let status = client.job(self.job).await.map_err(|e| format!("{e:#}"))?;
            let epoch = status.attempt.as_ref().map_or(0, |attempt| attempt.epoch);
            let step = self.last_step(cluster, epoch);
            if step >= target && !status.checkpoints.is_empty() {
                Ok(step)
            } else {
                Err(format!("step {step}; {}", job_summary(&status)))
            }
        })
        .await?;
        Ok(step)
    }

    /// Returns the last step that rank 0 logged in an attempt, on whichever node it ran; 0 if it has logged none.
    pub(crate) fn last_step(&self, cluster: &TestCluster, epoch: u32) -> u64 {
        let file = format!("tasks/{}/{epoch}/0/stdout.log", self.job);
        let logs = cluster
            .agents
            .iter()
            .filter_map(|agent| std::fs::read_to_string(agent.data_dir.join(&file)).ok());
        logs.filter_map(|text| last_logged_step(&text))
            .max()
            .unwrap_or(0)
    }

    /// Waits for the job to end, and fails unless it completed all steps.
    pub(crate) async fn wait_for_completion(
        &self,
        client: &TestClient,
    ) -> anyhow::Result<(v1::Job, TrainingResult)> {
        let has_ended = |job: &v1::Job| job.ended_ms.is_some();
        let (status, _) = client.wait(self.job, "is over", TIMEOUT, has_ended).await?;
        if status.state() != JobState::Completed {
            bail!("the job is {}", job_summary(&status));
        }
        let outcome = TrainingResult::read(&self.out_dir.join("result.json"))?;
        ensure!(
            outcome.steps == self.steps,
            "{} steps were completed",
            outcome.steps
        );
        Ok((status, outcome))
    }
}

fn last_logged_step(text: &str) -> Option<u64> {
    let (_, rest) = text
        .lines()
        .rev()
        .find_map(|line| line.split_once("] step "))?;
    rest.split(' ').next()?.parse().ok()
}
