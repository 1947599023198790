//! A gang with a realistic step rate, whose ranks can be slowed down by CPU, storage, network or data skew.
//!
//! Steps mostly sleep, so that two cores are enough for all ranks.

mod cpu_quota;
mod rank_io;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use berth_proto::v1;
use rustix::process::{Pid, Signal, kill_process};

use crate::client::TestClient;
use crate::cluster::{ClusterOptions, LiveTask, TestCluster};
use crate::spec::{self, JobSpecExt};
use crate::wait;
use cpu_quota::CpuQuotaGuard;
pub use rank_io::RankIo;

/// Gang size. Each rank has its own node.
pub const RANKS: usize = 4;
/// Large enough that rounding hardly matters when a batch is split by speed.
const SAMPLES_PER_RANK: u64 = 100;
const SAMPLE_MS: u64 = 5;
/// Approximate duration of a step.
pub const STEP_TIME: Duration = Duration::from_millis(SAMPLE_MS * SAMPLES_PER_RANK);
/// Generous limit for waits that have no guaranteed bound.
const TIMEOUT: Duration = Duration::from_secs(120);
const SLOW_INPUT_DELAY: Duration = Duration::from_millis(300);
const SLOW_LINK_BYTES_PER_S: u64 = 160 << 10;
const BURST_STOP_TIME: Duration = Duration::from_millis(30);
const BURST_RUN_TIME: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlowdownKind {
    /// The process is stopped repeatedly, as under CPU contention.
    Pauses,
    /// The process gets half of the CPU time that it needs.
    CpuQuota,
    /// The rank's storage responds slowly.
    Input,
    /// The rank's link has little bandwidth.
    Network,
    /// The rank has more data to process than the others.
    DataSkew,
}

impl SlowdownKind {
    pub const ALL: [SlowdownKind; 5] = [
        SlowdownKind::Pauses,
        SlowdownKind::CpuQuota,
        SlowdownKind::Input,
        SlowdownKind::Network,
        SlowdownKind::DataSkew,
    ];

    /// Whether this host can inject the slowdown.
    pub fn is_supported(self) -> bool {
        self != SlowdownKind::CpuQuota || cpu_quota::is_supported()
    }

    /// Label for reports.
    pub fn name(self) -> &'static str {
        match self {
            SlowdownKind::Pauses => "stopped in bursts",
            SlowdownKind::CpuQuota => "CPU quota",
            SlowdownKind::Input => "delayed input",
            SlowdownKind::Network => "throttled link",
            SlowdownKind::DataSkew => "twice the data",
        }
    }

    /// The cause that straggler detection must report.
    pub fn expected_cause(self) -> &'static str {
        match self {
            SlowdownKind::Pauses | SlowdownKind::CpuQuota => "compute",
            SlowdownKind::Input => "input",
            SlowdownKind::Network => "network",
            SlowdownKind::DataSkew => "data",
        }
    }
}

#[derive(Debug)]
pub struct TrainingGang {
    /// Storage and link, indexed by rank.
    pub rank_io: Vec<RankIo>,
    pub job: u64,
}

impl TrainingGang {
    /// Options for a cluster with one node per rank and one spare.
    pub fn cluster_options() -> ClusterOptions {
        ClusterOptions {
            masters: 1,
            agents: RANKS + 1,
            gpus: 1,
            ..ClusterOptions::default()
        }
    }

    /// Submits the gang, after `customise` has edited its spec, and waits for its first step.
    pub async fn start(
        client: &TestClient,
        steps: u64,
        customise: impl FnOnce(&mut v1::JobSpec),
    ) -> anyhow::Result<Self> {
        let mut rank_io = Vec::new();
        for _ in 0..RANKS {
            rank_io.push(RankIo::new().await?);
        }

        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/src/stragglers/train.py");
        let mut job = spec::shell("paced", "")
            .workers(RANKS as u32)
            .gpus(1)
            .with_sdk();
        job.groups[0].command = vec!["python3".into(), program.into()];
        let mut set_env = |name: &str, value: u64| job.env.insert(name.into(), value.to_string());
        set_env("PYTHONDONTWRITEBYTECODE", 1);
        set_env("STEPS", steps);
        set_env("SAMPLES", SAMPLES_PER_RANK * RANKS as u64);
        set_env("SAMPLE_MS", SAMPLE_MS);
        set_env("SAVE_EVERY", 20);
        for (rank, io) in rank_io.iter().enumerate() {
            set_env(&format!("STORAGE_PORT_{rank}"), io.storage_port.into());
            set_env(&format!("LINK_PORT_{rank}"), io.link_port.into());
        }
        customise(&mut job);

        let job = client.submit(&job).await?;
        let gang = Self { rank_io, job };
        gang.wait_for_step(client, 1).await?;
        Ok(gang)
    }

    /// Waits until the job has done `step`, and returns the time waited.
    pub async fn wait_for_step(&self, client: &TestClient, step: u64) -> anyhow::Result<Duration> {
        let description = format!("does step {step}");
        let reached = |status: &v1::Job| status.progress.is_some_and(|p| p.step >= step);
        let (_, elapsed) = client
            .wait(self.job, &description, TIMEOUT, reached)
            .await?;
        Ok(elapsed)
    }

