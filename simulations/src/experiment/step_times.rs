//! `--steps`: the step time of elastic jobs, by job family, GPU model and placement.
//!
//! ```toml
//! [usual.a100]            # a family (`usual` for all others), then a GPU model of the cluster
//! compute = 0.10          # seconds per step on one GPU
//! local = 0.003           # seconds to synchronise two workers on one node
//! local_each = 0.0029     # extra seconds for each further worker
//! wide = 0.009            # like `local`, but across nodes
//! wide_each = 0.006       # like `local_each`, but across nodes
//! overlap = 1.5           # the default, 1, means that computing and synchronising do not overlap
//! ```
//! This is Pollux's model (OSDI 2021, section 3.2). A recorded duration is taken to be the time at the job's minimum
//! size on the reference GPU model: the listed one whose speed in the cluster is 1, or else the first by name.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use berth_world::workload_sim::{
    ElasticModel, ElasticProfile, JobOverhead, JobTruth, SimCluster, StepTimeModel, TraceJob,
    WorkloadTrace,
};
use serde::Deserialize;

/// The table that applies to families without their own.
const DEFAULT_FAMILY: &str = "usual";

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct StepTimeEntry {
    compute: f64,
    local: f64,
    #[serde(default)]
    local_each: f64,
    wide: f64,
    #[serde(default)]
    wide_each: f64,
    #[serde(default = "no_overlap")]
    overlap: f64,
}

fn no_overlap() -> f64 {
    1.0
}

impl StepTimeEntry {
    fn is_valid(&self) -> bool {
        let is_duration = |seconds: f64| seconds.is_finite() && seconds >= 0.0;
        let sync_times = [self.local, self.local_each, self.wide, self.wide_each];
        self.compute.is_finite()
            && self.compute > 0.0
            && sync_times.into_iter().all(is_duration)
            && self.overlap.is_finite()
    }
}

/// Step times by job family and GPU model.
#[derive(Debug)]
pub(super) struct StepTimeTable(BTreeMap<String, BTreeMap<String, StepTimeModel>>);

impl StepTimeTable {
    /// Reads and validates a step-time file.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let file_name = || path.display().to_string();
        let text = std::fs::read_to_string(path).with_context(file_name)?;
        let families: BTreeMap<String, BTreeMap<String, StepTimeEntry>> =
            toml::from_str(&text).with_context(file_name)?;
        let mut by_family = BTreeMap::new();
        for (family, models) in families {
            let mut steps = BTreeMap::new();
            for (model, entry) in models {
                ensure!(
                    entry.is_valid(),
                    "{}: {family}.{model}: a time is negative, or `compute` is 0; hint: seconds of a step",
                    file_name()
                );
                let step = StepTimeModel {
                    compute_s: entry.compute,
                    intra_node_s: entry.local,
                    intra_node_per_worker_s: entry.local_each,
                    inter_node_s: entry.wide,
                    inter_node_per_worker_s: entry.wide_each,
                    overlap: entry.overlap,
                };
                steps.insert(model, step);
            }
            ensure!(!steps.is_empty(), "{}: {family}: no GPU model", file_name());
            by_family.insert(family, steps);
        }
        Ok(Self(by_family))
    }

    /// Replaces the recorded durations of elastic jobs with their family's step-time model.
    pub(super) fn apply(
        &self,
        trace: &mut WorkloadTrace,
        cluster: &SimCluster,
        overhead: JobOverhead,
    ) {
        for job in &mut trace.jobs {
            let family = job.spec.labels.get("family").unwrap_or(&job.spec.name);
            let steps = self.0.get(family).or_else(|| self.0.get(DEFAULT_FAMILY));
            if let Some(steps) = steps
                && let Some(model) = elastic_model(job, steps, cluster, overhead)
            {
                job.truth = JobTruth::Model(Arc::new(ElasticModel(Arc::new(model))));
            }
        }
    }
}

/// Builds a job's step-time model; `None` if its size is fixed.
fn elastic_model(
    job: &TraceJob,
    steps: &BTreeMap<String, StepTimeModel>,
    cluster: &SimCluster,
    overhead: JobOverhead,
) -> Option<ElasticProfile> {
    let (JobTruth::Rigid(rigid), [group]) = (&job.truth, job.spec.groups.as_slice()) else {
        return None;
    };
    if group.max_workers == group.min_workers {
        return None;
    }
    let unit_speed = steps.keys().find(|model| cluster.speed(model) == 1.0);
    let reference = unit_speed.or(steps.keys().next())?.clone();
    let mut elastic = ElasticProfile {
        work_ms: 0,
        end: rigid.end,
        reference,
        steps: steps.clone(),
        overhead,
        is_known: true,
    };
    // Choose the amount of work that takes the recorded time at the minimum size on one node.
    let nodes = 1;
    let rate = elastic.rate(&elastic.reference, group.min_workers, nodes)?;
    elastic.work_ms = (rigid.run_ms as f64 * rate).round() as u64;
    Some(elastic)
}
