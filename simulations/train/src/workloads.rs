//! Workloads of Sia's artifact, ready to run under any policy, on its cluster or on a multiple of it.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use berth_policy::FamilyPriors;
use berth_policy::flow::{Flow, FlowConfig};
use berth_sim::cluster;
use berth_sim::input::{InputSource, traces_dir};
use berth_sim::load::ClusterLimits;
use berth_sim::load::sia::{self, SiaOptions};
use berth_sim::load::sia_profiles::{self, Applications, GPU_TYPES};
use berth_types::NodeSpec;
use berth_world::workload_sim::{
    NodeFaultRates, RoundSchedule, SimCluster, SimSettings, TraceJob, WorkloadTrace,
};

use crate::rollout::rollout;

/// Length of Sia's own rounds.
const ROUND_MS: u64 = 60_000;
const HOUR_MS: u64 = 3_600_000;

/// What may be trained on. Of the others, philly-5 and 6 are for choosing, and all else is for the report.
pub const TRAINING: [&str; 4] = [
    "philly/workload-1",
    "philly/workload-2",
    "philly/workload-3",
    "philly/workload-4",
];

/// An application that is never trained on, so that it can be seen what comes of jobs like none before.
pub const LEFT_OUT: &str = "deepspeech2";

/// A workload on a cluster.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Case {
    /// File below `workloads/` without its ending, such as `philly/workload-5`.
    pub workload: &'static str,
    /// Arrivals come this many times as fast.
    pub load: f64,
    /// Every node and every job is there this many times, as in the artifact's own larger workloads.
    pub copies: u32,
    /// GPUs get too hot: each is slow for 4 of 48 hours, at 0.4 of its speed.
    pub hot: bool,
    /// Rounds follow what happens, as on a live cluster, and do not come every minute.
    pub on_event: bool,
}

/// The files that workloads are made of, read once.
#[derive(Debug)]
pub struct Library {
    folder: PathBuf,
    applications: Applications,
    cluster: SimCluster,
}

/// The folder of recorded traces.
///
/// # Errors
/// If nobody says where it is.
pub fn traces() -> anyhow::Result<PathBuf> {
    let hint = "BERTH_TRACES is not set; hint: the folder that has sia-2023/ and openb-2023/";
    traces_dir().context(hint)
}

impl Library {
    /// Opens Sia's files below `BERTH_TRACES`.
    ///
    /// # Errors
    /// If they are not there or not sound.
    pub fn open() -> anyhow::Result<Self> {
        let folder = traces()?.join("sia-2023");
        let cluster = cluster::open("sia-het64")?.cluster;
        let limits = ClusterLimits::from_cluster(&cluster);
        let types = GPU_TYPES.into_iter();
        let types: Vec<_> = types.filter(|kind| limits.has_model(kind.model)).collect();
        let applications = sia_profiles::read(&folder.join("scaling_profiles.tar.gz"), &types)?;
        Ok(Self {
            folder,
            applications,
            cluster,
        })
    }

    /// The applications as they were measured.
    pub fn applications(&self) -> &Applications {
        &self.applications
    }

    /// Sia's cluster of 64 GPUs.
    pub fn cluster(&self) -> &SimCluster {
        &self.cluster
    }

    /// A workload's file.
    ///
    /// # Errors
    /// If it is not there.
    pub fn text(&self, workload: &str) -> anyhow::Result<String> {
        let path = self.folder.join(format!("workloads/{workload}.csv"));
        std::fs::read_to_string(&path).with_context(|| format!("{} cannot be read", path.display()))
    }

    /// Jobs of these applications, from the text of a workload's file.
    ///
    /// # Errors
    /// If it is not sound.
    pub fn read(
        &self,
        text: String,
        applications: &Applications,
        cluster: &SimCluster,
        reading: &SiaOptions,
    ) -> anyhow::Result<WorkloadTrace> {
        let source = InputSource::from_bytes("workload.csv", text)?;
        Ok(sia::read(
            source,
            applications,
            &ClusterLimits::from_cluster(cluster),
            reading,
        )?
        .trace)
    }

