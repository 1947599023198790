//! `--steps`: how long a step of elastic jobs takes, by family, GPU model and shape.
//!
//! ```toml
//! [usual.a100]            # a family, or `usual` for those that are not named; then a GPU model as the cluster calls it
//! compute = 0.10          # seconds of a step
//! local = 0.003           # synchronising two workers of one node
//! local_each = 0.0029     # each further one
//! wide = 0.009            # the same across nodes
//! wide_each = 0.006
//! overlap = 1.5           # 1 if computing and synchronising do not overlap, which is so if nothing is said
//! ```
//! The form is that of Pollux (OSDI 2021, section 3.2). A recorded duration is the time on the fewest GPUs that a job asks for, on
//! the listed GPU model whose speed in the cluster is 1, or else on the first.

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
    #[serde(default = "one")]
    overlap: f64,
}

fn one() -> f64 {
    1.0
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
                let times = [
                    entry.compute,
                    entry.local,
                    entry.local_each,
                    entry.wide,
                    entry.wide_each,
                ];
                let is_valid = times.iter().all(|time| time.is_finite() && *time >= 0.0);
                ensure!(
                    is_valid && entry.compute > 0.0 && entry.overlap.is_finite(),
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
            if let Some(model) =
                steps.and_then(|steps| elastic_model(job, steps, cluster, overhead))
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
    let rate = elastic.rate(&elastic.reference, group.min_workers, 1)?;
    elastic.work_ms = (rigid.run_ms as f64 * rate).round() as u64;
    Some(elastic)
}
