//! Compares four queueing policies on Philly's virtual clusters and on Venus, as Helios does: FIFO, shortest job first
//! (SJF), shortest remaining time first (SRTF) and quasi-shortest service first (QSSF).
//!
//! Source: Hu et al., "Characterization and prediction of deep learning workloads in large-scale GPU datacenters", SC
//! 2021, section 4.2, and its artifact (S-Lab-System-Group/HeliosArtifact, `framework/QSSF Service`). The setup is
//! theirs:
//!
//! - Each virtual cluster runs alone, on homogeneous nodes of 8 GPUs.
//! - All policies but SRTF block behind the first job that does not fit.
//! - Jobs smaller than a node are placed by best fit, and larger ones take whole nodes.
//! - SJF and SRTF know true durations. QSSF on Philly gets durations with an error from the distribution that the
//!   authors measured on Helios.
//! - An eviction costs 7 s (one GPU), 30 s (one node) or 60 s (more).
//!
//! The jobs differ: Philly's public lists are incomplete, and Venus' has no virtual clusters. Only the ranking of the
//! policies is therefore comparable, not individual values.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use berth_types::{JobSpec, MILLI};
use berth_world::workload_sim::{
    FamilyOverheads, GuaranteeMode, JobOverhead, JobTruth, RuntimeVisibility, SimCluster,
    SimSettings, TraceJob, WorkloadTrace,
};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};

use super::simulate;
use super::table::{MetricTolerance, ReportRow};
use crate::cluster;
use crate::input::InputSource;
use crate::load::{self, ClusterLimits, LoadOptions, LoadedTrace, TraceFormat};

const GPUS_PER_NODE: u64 = 8;
const ONE_GPU_FAMILY: &str = "one";
const ONE_NODE_FAMILY: &str = "node";
const MULTI_NODE_FAMILY: &str = "more";
/// The most by which a job's run time may differ between Philly's two lists.
const DUPLICATE_TOLERANCE_MS: u64 = 2_000;
/// FIFO's published mean completion time on Venus.
const VENUS_FIFO_JCT_S: f64 = 64_702.0;

/// October and November 2017, the period of the published runs, in Unix seconds by the trace's clock.
const PHILLY_PERIOD_S: std::ops::Range<u64> = 1_506_816_000..1_512_086_400;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeliosPolicy {
    /// The policy's name in the paper.
    pub name: &'static str,
    /// The equivalent Berth policy.
    pub policy: &'static str,
    durations: DurationKnowledge,
}

/// The information that a policy gets about job durations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DurationKnowledge {
    Unknown,
    Exact,
    /// The true duration with a random error.
    Estimated,
}

/// The policies, in the order of the published table.
pub const POLICIES: [HeliosPolicy; 4] = [
    HeliosPolicy {
        name: "FIFO",
        policy: "fifo:backfill=none",
        durations: DurationKnowledge::Unknown,
    },
    HeliosPolicy {
        name: "SJF",
        policy: "sjf:backfill=none",
        durations: DurationKnowledge::Exact,
    },
    HeliosPolicy {
        name: "SRTF",
        policy: "srtf:preempt=yes",
        durations: DurationKnowledge::Exact,
    },
    HeliosPolicy {
        name: "QSSF",
        policy: "qssf:estimate=given,backfill=none",
        durations: DurationKnowledge::Estimated,
    },
];

/// Published mean completion times for Philly's virtual clusters that have a public job list, in the order of
/// [`POLICIES`]. Source: `plot/result_plot.ipynb` in the artifact.
pub const PHILLY_JCT_S: [(&str, [f64; 4]); 9] = [
    ("6214e9", [97_501.0, 23_337.0, 19_532.0, 26_022.0]),
    ("7f04ca", [133_826.0, 133_271.0, 132_980.0, 133_941.0]),
    ("11cb48", [82_540.0, 14_444.0, 9_057.0, 21_051.0]),
    ("b436b2", [28_732.0, 28_610.0, 28_291.0, 28_642.0]),
    ("e13805", [87_265.0, 85_949.0, 85_314.0, 85_886.0]),
    ("2869ce", [70_215.0, 56_388.0, 53_128.0, 58_088.0]),
    ("ed69ec", [28_345.0, 28_346.0, 28_346.0, 28_346.0]),
    ("103959", [24_743.0, 23_283.0, 22_735.0, 23_219.0]),
    ("0e4a51", [233_539.0, 168_747.0, 146_023.0, 196_886.0]),
];

/// Published mean completion and queueing times over all eleven virtual clusters of Philly, in the order of
/// [`POLICIES`].
pub const PHILLY_OVERALL_S: [(f64, f64); 4] = [
    (86_072.0, 56_531.0),
    (34_272.0, 4_731.0),
    (30_683.0, 1_138.0),
    (37_324.0, 7_783.0),
];