    /// A case, for policies that know as much of its jobs as `reading` says.
    ///
    /// # Errors
    /// If its workload is not there or not sound.
    pub fn setting(&self, case: &Case, reading: &SiaOptions) -> anyhow::Result<SimSettings> {
        self.setting_of(self.text(case.workload)?, case, reading)
    }

    /// The same, from the text of the workload's file.
    fn setting_of(
        &self,
        text: String,
        case: &Case,
        reading: &SiaOptions,
    ) -> anyhow::Result<SimSettings> {
        let cluster = enlarged(&self.cluster, case.copies);
        let mut reading = *reading;
        if case.copies > 1 {
            reading.max_gpus = MEASURED_GPUS;
        }
        let mut trace = self.read(text, &self.applications, &cluster, &reading)?;
        for job in &mut trace.jobs {
            job.submit_ms = (job.submit_ms as f64 / case.load).round() as u64;
        }
        let jobs = trace.jobs.iter().flat_map(|job| repeated(job, case.copies));
        trace.jobs = jobs.collect();
        let mut setting = setting(cluster, trace);
        if case.on_event {
            setting.rounds = RoundSchedule::default();
        }
        if case.hot {
            setting.faults.default = NodeFaultRates {
                degrades_every_ms: 44 * HOUR_MS,
                degraded_ms: 4 * HOUR_MS,
                degraded_per_mille: 400,
                ..NodeFaultRates::default()
            };
        }
        Ok(setting)
    }

    /// What a cluster remembers that has run the workloads that may be trained on, one after the other, all of them or without
    /// [`LEFT_OUT`].
    ///
    /// # Errors
    /// If one of them is not sound.
    pub fn past(&self, all: bool) -> anyhow::Result<FamilyPriors> {
        let left_out = format!(",{LEFT_OUT},");
        let mut priors = FamilyPriors::default();
        for workload in TRAINING {
            let case = Case {
                workload,
                load: 1.0,
                copies: 1,
                hot: false,
                on_event: false,
            };
            let text = self.text(workload)?;
            let lines = text.lines().filter(|line| all || !line.contains(&left_out));
            let text = lines.flat_map(|line| [line, "\n"]).collect();
            let mut flow = Flow::new(FlowConfig::default(), priors);
            rollout(
                &self.setting_of(text, &case, &SiaOptions::default())?,
                &mut flow,
            )?;
            priors = flow.into_priors().without_jobs();
        }
        Ok(priors)
    }
}

/// Most GPUs of a job on a cluster with more nodes of a kind than Sia's: how fast applications are on more was not
/// measured, and a job that got them would make no progress.
pub const MEASURED_GPUS: u32 = 16;

/// A trace on a cluster in rounds as published.
pub fn setting(cluster: SimCluster, trace: WorkloadTrace) -> SimSettings {
    let mut setting = SimSettings::new(Arc::new(cluster), Arc::new(trace));
    setting.rounds = RoundSchedule::Every { ms: ROUND_MS };
    setting
}

fn repeated(job: &TraceJob, copies: u32) -> impl Iterator<Item = TraceJob> + '_ {
    (0..copies).map(|copy| TraceJob {
        key: match copy {
            0 => job.key.clone(),
            _ => format!("{}.{copy}", job.key),
        },
        ..job.clone()
    })
}

/// So many of each node, kind by kind.
fn enlarged(cluster: &SimCluster, copies: u32) -> SimCluster {
    let node = |node: &NodeSpec, copy: u32| NodeSpec {
        name: match copy {
            0 => node.name.clone(),
            _ => format!("{}.{copy}", node.name),
        },
        ..node.clone()
    };
    let nodes = cluster.nodes.iter();
    let nodes = nodes.flat_map(|known| (0..copies).map(move |copy| node(known, copy)));
    SimCluster {
        nodes: nodes.collect(),
        ..cluster.clone()
    }
}
