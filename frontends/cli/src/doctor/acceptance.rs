//! The acceptance test: checks on a real node what Berth assumes of GPUs, their driver and CUDA.
//!
//! This module runs the jobs and gathers [`Observations`], which have no names. [`verdicts`] judges them, also when a
//! report is replayed.

mod mistakes;
mod verdicts;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use berth_api::diagnosis::{Diagnosis, DiagnosisStatus, GpuProbeCounts};
use berth_types::{GpuDigest, JobId, JobView, NodeView};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::cluster::isolates_gpus;
use super::fabric::free_gpus;
use super::jobs::{TestJobRunner, has_real_gpus};
use crate::console::note;
use crate::failure::CliError;
use mistakes::{GpuState, Mistake};

const JOB_CHECK: &str = "acceptance test";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The driver averages utilisation and power, and a phase begins with allocations.
const SETTLING_MS: u64 = 4_000;
/// Long enough for two readings after the job's end.
const RELEASE_WAIT: Duration = Duration::from_secs(12);
/// The report's key for the observations. The others are those of `berth doctor --report`.
const REPORT_KEY: &str = "acceptance";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Phase {
    /// Before the job.
    Before,
    Start,
    /// Rank 0 multiplies matrices, while rank 1 only holds a CUDA context.
    FirstWorks,
    /// The reverse. Where the ranks share a GPU, neither works.
    SecondWorks,
    Timing,
    /// Rank 0 waits in an all-reduce for rank 1.
    FirstWaits,
    /// After the job.
    After,
}

/// One GPU's reading, as the masters have it.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Reading {
    util_pct: Option<u64>,
    mem_used_bytes: Option<u64>,
    power_mw: Option<u64>,
}

