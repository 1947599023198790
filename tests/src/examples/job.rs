//! Submits and observes an example's job as a user would.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::{self, JobState};

use super::ForwardedPort;
use crate::cluster::TestCluster;
use crate::process::DaemonProcess;
use crate::wait;

/// Generous, because some frameworks compile code on their first start.
const TIMEOUT: Duration = Duration::from_secs(400);

/// A submitted job, by id.
#[derive(Clone, Copy)]
pub(super) struct ExampleJob(pub(super) u64);

/// A snapshot of a job and its logs.
pub(super) struct ObservedJob {
    pub(super) job: v1::Job,
    /// Node of each rank in the latest attempt.
    pub(super) nodes: Vec<String>,
    /// Output of each rank in the latest attempt.
    pub(super) logs: Vec<String>,
}

impl ObservedJob {
    pub(super) fn epoch(&self) -> u32 {
        self.job.attempt.as_ref().map_or(0, |attempt| attempt.epoch)
    }

    pub(super) fn has_logged(&self, text: &str) -> bool {
        self.logs.iter().any(|log| log.contains(text))
    }

    /// Returns the largest number that follows `text` in the logs.
    pub(super) fn max_number_after(&self, text: &str) -> Option<u64> {
        let suffixes = self.logs.iter().flat_map(|log| log.split(text).skip(1));
        let digits = suffixes.filter_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next());
        digits.filter_map(|digits| digits.parse().ok()).max()
    }

    pub(super) fn node_count(&self) -> usize {
        self.nodes.iter().collect::<BTreeSet<_>>().len()
    }

    /// The highest step reported as progress or as a checkpoint.
    pub(super) fn step(&self) -> u64 {
        let checkpoint = self
            .job
            .checkpoints
            .first()
            .map(|checkpoint| checkpoint.step);
        let reported = self.job.progress.as_ref().map(|progress| progress.step);
        checkpoint.max(reported).unwrap_or(0)
    }
}

impl ExampleJob {
    pub(super) async fn submit(
        cluster: &TestCluster,
        file: &Path,
        overrides: &[&str],
    ) -> anyhow::Result<Self> {
        let file = file.display().to_string();
        let mut args = vec!["submit", "--parsable", &file];
        args.extend(overrides.iter().flat_map(|setting| ["--set", setting]));
        let id = cluster.berth(&args).await?.ok()?;
        id.trim().parse().map(Self).with_context(|| id.clone())
    }

    async fn observe(self, cluster: &TestCluster) -> anyhow::Result<ObservedJob> {
        let job = cluster.client()?.job(self.0).await?;
        let ids: Vec<u32> = if let Some(attempt) = &job.attempt {
            let placements = attempt
                .tasks
                .iter()
                .filter_map(|task| task.placement.as_ref());
            placements.map(|placement| placement.node).collect()
        } else {
            let last = job.past.iter().max_by_key(|past| past.epoch);
            last.map(|past| past.nodes.clone()).unwrap_or_default()
        };
        let name = |id| job.node_names.get(id).cloned().unwrap_or_default();
        let nodes: Vec<String> = ids.iter().map(name).collect();
        let mut logs = Vec::new();
        let epochs = job.past.iter().map(|past| past.epoch);
        let epoch = epochs
            .chain(job.attempt.as_ref().map(|attempt| attempt.epoch))
            .max()
            .unwrap_or(0);
        for (rank, node) in nodes.iter().enumerate() {
            // Read the files directly, because `berth logs` would wait for a lost node.
            let data_dir = &cluster.agents[cluster.agent_index(node)?].data_dir;
            let task = data_dir.join(format!("tasks/{}/{epoch}/{rank}", self.0));
            let streams = ["stdout.log", "stderr.log"]
                .map(|name| std::fs::read(task.join(name)).unwrap_or_default());
            logs.push(String::from_utf8_lossy(&streams.concat()).into_owned());
        }
        Ok(ObservedJob { job, nodes, logs })
    }

    /// Waits for `condition`. Fails at once, with the logs, if the job ends without meeting it.
    pub(super) async fn wait_until(
        self,
        cluster: &TestCluster,
        description: &str,
        condition: impl Fn(&ObservedJob) -> bool,
    ) -> anyhow::Result<ObservedJob> {
        let describe = |observed: &ObservedJob| {
            let state = observed.job.state();
            let logs = observed.logs.concat();
            format!("it is {state:?}: {}\n{logs}", observed.job.reason_text)
        };
        let check = async || match self.observe(cluster).await {
            Ok(observed) if !condition(&observed) && observed.job.ended_ms.is_none() => {
                Err(describe(&observed))
            }
            last => Ok(last),
        };
        let observed = crate::wait::until(description, TIMEOUT, check).await?.0?;
        ensure!(
            condition(&observed),
            "job {} never {description}; {}",
            self.0,
            describe(&observed)
        );
        Ok(observed)
    }

    pub(super) async fn wait_for_output(
        self,
        cluster: &TestCluster,
        text: &str,
    ) -> anyhow::Result<ObservedJob> {
        self.wait_until(cluster, &format!("prints `{text}`"), |observed| {
            observed.has_logged(text)
        })
        .await
    }

    pub(super) async fn wait_for_completion(
        self,
        cluster: &TestCluster,
        final_output: &str,
    ) -> anyhow::Result<ObservedJob> {
        let done = |observed: &ObservedJob| {
            observed.job.state() == JobState::Completed && observed.has_logged(final_output)
        };
        self.wait_until(cluster, &format!("completes with `{final_output}`"), done)
            .await
    }

    /// Cancels the job, and returns the time until all its processes have exited.
    pub(super) async fn cancel(self, cluster: &TestCluster) -> anyhow::Result<Duration> {
        let started = Instant::now();
        let client = cluster.client()?;
        client.cancel(self.0).await?;
        client
            .wait_state(self.0, JobState::Cancelled, TIMEOUT)
            .await?;
        wait::until("every process is gone", TIMEOUT, async || {
            let remaining = cluster.tasks_of(self.0);
            remaining
                .is_empty()
                .then_some(())
                .ok_or(format!("{remaining:?}"))
        })
        .await?;
        Ok(started.elapsed())
    }

    /// Runs `program` outside the job, with the address of `berth forward` as its last argument.
    pub(super) async fn run_external_client(
        self,
        cluster: &TestCluster,
        port: ForwardedPort,
        program: &mut Command,
    ) -> anyhow::Result<()> {
        let job = cluster.client()?.job(self.0).await?;
        let mut forward = cluster.berth_command(
            &cluster.addresses().join(","),
            &["forward", &self.0.to_string()],
        );
        if matches!(port, ForwardedPort::Master) {
            forward.arg(job.attempt.context("it runs")?.master_port.to_string());
        }
        let forward = DaemonProcess::start(&mut forward, &cluster.dir().join("forward.log"))?;
        let (address, _) = wait::until("the port is forwarded", TIMEOUT, async || {
            let output = forward.output();
            let url = output
                .split_once("http://")
                .and_then(|(_, rest)| rest.split_once(' '));
            url.map(|(address, _)| address.to_owned()).ok_or(output)
        })
        .await?;
        program
            .arg(address)
            .envs(job.spec.context("it has a spec")?.env);
        let mut program = DaemonProcess::start(program, &cluster.dir().join("outside.log"))?;
        ensure!(
            program.wait(TIMEOUT).await?.success(),
            "from outside: {}",
            program.output()
        );
        Ok(())
    }
}
