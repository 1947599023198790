//! Gangs at the pace of real training, whose ranks can be made slow in the ways that ranks are: by their processor, their
//! storage, their network, their share of the data. Steps are mostly waiting, so that two cores are enough for all ranks.

mod cpu_quota;
mod rank_io;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use berth_proto::v1;
use rustix::process::{Pid, Signal, kill_process};

use crate::client::Client;
use crate::cluster::{Cluster, LiveTask, Plan};
use crate::spec::{self, Shape};
use crate::wait;
use cpu_quota::Quota;
pub use rank_io::Ground;

/// Ranks of a gang, each on a node of its own.
pub const RANKS: usize = 4;
/// Samples of a rank's part of a batch, and what one takes. So many that parts by speed are hardly rounded.
const SAMPLES: u64 = 100;
const SAMPLE_MS: u64 = 5;
/// What a step takes, more or less.
pub const STEP: Duration = Duration::from_millis(SAMPLE_MS * SAMPLES);
/// For what no promise bounds.
const SOON: Duration = Duration::from_secs(120);

/// What slows a rank down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trouble {
    /// Its processes are stopped again and again, as where others take the processor.
    Stops,
    /// It may use half of the CPU time that it needs.
    Quota,
    /// Its storage answers late.
    Input,
    /// Its link to the others carries little.
    Network,
    /// It has more to work on than the others.
    Data,
}

impl Trouble {
    /// All.
    pub const ALL: [Trouble; 5] = [
        Trouble::Stops,
        Trouble::Quota,
        Trouble::Input,
        Trouble::Network,
        Trouble::Data,
    ];

    /// False if this host has no means for it.
    pub fn is_possible(self) -> bool {
        self != Trouble::Quota || cpu_quota::is_offered()
    }

    /// For people.
    pub fn name(self) -> &'static str {
        match self {
            Trouble::Stops => "stopped in bursts",
            Trouble::Quota => "CPU quota",
            Trouble::Input => "delayed input",
            Trouble::Network => "throttled link",
            Trouble::Data => "twice the data",
        }
    }

    /// What it must be put down to.
    pub fn cause(self) -> &'static str {
        match self {
            Trouble::Stops | Trouble::Quota => "compute",
            Trouble::Input => "input",
            Trouble::Network => "network",
            Trouble::Data => "data",
        }
    }
}

/// A gang that trains.
#[derive(Debug)]
pub struct Gang {
    /// What each rank depends on.
    pub grounds: Vec<Ground>,
    /// Its job.
    pub job: u64,
}

impl Gang {
    /// A cluster with a node for each rank, and one to spare.
    pub fn plan(dir: Option<PathBuf>) -> Plan {
        Plan {
            masters: 1,
            agents: RANKS + 1,
            gpus: 1,
            dir,
            ..Plan::default()
        }
    }

    /// Submits a gang and waits until it makes steps. `shape` changes the job before.
    ///
    /// # Errors
    /// If it does not come to train.
    pub async fn start(
        client: &Client,
        steps: u64,
        shape: impl FnOnce(&mut v1::JobSpec),
    ) -> anyhow::Result<Self> {
        let mut grounds = Vec::new();
        for _ in 0..RANKS {
            grounds.push(Ground::new().await?);
        }
        let here = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
        let program = here.join("src/stragglers/train.py");
        let sdk = here.join("../sdk/python");
        let mut job = spec::shell("paced", "").workers(RANKS as u32).gpus(1);
        job.groups[0].command = vec!["python3".into(), program.display().to_string()];
        let mut set = |name: String, value: String| job.env.insert(name, value);
        set("PYTHONPATH".into(), sdk.display().to_string());
        set("PYTHONDONTWRITEBYTECODE".into(), "1".into());
        set("STEPS".into(), steps.to_string());
        set("SAMPLES".into(), (SAMPLES * RANKS as u64).to_string());
        set("SAMPLE_MS".into(), SAMPLE_MS.to_string());
        set("SAVE_EVERY".into(), "20".into());
        for (rank, ground) in grounds.iter().enumerate() {
            let (storage, link) = (ground.storage_port, ground.link_port);
            set(format!("STORAGE_PORT_{rank}"), storage.to_string());
            set(format!("LINK_PORT_{rank}"), link.to_string());
        }
        shape(&mut job);
        let job = client.submit(&job).await?;
        let gang = Self { grounds, job };
        gang.reach(client, 1).await?;
        Ok(gang)
    }

    /// Waits until this step is done.
    ///
    /// # Errors
    /// If it is not in time, or the job has ended without it.
    pub async fn reach(&self, client: &Client, step: u64) -> anyhow::Result<Duration> {
        let what = format!("does step {step}");
        let reached = |view: &v1::Job| view.progress.is_some_and(|p| p.step >= step);
        let (_, took) = client.wait(self.job, &what, SOON, reached).await?;
        Ok(took)
    }

