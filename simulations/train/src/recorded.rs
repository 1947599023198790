//! Recorded jobs of a fixed size, cut and put on clusters.

use std::ops::Range;
use std::sync::Arc;

use berth_sim::cluster;
use berth_sim::experiment::StopCosts;
use berth_sim::experiment::costs::CheckpointInterval;
use berth_sim::input::InputSource;
use berth_sim::load::{self, ClusterLimits, LoadOptions, TraceFormat};
use berth_types::NodeSpec;
use berth_world::workload_sim::{JobTruth, SimCluster, SimSettings, TraceJob, WorkloadTrace};

use crate::workloads::traces;
use berth_scaling::random::ScalingRng;

/// A day.
pub const DAY_MS: u64 = 86_400_000;
/// How far [`shaken`] moves an arrival at most, in mean times between two.
const SHAKE: f64 = 0.5;

/// A trace below `BERTH_TRACES`.
#[derive(Clone, Debug)]
pub struct Origin {
    /// As tables have it.
    pub name: &'static str,
    cluster: &'static str,
    file: &'static str,
    format: TraceFormat,
    /// Days that weights may be trained and chosen on.
    pub trained: Range<u64>,
    /// Days for the report alone.
    pub unseen: Range<u64>,
}

/// Helios' cluster Venus (Hu et al., SC 2021).
pub const VENUS: Origin = Origin {
    name: "Venus",
    cluster: "venus",
    file: "helios-venus-2020/jobs.csv.gz",
    format: TraceFormat::Helios,
    trained: 8..112,
    unseen: 120..134,
};
/// Microsoft's Philly (Jeon et al., USENIX ATC 2019).
pub const PHILLY: Origin = Origin {
    name: "Philly",
    cluster: "philly-vc",
    file: "philly-2017/jobs.csv.gz",
    format: TraceFormat::Philly,
    trained: 20..66,
    unseen: 73..87,
};
/// A sample of Alibaba's PAI (Weng et al., NSDI 2022).
pub const PAI: Origin = Origin {
    name: "PAI",
    cluster: "venus",
    file: "alibaba-pai-2020/jobs_sample.csv.gz",
    format: TraceFormat::Pai,
    trained: 0..0,
    unseen: 0..49,
};

/// The KTH SP2 log of the Parallel Workloads Archive, which has real users and time limits.
pub const KTH: Origin = Origin {
    name: "KTH",
    cluster: "kth",
    file: "kth-1996/jobs.swf.gz",
    format: TraceFormat::Swf,
    trained: 0..0,
    unseen: 0..365,
};

/// A trace that was read, with its cluster.
#[derive(Clone, Debug)]
pub struct Recorded {
    cluster: Arc<SimCluster>,
    jobs: Vec<TraceJob>,
}

impl Origin {
    /// Reads it.
    ///
    /// # Errors
    /// If it is not there or not sound.
    pub fn read(&self) -> anyhow::Result<Recorded> {
        let cluster = cluster::open(self.cluster)?.cluster;
        let mut limits = ClusterLimits::from_cluster(&cluster);
        limits.skip_oversized = true;
        let source = InputSource::open(&traces()?.join(self.file))?;
        let jobs = load::load(self.format, source, &LoadOptions::default(), &limits)?
            .trace
            .jobs;
        Ok(Recorded {
            cluster: Arc::new(cluster),
            jobs,
        })
    }
}

impl Recorded {
    /// The jobs of these days, from time 0 on.
    pub fn days(&self, days: &Range<u64>) -> Vec<TraceJob> {
        let jobs = self
            .jobs
            .iter()
            .filter(|job| days.contains(&(job.submit_ms / DAY_MS)));
        jobs.map(|job| TraceJob {
            submit_ms: job.submit_ms - days.start * DAY_MS,
            ..job.clone()
        })
        .collect()
    }

    /// These jobs on the cluster that they were recorded on, so many times as fast.
    pub fn setting(&self, jobs: Vec<TraceJob>, load: f64, saves: bool) -> SimSettings {
        rigid(Arc::clone(&self.cluster), faster(jobs, load), saves)
    }

