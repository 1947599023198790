//! A job of an example, as its user sees it.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use berth_proto::v1::{self, JobState};

use super::Port;
use crate::cluster::Cluster;
use crate::process::Daemon;
use crate::wait;

/// Longest time for anything; some frameworks compile at their first start.
const LONG: Duration = Duration::from_secs(400);

/// Its id.
#[derive(Clone, Copy)]
pub(super) struct Job(pub(super) u64);

/// A job at one moment.
pub(super) struct Seen {
    pub(super) job: v1::Job,
    /// The node of each rank, in the newest attempt.
    pub(super) nodes: Vec<String>,
    /// What each rank has printed in it.
    pub(super) logs: Vec<String>,
}

impl Seen {
    pub(super) fn epoch(&self) -> u32 {
        self.job.attempt.as_ref().map_or(0, |attempt| attempt.epoch)
    }

    pub(super) fn says(&self, text: &str) -> bool {
        self.logs.iter().any(|log| log.contains(text))
    }

    /// The largest number that is printed behind this text.
    pub(super) fn number_behind(&self, text: &str) -> Option<u64> {
        let rests = self.logs.iter().flat_map(|log| log.split(text).skip(1));
        let digits = rests.filter_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next());
        digits.filter_map(|digits| digits.parse().ok()).max()
    }

    pub(super) fn node_count(&self) -> usize {
        self.nodes.iter().collect::<BTreeSet<_>>().len()
    }

    /// The newest step that Berth has heard of.
    pub(super) fn step(&self) -> u64 {
        let saved = self.job.checkpoints.first().map(|saved| saved.step);
        let reported = self.job.progress.as_ref().map(|progress| progress.step);
        saved.max(reported).unwrap_or(0)
    }
}

impl Job {
    pub(super) async fn submit(
        cluster: &Cluster,
        file: &Path,
        sets: &[&str],
    ) -> anyhow::Result<Self> {
        let file = file.display().to_string();
        let mut args = vec!["submit", "--parsable", &file];
        args.extend(sets.iter().flat_map(|set| ["--set", set]));
        let id = cluster.berth(&args).await?.ok()?;
        id.trim().parse().map(Self).with_context(|| id.clone())
    }

    async fn look(self, cluster: &Cluster) -> anyhow::Result<Seen> {
        let job = cluster.client()?.job(self.0).await?;
        let ids: Vec<u32> = if let Some(attempt) = &job.attempt {
            let places = attempt
                .tasks
                .iter()
                .filter_map(|task| task.placement.as_ref());
            places.map(|place| place.node).collect()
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
            // From the disk, because `berth logs` waits for a lost node.
            let data = &cluster.agents[cluster.agent_named(node)?].data_dir;
            let task = data.join(format!("tasks/{}/{epoch}/{rank}", self.0));
            let streams = ["stdout.log", "stderr.log"]
                .map(|name| std::fs::read(task.join(name)).unwrap_or_default());
            logs.push(String::from_utf8_lossy(&streams.concat()).into_owned());
        }
        Ok(Seen { job, nodes, logs })
    }

    /// Fails at once, with its logs, if the job ends without being so.
    pub(super) async fn until(
        self,
        cluster: &Cluster,
        what: &str,
        is_so: impl Fn(&Seen) -> bool,
    ) -> anyhow::Result<Seen> {
        let story = |seen: &Seen| {
            let (state, logs) = (seen.job.state(), seen.logs.concat());
            format!("it is {state:?}: {}\n{logs}", seen.job.reason_text)
        };
        let look = async || match self.look(cluster).await {
            Ok(seen) if !is_so(&seen) && seen.job.ended_ms.is_none() => Err(story(&seen)),
            last => Ok(last),
        };
        let seen = crate::wait::until(what, LONG, look).await?.0?;
        ensure!(
            is_so(&seen),
            "job {} never {what}; {}",
            self.0,
            story(&seen)
        );
        Ok(seen)
    }

    pub(super) async fn prints(self, cluster: &Cluster, text: &str) -> anyhow::Result<Seen> {
        self.until(cluster, &format!("prints `{text}`"), |seen| seen.says(text))
            .await
    }

    pub(super) async fn completes(self, cluster: &Cluster, says: &str) -> anyhow::Result<Seen> {
        let done = |seen: &Seen| seen.job.state() == JobState::Completed && seen.says(says);
        self.until(cluster, &format!("completes with `{says}`"), done)
            .await
    }

    /// Returns the time until every process is gone.
    pub(super) async fn cancel(self, cluster: &Cluster) -> anyhow::Result<Duration> {
        let (began, client) = (Instant::now(), cluster.client()?);
        client.cancel(self.0).await?;
        client.wait_state(self.0, JobState::Cancelled, LONG).await?;
        wait::until("every process is gone", LONG, async || {
            let left = cluster.tasks_of(self.0);
            left.is_empty().then_some(()).ok_or(format!("{left:?}"))
        })
        .await?;
        Ok(began.elapsed())
    }

    /// Runs a program that is no part of the job, with the address of `berth forward` as its last argument.
    pub(super) async fn serves(
        self,
        cluster: &Cluster,
        port: Port,
        program: &mut Command,
    ) -> anyhow::Result<()> {
        let job = cluster.client()?.job(self.0).await?;
        let mut forward = cluster.berth_command(
            &cluster.addresses().join(","),
            &["forward", &self.0.to_string()],
        );
        if matches!(port, Port::Master) {
            forward.arg(job.attempt.context("it runs")?.master_port.to_string());
        }
        let forward = Daemon::start(&mut forward, &cluster.dir().join("forward.log"))?;
        let (address, _) = wait::until("the port is forwarded", LONG, async || {
            let told = forward.output();
            let url = told
                .split_once("http://")
                .and_then(|(_, rest)| rest.split_once(' '));
            url.map(|(address, _)| address.to_owned()).ok_or(told)
        })
        .await?;
        program
            .arg(address)
            .envs(job.spec.context("it has a spec")?.env);
        let mut program = Daemon::start(program, &cluster.dir().join("outside.log"))?;
        ensure!(
            program.wait(LONG).await?.success(),
            "from outside: {}",
            program.output()
        );
        Ok(())
    }
}
