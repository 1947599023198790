//! Relative speeds of a cluster's GPU models, taken from a cluster file.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::suitability::accepts_model;
use berth_types::{JobSpec, NodeId, NodeSpec};
use berth_world::workload_sim::scaling::speedup;
use berth_world::workload_sim::{SimCluster, SimGpuModel};

/// Speeds of a cluster's GPU models, relative to the most common one.
#[derive(Clone, Debug, Default)]
pub struct RelativeGpuSpeeds {
    /// The number of GPUs of each model.
    counts: BTreeMap<String, usize>,
    /// Empty if all models are assumed to be equally fast.
    models: BTreeMap<String, SimGpuModel>,
    /// Models missing from the cluster file.
    unknown: Vec<String>,
}

impl RelativeGpuSpeeds {
    /// Looks up the cluster's GPU models in `file`. If any is missing, they cannot be compared, and all are treated as
    /// equally fast.
    pub fn for_cluster(state: &State, file: &SimCluster) -> Self {
        let mut speeds = Self::default();
        for gpu in state.nodes.values().flat_map(|node| &node.spec.gpus) {
            *speeds.counts.entry(gpu.model.clone()).or_default() += 1;
        }
        if speeds.counts.len() < 2 {
            return speeds;
        }

        let baseline = speeds
            .most_common_model(&[])
            .and_then(|model| lookup_speed(file, model))
            .unwrap_or(1.0);
        for model in speeds.counts.keys() {
            if let Some(listed) = lookup_speed(file, model) {
                let speed = listed / baseline;
                speeds.models.insert(model.clone(), SimGpuModel { speed });
            } else {
                speeds.unknown.push(model.clone());
            }
        }
        if !speeds.unknown.is_empty() {
            speeds.models.clear();
        }
        speeds
    }

    pub fn models(&self) -> &BTreeMap<String, SimGpuModel> {
        &self.models
    }

    /// Returns the speed of the model that a job is most likely to get: the most common one it accepts.
    pub fn expected_speed(&self, spec: &JobSpec) -> f64 {
        let mut by_group = spec.groups.iter().map(|group| &group.resources.gpu_types);
        let accepted = by_group.find(|types| !types.is_empty());
        let model = self.most_common_model(accepted.map_or(&[], Vec::as_slice));
        model.map_or(1.0, |model| self.speed(model))
    }

    /// Returns the speed of a job with tasks on these nodes, relative to its minimum size on the most common model.
    pub fn job_speed(&self, state: &State, spec: &JobSpec, tasks: &[NodeId]) -> f64 {
        let nodes = tasks.iter().filter_map(|node| state.nodes.get(node));
        let speeds = nodes.map(|node| self.node_speed(&node.spec));
        // A gang's workers synchronise, so the slowest one sets the pace.
        let slowest = speeds.reduce(f64::min).unwrap_or(1.0);
        slowest * speedup(spec, u32::try_from(tasks.len()).unwrap_or(u32::MAX))
    }

    /// Describes the assumed speeds for the report. Returns `None` if there is only one model.
    pub fn describe(&self) -> Option<String> {
        if !self.unknown.is_empty() {
            return Some(format!(
                "all GPUs are equally fast, since the speed of {} is unknown; hint: --gpu-speeds CLUSTER-FILE",
                self.unknown.join(", ")
            ));
        }
        let speeds: Vec<String> = self
            .models
            .iter()
            .map(|(model, entry)| format!("{model} {:.2}", entry.speed))
            .collect();
        (!speeds.is_empty()).then(|| format!("relative speeds of GPUs: {}", speeds.join(", ")))
    }

    fn node_speed(&self, spec: &NodeSpec) -> f64 {
        let model = spec.gpus.first().map(|gpu| &gpu.model);
        model.map_or(1.0, |model| self.speed(model))
    }

    fn speed(&self, model: &str) -> f64 {
        self.models.get(model).map_or(1.0, |entry| entry.speed)
    }

    /// An empty `accepted` allows every model.
    fn most_common_model(&self, accepted: &[String]) -> Option<&str> {
        self.counts
            .iter()
            .filter(|(model, _)| accepts_model(accepted, model))
            .max_by_key(|(_, count)| **count)
            .map(|(model, _)| model.as_str())
    }
}

/// Finds a model in `file` by its full name or by one word, such as `A100` in `NVIDIA A100-SXM4-80GB`. A word without a
/// digit, such as `rtx`, is only a product family and does not match.
fn lookup_speed(file: &SimCluster, model: &str) -> Option<f64> {
    let models = || file.gpu_models.iter();
    let exact = models().find(|(name, _)| name.eq_ignore_ascii_case(model));
    let has_number = |name: &str| name.contains(|c: char| c.is_ascii_digit());
    let is_word = |name: &str| {
        let mut words = model.split(|c: char| !c.is_alphanumeric());
        has_number(name) && words.any(|word| word.eq_ignore_ascii_case(name))
    };
    let found = exact.or_else(|| models().find(|(name, _)| is_word(name)));
    found.map(|(_, entry)| entry.speed)
}

#[cfg(test)]
mod tests {
    use super::lookup_speed;
    use crate::cluster;

    #[test]
    fn lookup_matches_long_driver_names() {
        let file = cluster::open("sia-het64").unwrap().cluster;
        // The speeds are those in `clusters/sia-het64.toml`.
        let cases = [
            ("a100", Some(2.4)),
            ("NVIDIA A100-SXM4-80GB", Some(2.4)),
            ("Tesla T4", Some(1.0)),
            ("rtx", Some(1.65)),
            ("NVIDIA GeForce RTX 4090", None),
            ("H100", None),
        ];
        for (model, speed) in cases {
            assert_eq!(lookup_speed(&file, model), speed, "{model}");
        }
    }
}
