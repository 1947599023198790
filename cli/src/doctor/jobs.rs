//! Real jobs: a look from inside each node, the GPUs that a part of a node sees, and an all-reduce within a node and across nodes.

use std::time::Duration;

use berth_api::diagnosis::Verdict::{Fault, Untested};
use berth_api::diagnosis::{Diagnosis, GpusSeen};
use berth_client::follow::{Whose, to_the_end};
use berth_client::logs::copy;
use berth_client::{Client, Error, root_cause};
use berth_proto::v1::{LogStream, LogsRequest};
use berth_types::{JobView, NodeView, Outcome};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::cluster::{MAX_CLOCK_MS, hides_gpus};
use super::{CLUSTER, Findings, at, parse};
use crate::args::Doctor;
use crate::commands::spec_of;
use crate::local::gpus::are_declared;

/// The time limit of each job. Where PyTorch lies on a network file system, most of it goes into its import.
const LIMIT: &str = "45s";
/// An image has to be fetched before that time begins.
const PATIENCE: Duration = Duration::from_secs(120);
/// Exit codes of the all-reduce without Python, and without a PyTorch that suits.
const NO_TORCH: [i32; 2] = [127, 77];
const NCCL_CURE: &str =
    "submit such a job with env.NCCL_DEBUG=INFO: see docs/operate/troubleshooting.md";

pub(super) struct Trials<'a> {
    pub(super) client: &'a Client,
    pub(super) user: String,
    pub(super) args: &'a Doctor,
}

fn has_real_gpus(node: &NodeView) -> bool {
    !node.spec.gpus.is_empty() && !are_declared(node)
}

