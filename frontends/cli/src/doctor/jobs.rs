//! Checks that run test jobs: the agent's doctor on each node, and GPU isolation. [`super::fabric`] adds all-reduces.

use std::time::Duration;

use berth_api::diagnosis::DiagnosisStatus::{Failed, Untested};
use berth_api::diagnosis::{Diagnosis, GpuProbeCounts};
use berth_api::fabric_test::NO_TORCH_EXIT_CODES;
use berth_client::follow::{OutputRanks, follow_to_end};
use berth_client::logs::copy;
use berth_client::{Client, Error, root_cause};
use berth_proto::v1::{LogStream, LogsRequest};
use berth_types::{ExitFlags, FinalOutcome, JobId, JobSpec, JobView, NodeView};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::cluster::{MAX_CLOCK_SKEW_MS, isolates_gpus};
use super::{LocatedFindings, parse_diagnoses, with_location};
use crate::args::DoctorArgs;
use crate::commands::spec_from_keys;
use crate::local::gpus::has_declared_gpus;

/// If PyTorch is on a network file system, importing it takes most of this time.
const JOB_TIME_LIMIT: &str = "45s";
/// How long to wait for a job. The longer time allows for the import of a large image, and its copy to the nodes.
const JOB_TIMEOUT: Duration = Duration::from_secs(300);
const IMAGE_TIMEOUT: Duration = Duration::from_secs(2_400);
/// The name of the check that a node can run a job at all. It yields a finding only if it does not pass.
const JOB_CHECK: &str = "a job";
const GPU_CHECK: &str = "GPUs of a job";

pub(super) struct TestJobRunner<'a> {
    pub(super) client: &'a Client,
    pub(super) user: String,
    pub(super) args: &'a DoctorArgs,
}

pub(super) fn has_real_gpus(node: &NodeView) -> bool {
    !node.spec.gpus.is_empty() && !has_declared_gpus(node)
}

