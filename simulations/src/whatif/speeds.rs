//! How fast the GPU models of a cluster are, as far as a cluster file tells.

use std::collections::BTreeMap;

use berth_state::State;
use berth_types::suitability::accepts_model;
use berth_types::{JobSpec, NodeId, NodeSpec};
use berth_world::workload_sim::scaling::gain;
use berth_world::workload_sim::{Cluster, GpuModel};

/// Speeds of all GPU models that a cluster has, as multiples of its commonest one.
#[derive(Clone, Debug, Default)]
pub struct Speeds {
    /// GPUs of each model.
    counts: BTreeMap<String, usize>,
    /// Empty if they are taken to be equally fast.
    models: BTreeMap<String, GpuModel>,
    /// Models that the file does not have.
    unknown: Vec<String>,
}

impl Speeds {
    /// Of a cluster's GPUs, by the models of a cluster file. One that is not there makes all others equally fast: nobody
    /// could say how they compare.
    pub fn of(state: &State, file: &Cluster) -> Self {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for gpu in state.nodes.values().flat_map(|node| &node.spec.gpus) {
            *counts.entry(gpu.model.clone()).or_default() += 1;
        }
        let mut speeds = Self {
            counts,
            ..Self::default()
        };
        if speeds.counts.len() < 2 {
            return speeds;
        }
        let found = speeds
            .counts
            .keys()
            .map(|model| (model, named(file, model)));
        let (known, unknown): (Vec<_>, Vec<_>) = found.partition(|(_, speed)| speed.is_some());
        speeds.unknown = unknown
            .into_iter()
            .map(|(model, _)| model.clone())
            .collect();
        if speeds.unknown.is_empty() {
            let usual = speeds.commonest(&[]).and_then(|model| named(file, model));
            let of = |speed: Option<f64>| GpuModel {
                speed: speed.unwrap_or(1.0) / usual.unwrap_or(1.0),
            };
            let known = known
                .into_iter()
                .map(|(model, speed)| (model.clone(), of(speed)));
            speeds.models = known.collect();
        }
        speeds
    }

    /// By model, for the twin.
    pub fn models(&self) -> &BTreeMap<String, GpuModel> {
        &self.models
    }

    /// Of the GPUs that a job would most probably get: the commonest of those that it accepts.
    pub fn expected(&self, spec: &JobSpec) -> f64 {
        let mut accepted = spec.groups.iter().map(|group| &group.resources.gpu_types);
        let accepted = accepted.find(|types| !types.is_empty());
        let model = self.commonest(accepted.map_or(&[], Vec::as_slice));
        model.map_or(1.0, |model| self.speed(model))
    }

    /// Of a job that has its tasks on these nodes, as a multiple of its fewest workers on the commonest GPUs.
    pub fn pace(&self, state: &State, spec: &JobSpec, tasks: &[NodeId]) -> f64 {
        let nodes = tasks.iter().filter_map(|node| state.nodes.get(node));
        let speeds = nodes.map(|node| self.of_node(&node.spec));
        let slowest = speeds.reduce(f64::min).unwrap_or(1.0);
        slowest * gain(spec, u32::try_from(tasks.len()).unwrap_or(u32::MAX))
    }

    /// What is taken for true, for people; nothing if there is one model only.
    pub fn told(&self) -> Option<String> {
        if !self.unknown.is_empty() {
            return Some(format!(
                "all GPUs are equally fast, since the speed of {} is unknown; hint: --gpu-speeds CLUSTER-FILE",
                self.unknown.join(", ")
            ));
        }
        let speeds = self.models.iter();
        let speeds = speeds.map(|(model, known)| format!("{model} {:.2}", known.speed));
        let speeds: Vec<String> = speeds.collect();
        (!speeds.is_empty()).then(|| format!("relative speeds of GPUs: {}", speeds.join(", ")))
    }

    fn of_node(&self, spec: &NodeSpec) -> f64 {
        let model = spec.gpus.first().map(|gpu| &gpu.model);
        model.map_or(1.0, |model| self.speed(model))
    }

    fn speed(&self, model: &str) -> f64 {
        self.models.get(model).map_or(1.0, |known| known.speed)
    }

    /// Of these models, or of all if none is named.
    fn commonest(&self, accepted: &[String]) -> Option<&str> {
        let suiting = self
            .counts
            .iter()
            .filter(|(model, _)| accepts_model(accepted, model));
        let most = suiting.max_by_key(|(_, count)| **count);
        most.map(|(model, _)| model.as_str())
    }
}

/// The speed of a model that is called so in the file, or has a name of the file as a word, as in `NVIDIA
/// A100-SXM4-80GB`. A word without a number, such as `rtx`, is a family and says nothing.
fn named(file: &Cluster, model: &str) -> Option<f64> {
    let known = || file.gpu_models.iter();
    let same = known().find(|(name, _)| name.eq_ignore_ascii_case(model));
    let has_number = |name: &str| name.contains(|c: char| c.is_ascii_digit());
    let is_word = |name: &str| {
        let mut words = model.split(|c: char| !c.is_alphanumeric());
        has_number(name) && words.any(|word| word.eq_ignore_ascii_case(name))
    };
    let found = same.or_else(|| known().find(|(name, _)| is_word(name)));
    found.map(|(_, known)| known.speed)
}

#[cfg(test)]
mod tests {
    use super::named;
    use crate::cluster;

    #[test]
    fn drivers_call_gpus_by_longer_names() {
        let file = cluster::open("sia-het64").expect("it is shipped").cluster;
        let cases = [
            ("a100", Some(2.4)),
            ("NVIDIA A100-SXM4-80GB", Some(2.4)),
            ("Tesla T4", Some(1.0)),
            ("rtx", Some(1.65)),
            ("NVIDIA GeForce RTX 4090", None),
            ("H100", None),
        ];
        for (model, speed) in cases {
            assert_eq!(named(&file, model), speed, "{model}");
        }
    }
}