pub const PHILLY_CAVEAT: &str = "job lists incomplete: of the long jobs only the first 2,000 per virtual cluster, of \
     the short ones a subset, and two of eleven virtual clusters missing";
pub const VENUS_CAVEAT: &str = "the list names no virtual clusters, so all jobs share one cluster of 1,064 GPUs, and it \
     covers March to August instead of September";

/// Measured and published results for one cluster and policy.
#[derive(Clone, Debug, PartialEq)]
pub struct QueueingResult {
    /// The virtual cluster, or `all`.
    pub cluster: String,
    /// The policy's name in the paper.
    pub policy: &'static str,
    /// Number of completed jobs.
    pub jobs: u64,
    /// Mean job completion time, from submission to end.
    pub avg_jct_s: f64,
    /// Mean time spent pending.
    pub avg_queue_s: f64,
    pub published_jct_s: Option<f64>,
    pub published_queue_s: Option<f64>,
    pub evictions: u64,
    /// Why the measured and published values differ.
    pub caveat: &'static str,
}

/// Runs Philly, and returns a result for each virtual cluster and policy, followed by the totals (`all`). `seed`
/// determines the errors in QSSF's estimates.
pub fn philly(traces: &Path, seed: u64) -> anyhow::Result<Vec<QueueingResult>> {
    let lists = philly_jobs(traces)?;
    let whole_cluster = cluster::open("philly-vc")?.cluster;
    let mut rows = Vec::new();
    let mut sums = POLICIES.map(|_| QueueingResult::empty("all", PHILLY_CAVEAT));
    for (vc, published) in PHILLY_JCT_S {
        let nodes = whole_cluster.nodes.iter();
        let vc_nodes = nodes.filter(|node| node.labels.get("vc").is_some_and(|label| label == vc));
        let cluster = SimCluster {
            name: vc.to_owned(),
            nodes: vc_nodes.cloned().collect(),
            ..SimCluster::default()
        };
        let capacity = cluster.milligpu();
        let jobs = lists.get(vc).into_iter().flatten();
        let jobs: Vec<TraceJob> = jobs
            .filter(|job| requested_milligpu(&job.spec) <= capacity)
            .cloned()
            .collect();
        let setting = setting(cluster, vc, jobs);
        for (index, entry) in POLICIES.iter().enumerate() {
            let mut row = measure(&setting, entry, seed, PHILLY_CAVEAT)?;
            row.published_jct_s = Some(published[index]);
            sums[index].merge(&row);
            rows.push(row);
        }
    }
    for ((sum, entry), (jct_s, queue_s)) in sums.iter_mut().zip(POLICIES).zip(PHILLY_OVERALL_S) {
        sum.policy = entry.name;
        sum.published_jct_s = Some(jct_s);
        sum.published_queue_s = Some(queue_s);
    }
    rows.extend(sums);
    Ok(rows)
}

/// Runs Venus as one cluster, with arrivals `load` times as fast as recorded.
///
/// Nothing comparable is published for these months. FIFO's reference value is for September with virtual clusters
/// (Helios, table 3), and is shown only at the recorded load. At that load the mean wait in a shared cluster is below a
/// second, so policies differ only at a higher one, such as 1.6.
pub fn venus(traces: &Path, load: f64, seed: u64) -> anyhow::Result<Vec<QueueingResult>> {
    let path = traces.join("helios-venus-2020/jobs.csv.gz");
    let mut cluster = cluster::open("venus")?.cluster;
    // The job list names no virtual clusters, so remove the labels that divide the nodes among them.
    for node in &mut cluster.nodes {
        node.labels.clear();
    }
    let mut limits = ClusterLimits::from_cluster(&cluster);
    limits.skip_oversized = true;
    let mut loaded = load::load(
        TraceFormat::Helios,
        InputSource::open(&path)?,
        &LoadOptions::default(),
        &limits,
    )?;
    for job in &mut loaded.trace.jobs {
        job.submit_ms = (job.submit_ms as f64 / load) as u64;
    }
    let setting = setting(cluster, "venus", loaded.trace.jobs);
    let mut rows = Vec::new();
    for entry in &POLICIES {
        let mut row = measure(&setting, entry, seed, VENUS_CAVEAT)?;
        if entry.name == "FIFO" && load == 1.0 {
            row.published_jct_s = Some(VENUS_FIFO_JCT_S);
        }
        rows.push(row);
    }
    Ok(rows)
}