    /// Returns steps per second, measured over the next `steps` steps.
    pub async fn measure_step_rate(&self, client: &TestClient, steps: u64) -> anyhow::Result<f64> {
        // Start the clock at a step boundary.
        let from = self.current_step(client).await? + 1;
        self.wait_for_step(client, from).await?;
        let elapsed = self.wait_for_step(client, from + steps).await?;
        Ok(steps as f64 / elapsed.as_secs_f64())
    }

    pub async fn current_step(&self, client: &TestClient) -> anyhow::Result<u64> {
        let status = client.job(self.job).await?;
        Ok(status.progress.map_or(0, |progress| progress.step))
    }

    /// Finds a rank's running process.
    pub fn task(&self, cluster: &TestCluster, rank: usize) -> anyhow::Result<LiveTask> {
        let mut tasks = cluster.tasks_of(self.job).into_iter();
        let task = tasks.find(|task| task.rank as usize == rank);
        task.context("this rank has no process")
    }

    /// Slows a rank down until the returned guard is dropped.
    pub fn slow_down(
        &self,
        cluster: &TestCluster,
        rank: usize,
        kind: SlowdownKind,
    ) -> anyhow::Result<SlowdownGuard<'_>> {
        let io = &self.rank_io[rank];
        let mut guard = SlowdownGuard {
            rank_io: &self.rank_io,
            stop: Arc::default(),
        };
        let task = self.task(cluster, rank)?;
        match kind {
            SlowdownKind::Pauses => {
                let pid = Pid::from_raw(task.pid).context("the task's pid is not positive")?;
                guard.stop_in_bursts(pid);
            }
            SlowdownKind::CpuQuota => guard.halve_cpu_time(task.pid),
            SlowdownKind::Input => io.delay_input(SLOW_INPUT_DELAY),
            // A slow link belongs to the node: it affects any rank placed there, and none that moves away.
            SlowdownKind::Network => {
                let node = &cluster.agents[task.agent].name;
                for link in &self.rank_io {
                    link.throttle(node, SLOW_LINK_BYTES_PER_S);
                }
            }
            SlowdownKind::DataSkew => io.set_sample_length(2),
        }
        Ok(guard)
    }

    /// Waits for the job's first event of this kind from `since_seq` on, and returns its text.
    pub async fn wait_for_event(
        &self,
        client: &TestClient,
        kind: &str,
        since_seq: u64,
        deadline: Duration,
    ) -> anyhow::Result<String> {
        let job = self.job;
        let (text, _) = wait::until(&format!("{kind} of job {job}"), deadline, async || {
            let events = client.events_from(since_seq).await;
            let (events, _) = events.map_err(|error| format!("{error:#}"))?;
            events
                .into_iter()
                .find(|event| event.job == Some(job) && event.kind == kind)
                .map(|event| event.text)
                .ok_or_else(|| "not yet".to_owned())
        })
        .await?;
        Ok(text)
    }
}

/// Ends a slowdown when dropped.
#[derive(Debug)]
pub struct SlowdownGuard<'g> {
    rank_io: &'g [RankIo],
    /// Tells the thread that maintains a CPU slowdown to exit.
    stop: Arc<AtomicBool>,
}

impl SlowdownGuard<'_> {
    /// Measures the process's CPU usage over two steps, then limits it to half of that.
    fn halve_cpu_time(&mut self, pid: i32) {
        let stop = Arc::clone(&self.stop);
        std::thread::spawn(move || {
            let before = cpu_quota::cpu_time(pid)?;
            std::thread::sleep(2 * STEP_TIME);
            let used = cpu_quota::cpu_time(pid)?.saturating_sub(before);
            let cores = used.as_secs_f64() / (2 * STEP_TIME).as_secs_f64();
            let quota = CpuQuotaGuard::apply(pid, cores / 2.0)?;
            while !stop.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(20));
            }
            drop(quota);
            Some(())
        });
    }

    /// Lets the process run for 40 % of the time.
    fn stop_in_bursts(&mut self, pid: Pid) {
        let stop = Arc::clone(&self.stop);
        std::thread::spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                if kill_process(pid, Signal::STOP).is_err() {
                    return;
                }
                std::thread::sleep(BURST_STOP_TIME);
                let _ = kill_process(pid, Signal::CONT);
                std::thread::sleep(BURST_RUN_TIME);
            }
        });
    }
}

impl Drop for SlowdownGuard<'_> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for io in self.rank_io {
            io.delay_input(Duration::ZERO);
            io.unthrottle();
            io.set_sample_length(1);
        }
    }
}

/// Returns the sequence number that the cluster's next event will have.
pub async fn next_event_seq(client: &TestClient) -> anyhow::Result<u64> {
    let newest = client.events().await?.last().map_or(0, |event| event.seq);
    Ok(newest + 1)
}