impl TestJobRunner<'_> {
    pub(super) async fn run(&self, nodes: &[NodeView]) -> LocatedFindings {
        let node_checks = nodes
            .iter()
            .map(async |node| with_location(&node.spec.name, self.check_node(node).await));
        let mut findings = join_all(node_checks).await.concat();
        let runs_jobs = |node: &&NodeView| {
            let mut own = findings.iter().filter(|(name, _)| *name == node.spec.name);
            own.all(|(_, finding)| finding.check != JOB_CHECK)
        };
        let working = Vec::from_iter(nodes.iter().filter(runs_jobs));
        findings.extend(self.check_fabric(&working).await);
        findings
    }

    async fn check_node(&self, node: &NodeView) -> Vec<Diagnosis> {
        let mut findings = self.check_from_inside(node).await;
        let runs_jobs = findings.iter().all(|finding| finding.check != JOB_CHECK);
        if runs_jobs && has_real_gpus(node) {
            let judge = |visible| judge_gpu_isolation(&visible, isolates_gpus(node));
            let visible = self.visible_gpus(node, 1).await;
            findings.push(visible.map_or_else(|finding| finding, judge));
        }
        findings
    }

    /// Runs a job with these job-file `keys` at once. If it does not complete, returns the finding for `check`.
    pub(super) async fn run_job(
        &self,
        check: &str,
        keys: Value,
        fix: &str,
    ) -> Result<JobView, Diagnosis> {
        let id = self.submit(check, &self.spec(check, keys)?).await?;
        self.completion(check, id, fix).await
    }

    /// Adds `--image` to the keys of a job that needs PyTorch.
    pub(super) fn with_image(&self, mut keys: Value) -> Value {
        if let Some(image) = &self.args.image {
            keys["image"] = image.as_str().into();
        }
        keys
    }

    pub(super) fn spec(&self, check: &str, mut keys: Value) -> Result<JobSpec, Diagnosis> {
        keys["name"] = json!("doctor");
        keys["user"] = json!(self.user);
        keys["start_now"] = json!(true);
        if keys["time_limit"].is_null() {
            keys["time_limit"] = json!(JOB_TIME_LIMIT);
        }
        keys["grace"] = json!("1s");
        keys["cpus"] = json!(1);
        keys["restart"] = json!({ "max_restarts": 0 });
        if let Some(queue) = &self.args.queue {
            keys["queue"] = queue.as_str().into();
        }
        let fix = "look at --image and --queue";
        spec_from_keys(keys)
            .map_err(|error| Diagnosis::new(check, Untested, error.to_string(), fix))
    }

    pub(super) async fn submit(&self, check: &str, spec: &JobSpec) -> Result<JobId, Diagnosis> {
        let refused = |error: Error| {
            if let Error::Api(error) = &error
                && ExitFlags::from_reason(&error.message).was_root_refused
            {
                return root_refusal(check);
            }
            let reason = format!("the job was refused: {error}");
            Diagnosis::new(check, Untested, reason, fix_for_refusal(&error))
        };
        let (id, _) = self.client.submit_new(spec).await.map_err(refused)?;
        Ok(id)
    }

    /// Waits for the job to complete.
    pub(super) async fn completion(
        &self,
        check: &str,
        id: JobId,
        fix: &str,
    ) -> Result<JobView, Diagnosis> {
        let ended = follow_to_end(self.client, id, None::<&mut Vec<u8>>, OutputRanks::First);
        let timeout = self
            .args
            .image
            .as_ref()
            .map_or(JOB_TIMEOUT, |_| IMAGE_TIMEOUT);
        let Ok(Ok(job)) = tokio::time::timeout(timeout, ended).await else {
            // If cancelling fails, the time limit ends the job.
            let _ = self.client.cancel(id, &self.user).await;
            let finding = format!("job {id} did not end");
            let fix = format!("`berth job {id}` says where it was");
            return Err(Diagnosis::new(check, Failed, finding, fix));
        };

        let last_line = root_cause::find(self.client, &job, None)
            .await
            .and_then(|cause| cause.lines.last().cloned());
        let last_line = last_line.map_or(String::new(), |line| format!(": {line}"));
        match job.outcome {
            Some(FinalOutcome::Completed) => Ok(job),
            Some(FinalOutcome::Rejected) => Err(Diagnosis::no_free_resources(check)),
            Some(FinalOutcome::Failed { code })
                if NO_TORCH_EXIT_CODES.contains(&code)
                    && job.spec.groups[0].command[0] == "python3" =>
            {
                let fix = "activate an environment that the nodes have, or name an --image";
                let finding = "no suitable PyTorch was found";
                Err(Diagnosis::new(check, Untested, finding, fix))
            }
            _ if ExitFlags::from_reason(&job.reason_text).was_root_refused => {
                Err(root_refusal(check))
            }
            _ => {
                let finding = format!("job {id}: {}{last_line}", job.reason_text);
                Err(Diagnosis::new(check, Failed, finding, fix))
            }
        }
    }

    pub(super) async fn output(&self, job: JobId) -> Vec<u8> {
        let request = LogsRequest {
            job: job.0,
            stream: LogStream::Stdout.into(),
            ..LogsRequest::default()
        };
        let mut bytes = Vec::new();
        // Callers report missing output as a finding.
        let _ = copy(self.client, request, &mut bytes).await;
        bytes
    }

    /// Runs `berth-agent doctor` as a task on the node, and checks the node's clock.
    async fn check_from_inside(&self, node: &NodeView) -> Vec<Diagnosis> {
        // Simulated GPUs cannot be compared with what the driver lists.
        let offered = if has_declared_gpus(node) {
            String::new()
        } else {
            format!(" --offered {}", node.spec.gpus.len())
        };
        let command = format!("berth-agent doctor{offered} && date +%s");
        let keys = json!({ "command": command, "nodes": [node.spec.name] });
        let fix = "your account must exist there (docs/operate/accounts.md), and its agent must be of this version";
        let job = match self.run_job(JOB_CHECK, keys, fix).await {
            Ok(job) => job,
            Err(finding) => return vec![finding],
        };

        let output = self.output(job.id).await;
        let mut findings = parse_diagnoses(&output);
        let now_s = String::from_utf8_lossy(&output)
            .lines()
            .last()
            .and_then(|line| line.parse::<u64>().ok());
        let Some(now_s) = now_s else {
            let finding = "its output cannot be read";
            let fix = "look into the agent's log";
            findings.push(Diagnosis::new(JOB_CHECK, Failed, finding, fix));
            return findings;
        };
        let ended_ms = job.ended_ms.unwrap_or(u64::MAX);
        if let Some(skew) = check_clock(now_s * 1_000, job.submitted_ms, ended_ms) {
            findings.push(skew);
        }
        findings
    }

    /// What a job with so many GPUs finds on the node.
    pub(super) async fn visible_gpus(
        &self,
        node: &NodeView,
        gpus: u32,
    ) -> Result<GpuProbeCounts, Diagnosis> {
        let keys = json!({ "command": ["berth-agent", "doctor", "--gpus"], "nodes": [node.spec.name], "gpus": gpus });
        let fix = "`berth node NAME` shows how its GPUs are doing";
        let job = self.run_job(GPU_CHECK, keys, fix).await?;
        Ok(serde_json::from_slice(&self.output(job.id).await).unwrap_or_default())
    }
}