impl QueueingResult {
    fn empty(cluster: &str, caveat: &'static str) -> Self {
        Self {
            cluster: cluster.to_owned(),
            policy: "",
            jobs: 0,
            avg_jct_s: 0.0,
            avg_queue_s: 0.0,
            published_jct_s: None,
            published_queue_s: None,
            evictions: 0,
            caveat,
        }
    }

    /// Adds `other`, weighting the means by job count.
    fn merge(&mut self, other: &QueueingResult) {
        let jobs = self.jobs as f64;
        let other_jobs = other.jobs as f64;
        let mean = |a: f64, b: f64| (a * jobs + b * other_jobs) / (jobs + other_jobs).max(1.0);
        self.avg_jct_s = mean(self.avg_jct_s, other.avg_jct_s);
        self.avg_queue_s = mean(self.avg_queue_s, other.avg_queue_s);
        self.jobs += other.jobs;
        self.evictions += other.evictions;
    }
}

/// From best to worst.
pub const PUBLISHED_ORDER: [&str; 4] = ["SRTF", "SJF", "QSSF", "FIFO"];

/// Converts results to report rows. Individual values are informational; only the ranking of the overall means must
/// match the published one.
pub fn to_report_rows(rows: &[QueueingResult]) -> Vec<ReportRow> {
    let mut report = Vec::new();
    for row in rows {
        for (metric, measured, published) in [
            ("avg JCT s", row.avg_jct_s, row.published_jct_s),
            ("avg queue s", row.avg_queue_s, row.published_queue_s),
        ] {
            let label = format!("{} under {}, {metric}", row.cluster, row.policy);
            let line = ReportRow::new(
                "queues",
                label,
                measured,
                published,
                MetricTolerance::Unchecked,
            );
            report.push(line.with_remark(row.caveat));
        }
    }

    // The overall results come last, one for each policy.
    let overall = rows.last_chunk::<{ POLICIES.len() }>();
    let row_for = |policy: &str| overall?.iter().find(|row| row.policy == policy);
    for pair in PUBLISHED_ORDER.windows(2) {
        if let (Some(better), Some(worse)) = (row_for(pair[0]), row_for(pair[1])) {
            let label = format!(
                "{}: avg JCT under {} over {}",
                better.cluster, better.policy, worse.policy
            );
            let ratio = better.avg_jct_s / worse.avg_jct_s;
            report.push(ReportRow::at_most("queues", label, ratio, 1.0));
        }
    }
    report
}

/// Merges Philly's two job lists for the published period, without duplicates. Jobs are grouped by virtual cluster and
/// sorted by submission time.
fn philly_jobs(traces: &Path) -> anyhow::Result<BTreeMap<String, Vec<TraceJob>>> {
    // Run times of the earlier list's jobs, by virtual cluster, second of submission and size.
    let mut seen: BTreeMap<(String, u64, u64), Vec<u64>> = BTreeMap::new();
    let mut lists: BTreeMap<String, Vec<TraceJob>> = BTreeMap::new();
    for file in ["derived_jobs_ge20min.csv.gz", "jobs.csv.gz"] {
        let path = traces.join("philly-2017").join(file);
        let limits = ClusterLimits::unlimited();
        let loaded = load::load(
            TraceFormat::Philly,
            InputSource::open(&path)?,
            &LoadOptions::default(),
            &limits,
        )?;
        // These join `seen` only after the whole file, because similar jobs within one list are not duplicates.
        let mut new_jobs = Vec::new();
        for job in with_unix_times(loaded, file) {
            let seconds = job.submit_ms / 1_000;
            let key = (
                job.spec.queue.clone(),
                seconds,
                requested_milligpu(&job.spec),
            );
            let JobTruth::Rigid(truth) = &job.truth else {
                continue;
            };
            if !PHILLY_PERIOD_S.contains(&seconds) {
                continue;
            }
            let run_ms = truth.run_ms;
            let is_same_run = |seen_ms: &u64| seen_ms.abs_diff(run_ms) <= DUPLICATE_TOLERANCE_MS;
            if let Some(runs) = seen.get_mut(&key)
                && let Some(index) = runs.iter().position(is_same_run)
            {
                // Each earlier job accounts for only one duplicate.
                runs.swap_remove(index);
            } else {
                new_jobs.push((key, run_ms, job));
            }
        }
        for (key, run_ms, job) in new_jobs {
            lists.entry(job.spec.queue.clone()).or_default().push(job);
            seen.entry(key).or_default().push(run_ms);
        }
    }

    for jobs in lists.values_mut() {
        jobs.sort_by_key(|job| job.submit_ms);
        for job in jobs {
            job.submit_ms -= PHILLY_PERIOD_S.start * 1_000;
        }
    }
    Ok(lists)
}