    /// Steps per second over the next `steps` of them.
    ///
    /// # Errors
    /// If they are not done in time.
    pub async fn pace(&self, client: &Client, steps: u64) -> anyhow::Result<f64> {
        let from = self.step(client).await? + 1;
        self.reach(client, from).await?;
        let took = self.reach(client, from + steps).await?;
        Ok(steps as f64 / took.as_secs_f64())
    }

    /// The newest step.
    ///
    /// # Errors
    /// If nobody answers.
    pub async fn step(&self, client: &Client) -> anyhow::Result<u64> {
        let view = client.job(self.job).await?;
        Ok(view.progress.map_or(0, |progress| progress.step))
    }

    /// A rank's process.
    ///
    /// # Errors
    /// If it has none.
    pub fn task(&self, cluster: &Cluster, rank: usize) -> anyhow::Result<LiveTask> {
        let mut tasks = cluster.tasks_of(self.job).into_iter();
        let task = tasks.find(|task| task.rank as usize == rank);
        task.context("this rank has no process")
    }

    /// Slows a rank down until the answer is dropped.
    ///
    /// # Errors
    /// If the rank has no process.
    pub fn trouble(
        &self,
        cluster: &Cluster,
        rank: usize,
        trouble: Trouble,
    ) -> anyhow::Result<Slowed<'_>> {
        let ground = &self.grounds[rank];
        let mut slowed = Slowed {
            grounds: &self.grounds,
            stop: Arc::default(),
        };
        let task = self.task(cluster, rank)?;
        match trouble {
            Trouble::Stops => {
                let pid = Pid::from_raw(task.pid).context("a process has a number above 0")?;
                slowed.stop_in_bursts(pid);
            }
            Trouble::Quota => slowed.halve_cpu_time(task.pid),
            Trouble::Input => ground.delay_input(Duration::from_millis(300)),
            // A bad link is its node's: whichever rank goes there has it, and who moves away does not.
            Trouble::Network => {
                let node = &cluster.agents[task.agent].name;
                let links = self.grounds.iter();
                links.for_each(|ground| ground.throttle(node, 160 << 10));
            }
            Trouble::Data => ground.set_length(2),
        }
        Ok(slowed)
    }

    /// The text of the first event of this kind about the job, from this sequence number on.
    ///
    /// # Errors
    /// After `deadline`.
    pub async fn event(
        &self,
        client: &Client,
        kind: &str,
        since_seq: u64,
        deadline: Duration,
    ) -> anyhow::Result<String> {
        let job = self.job;
        let (text, _) = wait::until(&format!("{kind} of job {job}"), deadline, async || {
            let events = client.events_from(since_seq).await;
            let (events, _) = events.map_err(|error| format!("{error:#}"))?;
            let mut of_job = events.into_iter().filter(|event| event.job == Some(job));
            let found = of_job.find(|event| event.kind == kind);
            found
                .map(|event| event.text)
                .ok_or_else(|| "not yet".to_owned())
        })
        .await?;
        Ok(text)
    }
}

/// A rank that is slowed down; dropping this ends it.
#[derive(Debug)]
pub struct Slowed<'g> {
    grounds: &'g [Ground],
    stop: Arc<AtomicBool>,
}

impl Slowed<'_> {
    /// Lets the process have half of the CPU time that it has had over two steps.
    fn halve_cpu_time(&mut self, pid: i32) {
        let stop = Arc::clone(&self.stop);
        std::thread::spawn(move || {
            let before = cpu_quota::used(pid)?;
            std::thread::sleep(2 * STEP);
            let needs = cpu_quota::used(pid)?.saturating_sub(before);
            let part = needs.as_secs_f64() / (2 * STEP).as_secs_f64();
            let quota = Quota::set(pid, part / 2.0)?;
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
            let pause = |ms| std::thread::sleep(Duration::from_millis(ms));
            while !stop.load(Ordering::Relaxed) && kill_process(pid, Signal::STOP).is_ok() {
                pause(30);
                let _ = kill_process(pid, Signal::CONT);
                pause(20);
            }
        });
    }
}

impl Drop for Slowed<'_> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for ground in self.grounds {
            ground.delay_input(Duration::ZERO);
            ground.unthrottle();
            ground.set_length(1);
        }
    }
}

/// The sequence number of the next event.
///
/// # Errors
/// If nobody answers.
pub async fn next_event(client: &Client) -> anyhow::Result<u64> {
    let newest = client.events().await?.last().map_or(0, |event| event.seq);
    Ok(newest + 1)
}