/// Reports skew if the node's reading `now_ms`, in whole seconds, is too far outside `from_ms..=to_ms` on the masters'
/// clock.
fn check_clock(now_ms: u64, from_ms: u64, to_ms: u64) -> Option<Diagnosis> {
    let ahead_ms = now_ms.saturating_sub(to_ms);
    // The reading was rounded down, so the clock may have been up to a second later.
    let behind_ms = from_ms.saturating_sub(now_ms + 1_000);
    let skew_ms = ahead_ms.max(behind_ms);
    (skew_ms > MAX_CLOCK_SKEW_MS).then(|| {
        let finding = format!("it is at least {} s off the masters'", skew_ms / 1_000);
        Diagnosis::new("clock", Failed, finding, "run chrony or systemd-timesyncd")
    })
}

/// Evaluates which GPUs a one-GPU job could see and open.
pub(super) fn judge_gpu_isolation(visible: &GpuProbeCounts, is_isolated: bool) -> Diagnosis {
    let fault = |finding: String, fix| Diagnosis::new(GPU_CHECK, Failed, finding, fix);
    let GpuProbeCounts {
        listed,
        without_handle,
        open,
        ..
    } = visible;
    match &visible.failure {
        Some(reason) => fault(
            format!("a task cannot use the driver: {reason}"),
            "all accounts must be able to open /dev/nvidia*",
        ),
        None if *without_handle > 0 => fault(
            format!(
                "the driver lists {listed} GPUs to a job with one, and {without_handle} of them give no handle; NCCL fails on that"
            ),
            "set `isolation.devices = false`, and report it with the driver's version",
        ),
        None if *listed == 0 => fault(
            "a job with one GPU finds none".to_owned(),
            "all accounts must be able to open /dev/nvidia*",
        ),
        None if is_isolated && *open != 1 => fault(
            format!("a job with one GPU can open {open}"),
            "restart the keeper once the node is idle: `berth-agent keeper-stop`",
        ),
        None if is_isolated => {
            Diagnosis::ok(GPU_CHECK, "a job with one GPU can open only that GPU")
        }
        None => Diagnosis::ok(GPU_CHECK, "a job with one GPU can use the driver"),
    }
}

/// Refusing root's jobs is not a fault of the node.
fn root_refusal(check: &str) -> Diagnosis {
    let fix = "run `berth doctor` without sudo";
    Diagnosis::new(check, Untested, "root runs no jobs there", fix)
}

fn fix_for_refusal(error: &Error) -> &'static str {
    match error {
        Error::Api(error) if error.fields.iter().any(|(field, ..)| field == "account") => {
            "join a team that the --queue takes: `berth team set TEAM --add-members YOU --default-for YOU`"
        }
        _ => "name a --queue that takes your jobs, with a time limit of 2m",
    }
}

#[cfg(test)]
mod tests {
    use berth_api::diagnosis::DiagnosisStatus;

    use super::*;

    #[test]
    fn admin_without_a_team_is_advised_to_join_one() {
        for (field, fix) in [("account", "join a team"), ("time_limit", "name a --queue")] {
            let errors = vec![berth_types::ValidationError::new(field, "", "")];
            let error = berth_types::ApiError::validation("JOB_INVALID", errors);
            assert!(fix_for_refusal(&Error::Api(error.into())).starts_with(fix));
        }
    }

    #[test]
    fn clock_skew_is_measured_beyond_the_job_duration() {
        let (submitted_ms, ended_ms) = (100_900, 105_000);
        // A correct clock that is read right after submission rounds down to 100 s.
        assert_eq!(check_clock(100_000, submitted_ms, ended_ms), None);
        for now_ms in [90_000, 120_000] {
            let skew = check_clock(now_ms, submitted_ms, ended_ms).unwrap();
            assert_eq!(skew.verdict, Failed);
        }
    }

    #[test]
    fn gpu_isolation_verdict_follows_visible_gpus() {
        for ((listed, without_handle, open), is_isolated, verdict) in [
            ((1, 0, 1), true, DiagnosisStatus::Ok),
            ((8, 0, 8), false, DiagnosisStatus::Ok),
            ((8, 7, 1), true, Failed),
            ((8, 0, 8), true, Failed),
            ((0, 0, 0), false, Failed),
        ] {
            let visible = GpuProbeCounts {
                on_bus: 8,
                listed,
                without_handle,
                open,
                failure: None,
            };
            let finding = judge_gpu_isolation(&visible, is_isolated);
            assert_eq!(finding.verdict, verdict, "{visible:?}");
        }
    }
}