/// Converts submission times to Unix time, and prefixes job keys to keep them unique across files.
fn with_unix_times(loaded: LoadedTrace, file: &str) -> impl Iterator<Item = TraceJob> {
    let began_s = loaded
        .began_s
        .and_then(|s| u64::try_from(s).ok())
        .unwrap_or(0);
    let prefix = file.split('.').next().unwrap_or(file).to_owned();
    loaded.trace.jobs.into_iter().map(move |mut job| {
        job.submit_ms += began_s * 1_000;
        job.key = format!("{prefix}-{}", job.key);
        job
    })
}

fn requested_milligpu(spec: &JobSpec) -> u64 {
    spec.groups
        .iter()
        .map(|group| u64::from(group.min_workers) * u64::from(group.resources.milligpu))
        .sum()
}

/// Builds a simulation with the published eviction costs for each job size.
fn setting(cluster: SimCluster, name: &str, mut jobs: Vec<TraceJob>) -> SimSettings {
    // Overheads are set by job family, so each size class becomes a family.
    for job in &mut jobs {
        let gpus = requested_milligpu(&job.spec) / u64::from(MILLI);
        let size = match gpus {
            0..=1 => ONE_GPU_FAMILY,
            2..=GPUS_PER_NODE => ONE_NODE_FAMILY,
            _ => MULTI_NODE_FAMILY,
        };
        let labels = &mut Arc::make_mut(&mut job.spec).labels;
        labels.insert("family".to_owned(), size.to_owned());
    }
    let trace = WorkloadTrace {
        name: name.to_owned(),
        jobs,
    };
    let mut setting = SimSettings::new(Arc::new(cluster), Arc::new(trace));
    setting.guarantees = GuaranteeMode::Off;
    let mut overheads = FamilyOverheads::default();
    for (size, restart_ms) in [
        (ONE_GPU_FAMILY, 7_000),
        (ONE_NODE_FAMILY, 30_000),
        (MULTI_NODE_FAMILY, 60_000),
    ] {
        let overhead = JobOverhead {
            restart_ms,
            ..JobOverhead::default()
        };
        overheads.by_family.insert(size.to_owned(), overhead);
    }
    setting.overheads = overheads;
    setting
}

fn measure(
    setting: &SimSettings,
    entry: &HeliosPolicy,
    seed: u64,
    caveat: &'static str,
) -> anyhow::Result<QueueingResult> {
    let mut setting = setting.clone();
    match entry.durations {
        DurationKnowledge::Unknown => {}
        DurationKnowledge::Exact => setting.runtime_visibility = RuntimeVisibility::Oracle,
        DurationKnowledge::Estimated => {
            setting.trace = Arc::new(with_noisy_estimates(&setting.trace, seed))
        }
    }
    let name = setting.trace.name.clone();
    let outcome = simulate(&setting, entry.policy)
        .with_context(|| format!("the run of `{name}` under `{}` failed", entry.policy))?;
    let metrics = outcome.metrics(entry.policy, &name);
    Ok(QueueingResult {
        policy: entry.name,
        jobs: metrics.completed,
        avg_jct_s: metrics.avg_jct_s,
        avg_queue_s: metrics.avg_queue_s,
        evictions: outcome.evictions,
        ..QueueingResult::empty(&name, caveat)
    })
}

/// Gives each job an expected duration, with errors distributed like the published ones.
fn with_noisy_estimates(trace: &WorkloadTrace, seed: u64) -> WorkloadTrace {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut trace = trace.clone();
    for job in &mut trace.jobs {
        if let JobTruth::Rigid(truth) = &job.truth {
            // An expected duration of 0 would mean that there is no estimate.
            let expected_ms = (truth.run_ms as f64 * sample_error_factor(&mut rng)).max(1.0) as u64;
            Arc::make_mut(&mut job.spec).expected_ms = expected_ms;
        }
    }
    trace
}

/// Samples the ratio of estimated to true duration, clamped at 0. The error, in either direction, is at most 10 % for a
/// tenth of the jobs, 50 % for half, 100 % for 70 %, a factor of 10 for 90 % and a factor of 100 for all
/// (`estimators/philly_estimate.py` in the artifact).
fn sample_error_factor(rng: &mut ChaCha8Rng) -> f64 {
    let mut uniform = || rng.next_u32() as f64 / f64::from(u32::MAX);
    let (min, max) = match uniform() {
        level if level <= 0.1 => (0.0, 0.1),
        level if level <= 0.5 => (0.1, 0.5),
        level if level <= 0.7 => (0.5, 1.0),
        level if level <= 0.9 => (1.0, 10.0),
        _ => (10.0, 100.0),
    };
    let error = min + (max - min) * uniform();
    let sign = if uniform() < 0.5 { -1.0 } else { 1.0 };
    (1.0 + sign * error).max(0.0)
}