    /// The same on one pool of its largest nodes, of which they ask for this share of the GPU time. Jobs ask for nothing but GPUs, and those
    /// for more than a quarter of the pool are left out.
    pub fn pooled(&self, mut jobs: Vec<TraceJob>, load: f64, saves: bool) -> SimSettings {
        let like = self
            .cluster
            .nodes
            .iter()
            .max_by_key(|node| node.gpus.len())
            .cloned()
            .unwrap_or_default();
        let node_milligpu = 1_000.0 * like.gpus.len() as f64;
        let span_ms = jobs.last().map_or(1.0, |job| job.submit_ms as f64 + 1.0);
        let asked = |jobs: &[TraceJob]| jobs.iter().map(milligpu_ms).sum::<f64>() / span_ms;
        let nodes = (asked(&jobs) / load / node_milligpu).round().max(2.0);
        jobs.retain(|job| job.spec.min_milligpu() as f64 <= (nodes / 4.0).max(1.0) * node_milligpu);
        for job in &mut jobs {
            for group in &mut Arc::make_mut(&mut job.spec).groups {
                group.resources.millicpu = 0;
                group.resources.mem_bytes = 0;
                group.node_labels.clear();
            }
        }
        let faster_by = load * nodes * node_milligpu / asked(&jobs).max(1.0);
        let nodes = (0..nodes as u32).map(|number| NodeSpec {
            name: format!("n{number}"),
            ..like.clone()
        });
        let cluster = SimCluster {
            nodes: nodes.collect(),
            ..SimCluster::clone(&self.cluster)
        };
        rigid(Arc::new(cluster), faster(jobs, faster_by), saves)
    }
}

fn milligpu_ms(job: &TraceJob) -> f64 {
    match job.truth {
        JobTruth::Rigid(rigid) => rigid.run_ms as f64 * job.spec.min_milligpu() as f64,
        JobTruth::Model(_) => 0.0,
    }
}

fn rigid(cluster: Arc<SimCluster>, jobs: Vec<TraceJob>, saves: bool) -> SimSettings {
    let mut setting = SimSettings::new(
        cluster,
        Arc::new(WorkloadTrace {
            name: String::new(),
            jobs,
        }),
    );
    let usual = StopCosts::default();
    setting.overheads = StopCosts {
        checkpoint_every: if saves {
            usual.checkpoint_every
        } else {
            CheckpointInterval::Never
        },
        ..usual
    }
    .overheads();
    setting
}

/// The same jobs, so many times as fast.
pub fn faster(mut jobs: Vec<TraceJob>, load: f64) -> Vec<TraceJob> {
    jobs.iter_mut()
        .for_each(|job| job.submit_ms = (job.submit_ms as f64 / load) as u64);
    jobs
}

/// This share of them, drawn at random.
pub fn thinned(mut jobs: Vec<TraceJob>, share: f64, random: &mut ScalingRng) -> Vec<TraceJob> {
    jobs.retain(|_| random.uniform() < share);
    jobs
}

/// The same run with other jobs.
pub fn with_jobs(setting: &SimSettings, jobs: Vec<TraceJob>) -> SimSettings {
    let name = setting.trace.name.clone();
    SimSettings {
        trace: Arc::new(WorkloadTrace { name, jobs }),
        ..setting.clone()
    }
}

/// The same jobs in the same order, each a little later. Who gets a GPU a minute earlier changes all that follows, so this is another
/// draw of the same workload.
pub fn shaken(setting: &SimSettings, seed: u64) -> SimSettings {
    let mut jobs = setting.trace.jobs.clone();
    let mut random = ScalingRng::new(seed, 7);
    let mut before_ms = 0;
    let span_ms = jobs
        .last()
        .zip(jobs.first())
        .map_or(0, |(last, first)| last.submit_ms - first.submit_ms);
    let most_ms = SHAKE * span_ms as f64 / jobs.len().max(1) as f64;
    for job in &mut jobs {
        job.submit_ms = (job.submit_ms + (random.uniform() * most_ms) as u64).max(before_ms);
        before_ms = job.submit_ms;
    }
    SimSettings {
        seed,
        ..with_jobs(setting, jobs)
    }
}
