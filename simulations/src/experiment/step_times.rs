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
//! The form is that of Pollux (OSDI 2021, section 3.2). What was recorded is the time on the fewest GPUs that a job asks for, on
//! the model here whose speed is 1 in the cluster, else on the first.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use berth_world::workload_sim::{
    Cluster, Elastic, ElasticModel, Overhead, StepTime, Trace, TraceJob, Truth,
};
use serde::Deserialize;

/// The entry of families that have none.
const USUAL: &str = "usual";

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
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

/// Step times by family.
#[derive(Debug)]
pub(super) struct Steps(BTreeMap<String, BTreeMap<String, StepTime>>);

impl Steps {
    /// Reads a file.
    ///
    /// # Errors
    /// If it cannot be read, is no such table, or has a time that is none.
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let named = || path.display().to_string();
        let text = std::fs::read_to_string(path).with_context(named)?;
        let families: BTreeMap<String, BTreeMap<String, Entry>> =
            toml::from_str(&text).with_context(named)?;
        let mut read = BTreeMap::new();
        for (family, models) in families {
            let mut steps = BTreeMap::new();
            for (model, e) in models {
                let times = [e.compute, e.local, e.local_each, e.wide, e.wide_each];
                let is_sound = times.iter().all(|s| s.is_finite() && *s >= 0.0);
                ensure!(
                    is_sound && e.compute > 0.0 && e.overlap.is_finite(),
                    "{}: {family}.{model}: a time is negative, or `compute` is 0; hint: seconds of a step",
                    named()
                );
                let step = StepTime {
                    compute_s: e.compute,
                    local_s: e.local,
                    local_each_s: e.local_each,
                    wide_s: e.wide,
                    wide_each_s: e.wide_each,
                    overlap: e.overlap,
                };
                steps.insert(model, step);
            }
            ensure!(!steps.is_empty(), "{}: {family}: no GPU model", named());
            read.insert(family, steps);
        }
        Ok(Self(read))
    }

    /// Lets the elastic jobs of these families go by them.
    pub(super) fn give(&self, trace: &mut Trace, cluster: &Cluster, overhead: Overhead) {
        for job in &mut trace.jobs {
            let family = job.spec.labels.get("family").unwrap_or(&job.spec.name);
            let steps = self.0.get(family).or_else(|| self.0.get(USUAL));
            if let Some(model) = steps.and_then(|steps| elastic(job, steps, cluster, overhead)) {
                job.truth = Truth::Model(Arc::new(ElasticModel(Arc::new(model))));
            }
        }
    }
}

/// The same job by its steps; `None` if its size is fixed.
fn elastic(
    job: &TraceJob,
    steps: &BTreeMap<String, StepTime>,
    cluster: &Cluster,
    overhead: Overhead,
) -> Option<Elastic> {
    let (Truth::Rigid(rigid), [group]) = (&job.truth, job.spec.groups.as_slice()) else {
        return None;
    };
    if group.max_workers == group.min_workers {
        return None;
    }
    let as_recorded = steps.keys().find(|model| cluster.speed(model) == 1.0);
    let reference = as_recorded.or(steps.keys().next())?.clone();
    let mut elastic = Elastic {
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