/// The medians of a rank's steps.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct StepTimes {
    /// What its kernels really take.
    kernel_ms: f64,
    /// What the Python hooks have measured, if anything.
    compute_ms: Option<f64>,
    waiting_ms: Option<f64>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct RankObservations {
    /// Whether CUDA gave it the GPU that it was allocated; `None` if PyTorch does not tell.
    has_own_gpu: Option<bool>,
    /// The last reading of that GPU in each phase.
    readings: BTreeMap<Phase, Reading>,
    times: Option<StepTimes>,
    /// The same under FSDP2, if PyTorch has it.
    sharded_times: Option<StepTimes>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Observations {
    torch: Option<String>,
    cuda: Option<String>,
    in_container: bool,
    /// Whether the node hides other jobs' GPUs.
    is_isolated: bool,
    /// The kernel keeps pages in the GPUs' memory, as on GH200.
    shares_host_memory: bool,
    /// What a job with one GPU finds.
    devices: Option<GpuProbeCounts>,
    /// What a job without GPUs finds.
    devices_without_gpus: Option<GpuProbeCounts>,
    /// Both ranks use the node's only free GPU.
    #[serde(default)]
    shares_gpu: bool,
    /// How the job after each mistake found the GPU.
    #[serde(default)]
    after_mistakes: Vec<(Mistake, GpuState)>,
    /// The phase in which the job failed, if it did.
    failed_in: Option<Phase>,
    ranks: Vec<RankObservations>,
}

/// A line that `load.py` prints.
#[derive(Default, Deserialize)]
#[serde(default)]
struct JobLine {
    phase: Option<Phase>,
    from_ms: u64,
    to_ms: u64,
    torch: Option<String>,
    cuda: Option<String>,
    uuids: Vec<Option<String>>,
    timing: Vec<StepTimes>,
    sharded_timing: Vec<StepTimes>,
}

impl From<&GpuDigest> for Reading {
    fn from(digest: &GpuDigest) -> Self {
        Self {
            util_pct: digest.util_pct,
            mem_used_bytes: digest.mem_used_bytes,
            power_mw: digest.power_mw,
        }
    }
}

impl Observations {
    /// `gpus` has each rank's GPU, and `digests` all readings since before the job, oldest first.
    fn record(&mut self, node: &NodeView, gpus: &[u16], lines: &[JobLine], digests: &[GpuDigest]) {
        self.torch = lines.iter().find_map(|line| line.torch.clone());
        self.cuda = lines.iter().find_map(|line| line.cuda.clone());
        let gpus = gpus.repeat(if self.shares_gpu { 2 } else { 1 });
        for (rank, gpu) in gpus.iter().enumerate() {
            let own = || digests.iter().filter(|digest| digest.gpu == *gpu);
            let during = lines.iter().filter_map(|line| {
                let settled = line.from_ms + SETTLING_MS..line.to_ms;
                let digest = own().rfind(|digest| settled.contains(&digest.at_ms));
                line.phase.zip(digest)
            });
            let around = [
                (Phase::Before, own().next()),
                (Phase::After, own().next_back()),
            ];
            let around = around
                .into_iter()
                .filter_map(|(at, digest)| Some((at, digest?)));
            let used = lines.iter().find_map(|line| line.uuids.get(rank)?.as_ref());
            let allocated = node.spec.gpus.get(usize::from(*gpu));
            self.ranks.push(RankObservations {
                // PyTorch omits the prefix `GPU-`.
                has_own_gpu: used
                    .zip(allocated)
                    .map(|(used, gpu)| gpu.uuid.ends_with(used)),
                readings: during
                    .chain(around)
                    .map(|(at, digest)| (at, digest.into()))
                    .collect(),
                times: lines.iter().find_map(|line| line.timing.get(rank).copied()),
                sharded_times: lines
                    .iter()
                    .find_map(|line| line.sharded_timing.get(rank).copied()),
            });
        }
    }
}

/// Each rank's GPU.
fn allocated_gpus(job: &JobView) -> Option<Vec<u16>> {
    let tasks = job.attempt.as_ref()?.tasks.iter();
    tasks
        .map(|task| Some(task.placement.gpus.first()?.gpu))
        .collect()
}

impl TestJobRunner<'_> {
    /// Tests the node, and writes the report to `file`.
    pub(super) async fn run_acceptance_test(
        &self,
        node: &NodeView,
        file: &Path,
    ) -> Result<Vec<Diagnosis>, CliError> {
        let name = &node.spec.name;
        if !has_real_gpus(node) || free_gpus(node) == 0 {
            let problem = format!("node {name} has no free GPU that a driver reports");
            return Err(CliError::usage(problem, "name another, or try again later"));
        }
        // Fail now rather than after the test.
        std::fs::write(file, "").map_err(|error| CliError::file(file, error))?;
        note(&format!("Testing {name}, which takes about two minutes"));

        let mut observations = Observations {
            in_container: self.args.image.is_some(),
            is_isolated: isolates_gpus(node),
            ..Observations::default()
        };
        // A job's own failure may have names in it, so it is shown and not written.
        let mut failures = Vec::new();
        let hardware = self.hardware_report(node).await;
        let mut report = hardware.map_err(|e| failures.push(e)).unwrap_or(json!({}));
        observations.shares_host_memory = report["gpus"][0]["identity"]["shares_memory"] == true;
        let is_exclusive = report["gpus"][0]["reading"]["is_exclusive"] == true;
        observations.shares_gpu = free_gpus(node) == 1 && !is_exclusive;
        let devices = self.visible_gpus(node, 1).await;
        observations.devices = devices.map_err(|e| failures.push(e)).ok();
        let devices = self.visible_gpus(node, 0).await;
        observations.devices_without_gpus = devices.map_err(|e| failures.push(e)).ok();
        let mut result = self.observe_job(node, &mut observations).await;
        if result.is_ok() {
            let states = &mut observations.after_mistakes;
            result = self.observe_mistakes(node, states).await;
        }
        failures.extend(result.err());

        let mut findings = verdicts::judge(&observations);
        report[REPORT_KEY] = json!(observations);
        report["findings"] = json!(findings);
        let text = format!("{report:#}\n");
        std::fs::write(file, text).map_err(|error| CliError::file(file, error))?;
        note(&format!("Wrote the report to {}", file.display()));
        findings.extend(failures);
        Ok(findings)
    }

    async fn hardware_report(&self, node: &NodeView) -> Result<Value, Diagnosis> {
        let command = ["berth-agent", "doctor", "--report"];
        let keys =
            json!({ "command": command, "nodes": [node.spec.name], "gpus": free_gpus(node) });
        let fix = "`berth doctor NODE` looks at the node";
        let job = self.run_job(JOB_CHECK, keys, fix).await?;
        let report = serde_json::from_slice(&self.output(job.id).await).ok();
        report.filter(Value::is_object).ok_or_else(|| {
            let finding = format!("the output of job {} cannot be read", job.id);
            Diagnosis::new(JOB_CHECK, DiagnosisStatus::Failed, finding, fix)
        })
    }

    async fn observe_job(&self, node: &NodeView, seen: &mut Observations) -> Result<(), Diagnosis> {
        let keys = self.with_image(json!({
            "command": ["python3", "-c", include_str!("acceptance/load.py")],
            "nodes": [node.spec.name],
            "workers": free_gpus(node).min(2),
            "gpus": 1,
            "time_limit": "3m",
            "env": { "BERTH_PROGRESS": "auto", "SHARES_GPU": if seen.shares_gpu { "1" } else { "" } },
        }));
        self.fetch_image(&[node]).await;
        let mut digests = self.readings(node).await;
        let id = self.submit(JOB_CHECK, &self.spec(JOB_CHECK, keys)?).await?;
        let ended = async {
            let fix = "`berth logs` has its output; attach both to a bug report";
            let result = self.completion(JOB_CHECK, id, fix).await;
            if result.is_ok() {
                tokio::time::sleep(RELEASE_WAIT).await;
            }
            result
        };
        let mut gpus = Vec::new();
        let result = tokio::select! {
            result = ended => result,
            never = self.watch(node, id, &mut gpus, &mut digests) => match never {},
        };
        let output = self.output(id).await;
        let lines = output.split(|byte| *byte == b'\n');
        let lines: Vec<JobLine> = lines
            .filter_map(|line| serde_json::from_slice(line).ok())
            .collect();
        match &result {
            Err(finding) if finding.verdict == DiagnosisStatus::Untested => {
                return Err(finding.clone());
            }
            Err(_) => {
                let last = lines.iter().rev().find_map(|line| line.phase);
                seen.failed_in = last.or(Some(Phase::Start));
            }
            Ok(_) => {}
        }
        seen.record(node, &gpus, &lines, &digests);
        result.map(drop)
    }

    /// A call that fails only leaves a gap.
    async fn current(&self, node: &NodeView) -> Option<NodeView> {
        let nodes = self.client.nodes().await.unwrap_or_default();
        nodes.into_iter().find(|other| other.id == node.id)
    }

    async fn readings(&self, node: &NodeView) -> Vec<GpuDigest> {
        let node = self.current(node).await;
        node.map_or_default(|node| node.telemetry)
    }

    /// Notes the job's GPUs, and collects the node's readings.
    async fn watch(
        &self,
        node: &NodeView,
        job: JobId,
        gpus: &mut Vec<u16>,
        digests: &mut Vec<GpuDigest>,
    ) -> std::convert::Infallible {
        loop {
            if gpus.is_empty()
                && let Ok(job) = self.client.job(job).await
            {
                *gpus = allocated_gpus(&job).unwrap_or_default();
            }
            digests.extend(self.readings(node).await);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Judges the observations in a report again.
pub(super) fn replay(file: &Path) -> Result<Vec<Diagnosis>, CliError> {
    let bytes = std::fs::read(file).map_err(|error| CliError::file(file, error))?;
    let bytes = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    #[derive(Deserialize)]
    struct Report {
        acceptance: Observations,
    }
    let report: Report = serde_json::from_slice(bytes).map_err(|error| {
        let problem = format!("{} is no acceptance report: {error}", file.display());
        CliError::usage(problem, "`berth doctor NODE --acceptance FILE` writes one")
    })?;
    Ok(verdicts::judge(&report.acceptance))
}

/// True if the test could not run its job, so that nothing is accepted.
pub(super) fn is_incomplete(finding: &Diagnosis) -> bool {
    finding.check == JOB_CHECK
}