impl Trials<'_> {
    pub(super) async fn run(&self, nodes: &[NodeView]) -> Findings {
        let on_each = nodes.iter().map(async |node| {
            let mut found = self.inside(node).await;
            // If no job runs there at all, that has been said.
            if found.iter().any(|one| one.check == "a job") {
                return at(&node.spec.name, found);
            }
            if has_real_gpus(node) {
                found.push(self.part_of(node).await);
            }
            if has_real_gpus(node) && node.spec.gpus.len() > 1 {
                found.push(
                    self.all_reduce("all-reduce within the node", &[node], 2)
                        .await,
                );
            }
            at(&node.spec.name, found)
        });
        let mut findings = join_all(on_each).await.concat();
        let mut across: Vec<&NodeView> = nodes.iter().filter(|node| has_real_gpus(node)).collect();
        if across.len() < 2 {
            across = nodes.iter().collect();
        }
        if across.len() > 1 {
            findings.extend(at(
                CLUSTER,
                [self.all_reduce("all-reduce across nodes", &across, 1).await],
            ));
        }
        findings
    }

    /// Runs a job at once or not at all. Unless it completes, that is the finding of this check.
    async fn job(&self, check: &str, mut keys: Value, cure: &str) -> Result<JobView, Diagnosis> {
        let untested = |why: String, cure| Diagnosis::new(check, Untested, why, cure);
        let usual = json!({ "name": "doctor", "user": self.user, "start_now": true, "time_limit": LIMIT, "grace": "1s", "cpus": 1 });
        for (key, value) in usual.as_object().into_iter().flatten() {
            keys[key] = value.clone();
        }
        keys["restart"] = json!({ "max_restarts": 0 });
        if let Some(queue) = &self.args.queue {
            keys["queue"] = queue.as_str().into();
        }
        let spec = spec_of(keys)
            .map_err(|failure| untested(failure.to_string(), "look at --image and --queue"))?;
        let refused = |error: Error| {
            untested(
                format!("the job was refused: {error}"),
                fix_for_refusal(&error),
            )
        };
        let (id, _) = self.client.submit_new(&spec).await.map_err(refused)?;
        let ended = to_the_end(self.client, id, None::<&mut Vec<u8>>, Whose::First);
        let Ok(Ok(job)) = tokio::time::timeout(PATIENCE, ended).await else {
            // Its time limit ends it otherwise.
            let _ = self.client.cancel(id, &self.user).await;
            return Err(Diagnosis::new(
                check,
                Fault,
                format!("job {id} did not end"),
                format!("`berth job {id}` says where it was"),
            ));
        };
        let words = root_cause::of(self.client, &job, None)
            .await
            .and_then(|cause| cause.lines.last().cloned());
        let words = words.map_or(String::new(), |line| format!(": {line}"));
        match job.outcome {
            Some(Outcome::Completed) => Ok(job),
            Some(Outcome::Rejected) => Err(untested(
                "no free resources for the test job".to_owned(),
                "try again later",
            )),
            Some(Outcome::Failed { code })
                if NO_TORCH.contains(&code) && check.starts_with("all-reduce") =>
            {
                Err(untested(
                    "no suitable PyTorch was found".to_owned(),
                    "activate an environment that the nodes have, or name an --image",
                ))
            }
            _ => Err(Diagnosis::new(
                check,
                Fault,
                format!("job {id}: {}{words}", job.reason_text),
                cure,
            )),
        }
    }

    async fn output(&self, job: &JobView) -> Vec<u8> {
        let request = LogsRequest {
            job: job.id.0,
            stream: LogStream::Stdout.into(),
            ..LogsRequest::default()
        };
        let mut bytes = Vec::new();
        // What is missing is a finding of its own.
        let _ = copy(self.client, request, &mut bytes).await;
        bytes
    }

    /// What the node's doctor finds as a task, and the node's clock.
    async fn inside(&self, node: &NodeView) -> Vec<Diagnosis> {
        let offered = match are_declared(node) {
            true => String::new(),
            false => format!(" --offered {}", node.spec.gpus.len()),
        };
        let command = format!("berth-agent doctor{offered} && date +%s");
        let keys = json!({ "command": command, "nodes": [node.spec.name] });
        let cure = "your account must exist there (docs/operate/accounts.md), and its agent must be of this version";
        let job = match self.job("a job", keys, cure).await {
            Ok(job) => job,
            // That is no fault of the node.
            Err(refused) if refused.finding.contains("is root, which runs no tasks") => {
                let (finding, cure) =
                    ("root runs no jobs there", "run `berth doctor` without sudo");
                return vec![Diagnosis::new("a job", Untested, finding, cure)];
            }
            Err(finding) => return vec![finding],
        };
        let output = self.output(&job).await;
        let mut found = parse(&output);
        let now_s = String::from_utf8_lossy(&output)
            .lines()
            .last()
            .and_then(|line| line.parse::<u64>().ok());
        match now_s {
            Some(now_s) => found.extend(of_clock(
                now_s * 1_000,
                job.submitted_ms,
                job.ended_ms.unwrap_or(u64::MAX),
            )),
            None => found.push(Diagnosis::new(
                "a job",
                Fault,
                "its output cannot be read",
                "look into the agent's log",
            )),
        }
        found
    }

    async fn part_of(&self, node: &NodeView) -> Diagnosis {
        let keys = json!({ "command": ["berth-agent", "doctor", "--gpus"], "nodes": [node.spec.name], "gpus": 1 });
        match self
            .job(
                "GPUs of a job",
                keys,
                "`berth node NAME` shows how its GPUs are doing",
            )
            .await
        {
            Ok(job) => of_part(
                &serde_json::from_slice(&self.output(&job).await).unwrap_or_default(),
                hides_gpus(node),
            ),
            Err(finding) => finding,
        }
    }

    /// With so many workers on each of these nodes; by NCCL where all have GPUs.
    async fn all_reduce(&self, check: &str, nodes: &[&NodeView], each: usize) -> Diagnosis {
        let on_gpus = nodes.iter().all(|node| has_real_gpus(node));
        let (backend, workers) = (if on_gpus { "nccl" } else { "gloo" }, nodes.len() * each);
        let mut keys = json!({
            "command": ["python3", "-c", include_str!("all_reduce.py"), backend],
            "nodes": Vec::from_iter(nodes.iter().map(|node| &node.spec.name)),
            "workers": workers,
            "workers_per_node": each,
            "gpus": u8::from(on_gpus),
        });
        if let Some(image) = &self.args.image {
            keys["image"] = image.as_str().into();
        }
        let cure = if on_gpus {
            NCCL_CURE
        } else {
            "nodes must reach each other's `address`, on all ports"
        };
        match self.job(check, keys, cure).await {
            Ok(_) => Diagnosis::ok(check, format!("{workers} workers, by {backend}")),
            Err(finding) => finding,
        }
    }
}

