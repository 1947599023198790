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

/// A submitted job.
#[derive(Clone, Copy)]
pub(super) struct ExampleJob {
    pub(super) id: u64,
}

/// A snapshot of a job and its logs.
pub(super) struct ObservedJob {
    pub(super) job: v1::Job,
    /// Node of each rank in the latest attempt.
    pub(super) nodes: Vec<String>,
    /// Output of each rank in the latest attempt.
    pub(super) logs: Vec<String>,
}

impl ObservedJob {
    /// The number of the current attempt; 0 if there is none.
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
        let saved = self.job.checkpoints.first().map_or(0, |saved| saved.step);
        let reported = self.job.progress.as_ref().map_or(0, |report| report.step);
        saved.max(reported)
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
        let output = cluster.berth(&args).await?.ok()?;
        let parsed = output.trim().parse::<u64>();
        let id = parsed.with_context(|| output.clone())?;
        Ok(Self { id })
    }

    async fn observe(self, cluster: &TestCluster) -> anyhow::Result<ObservedJob> {
        let job = cluster.client()?.job(self.id).await?;
        let last_past = job.past.iter().max_by_key(|past| past.epoch);
        let (epoch, ids): (u32, Vec<u32>) = match (&job.attempt, last_past) {
            (Some(attempt), _) => {
                let placements = attempt.tasks.iter().filter_map(|t| t.placement.as_ref());
                (attempt.epoch, placements.map(|p| p.node).collect())
            }
            (None, Some(past)) => (past.epoch, past.nodes.clone()),
            (None, None) => (0, Vec::new()),
        };
        let name = |id| job.node_names.get(id).cloned().unwrap_or_default();
        let nodes: Vec<String> = ids.iter().map(name).collect();

        let mut logs = Vec::new();
        for (rank, node) in nodes.iter().enumerate() {
            // Read the files directly, because `berth logs` would wait for a lost node.
            let data_dir = &cluster.agents[cluster.agent_index(node)?].data_dir;
            let task = data_dir.join(format!("tasks/{}/{epoch}/{rank}", self.id));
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
            // Stop polling: the condition holds, the job has ended, or it cannot be observed.
            last => Ok(last),
        };
        let (last, _) = wait::until(description, TIMEOUT, check).await?;
        let observed = last?;
        ensure!(
            condition(&observed),
            "job {} never {description}; {}",
            self.id,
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
        client.cancel(self.id).await?;
        client
            .wait_state(self.id, JobState::Cancelled, TIMEOUT)
            .await?;
        wait::until("every process is gone", TIMEOUT, async || {
            match cluster.tasks_of(self.id).as_slice() {
                [] => Ok(()),
                remaining => Err(format!("{remaining:?}")),
            }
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
        let job = cluster.client()?.job(self.id).await?;
        let masters = cluster.addresses().join(",");
        let mut forward = cluster.berth_command(&masters, &["forward", &self.id.to_string()]);
        // Without a port, `berth forward` uses the job's dashboard.
        if matches!(port, ForwardedPort::Master) {
            let attempt = job.attempt.context("the job is not running")?;
            forward.arg(attempt.master_port.to_string());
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

        let spec = job.spec.context("the job has no spec")?;
        program.arg(address).envs(spec.env.iter());
        let mut process = DaemonProcess::start(program, &cluster.dir().join("outside.log"))?;
        let status = process.wait(TIMEOUT).await?;
        ensure!(status.success(), "from outside: {}", process.output());
        Ok(())
    }
}