/// A finding if a node's clock said `now_ms`, in whole seconds, while the masters' went from one time to the other.
fn of_clock(now_ms: u64, from_ms: u64, to_ms: u64) -> Option<Diagnosis> {
    let off_ms = now_ms
        .saturating_sub(to_ms)
        .max(from_ms.saturating_sub(now_ms + 1_000));
    (off_ms > MAX_CLOCK_MS).then(|| {
        let finding = format!("it is at least {} s off the masters'", off_ms / 1_000);
        Diagnosis::new("clock", Fault, finding, "run chrony or systemd-timesyncd")
    })
}

/// What a job with one GPU has found.
fn of_part(seen: &GpusSeen, is_hidden: bool) -> Diagnosis {
    let fault = |finding: String, cure| Diagnosis::new("GPUs of a job", Fault, finding, cure);
    let GpusSeen {
        listed,
        silent,
        open,
        ..
    } = seen;
    match &seen.failure {
        Some(why) => fault(
            format!("a task cannot use the driver: {why}"),
            "all accounts must be able to open /dev/nvidia*",
        ),
        None if *silent > 0 => fault(
            format!(
                "the driver lists {listed} GPUs to a job with one, and {silent} of them give no handle; NCCL fails on that"
            ),
            "set `isolation.devices = false`, and report it with the driver's version",
        ),
        None if *listed == 0 => fault(
            "a job with one GPU finds none".to_owned(),
            "all accounts must be able to open /dev/nvidia*",
        ),
        None if is_hidden && *open != 1 => fault(
            format!("a job with one GPU can open {open}"),
            "restart the keeper once the node is idle: `berth-agent keeper-stop`",
        ),
        None if is_hidden => {
            Diagnosis::ok("GPUs of a job", "a job with one GPU can open only that GPU")
        }
        None => Diagnosis::ok("GPUs of a job", "a job with one GPU can use the driver"),
    }
}

fn fix_for_refusal(error: &Error) -> &'static str {
    match error {
        Error::Api(error) if error.fields.iter().any(|(field, ..)| field == "account") => {
            "join a team that the --queue takes: `berth team set TEAM --add-members YOU --default-for YOU`"
        }
        _ => "name a --queue that takes your jobs, with a time limit of 45s",
    }
}

#[cfg(test)]
mod tests {
    use berth_api::diagnosis::Verdict;

    use super::*;

    #[test]
    fn an_admin_without_a_team_is_told_to_join_one() {
        for (field, fix) in [("account", "join a team"), ("time_limit", "name a --queue")] {
            let faults = vec![berth_types::Fault::new(field, "", "")];
            let error = berth_types::ApiError::faults("JOB_INVALID", faults);
            assert!(fix_for_refusal(&Error::Api(error.into())).starts_with(fix));
        }
    }

    #[test]
    fn a_clock_is_off_only_beyond_the_time_of_its_job() {
        assert_eq!(of_clock(100_000, 100_900, 105_000), None);
        for now_ms in [90_000, 120_000] {
            assert_eq!(of_clock(now_ms, 100_900, 105_000).unwrap().verdict, Fault);
        }
    }

    #[test]
    fn what_a_job_with_one_gpu_finds_is_judged() {
        for ((listed, silent, open), is_hidden, verdict) in [
            ((1, 0, 1), true, Verdict::Ok),
            ((8, 0, 8), false, Verdict::Ok),
            ((8, 7, 1), true, Fault),
            ((8, 0, 8), true, Fault),
            ((0, 0, 0), false, Fault),
        ] {
            let seen = GpusSeen {
                on_bus: 8,
                listed,
                silent,
                open,
                failure: None,
            };
            assert_eq!(of_part(&seen, is_hidden).verdict, verdict, "{seen:?}");
        }
    }
}
