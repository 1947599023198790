//! Node classes: nodes that no request can tell apart, since they have the same labels, offering, CPUs, GPUs and GPU links.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::{BuildPhase, BuildPhases};
use berth_types::units::pluralise;
use berth_types::{EnvironmentId, NodeSpec};

/// GPU indexes of a node by NVLink group.
pub(crate) type NvlinkGroups = Vec<Vec<u16>>;

/// A set of interchangeable nodes.
#[derive(Clone, Debug)]
pub(crate) struct NodeClass {
    /// The spec of one representative node. A node that some job names forms a class of its own.
    pub(crate) spec: Arc<NodeSpec>,
    pub(crate) node_count: u32,
    pub(crate) nvlink_groups: Arc<NvlinkGroups>,
    pub(crate) environments: Arc<BuildPhases>,
    /// Whether environments that the nodes could build count as present.
    pub(crate) assumes_builds: bool,
}

impl NodeClass {
    pub(crate) fn has_environment(&self, id: EnvironmentId) -> bool {
        match self.environments.get(&id) {
            Some(BuildPhase::Ready) => true,
            Some(BuildPhase::Paused) => false,
            Some(BuildPhase::Building | BuildPhase::Missing) | None => self.assumes_builds,
        }
    }

    /// Returns text such as `with 8 a100 GPUs`.
    pub(crate) fn describe(&self) -> String {
        let mut counts: Vec<(&str, usize)> = Vec::new();
        for gpu in &self.spec.gpus {
            match counts.iter_mut().find(|(model, _)| *model == gpu.model) {
                Some((_, count)) => *count += 1,
                None => counts.push((&gpu.model, 1)),
            }
        }
        if counts.is_empty() {
            return "without GPUs".to_owned();
        }
        let parts: Vec<String> = counts
            .iter()
            .map(|(model, count)| pluralise(count, &format!("{model} GPU")))
            .collect();
        format!("with {}", parts.join(" and "))
    }
}

pub(crate) fn nvlink_groups(spec: &NodeSpec) -> Arc<NvlinkGroups> {
    let mut groups: BTreeMap<u16, Vec<u16>> = BTreeMap::new();
    for (index, gpu) in (0u16..).zip(&spec.gpus) {
        groups.entry(gpu.nvlink_group).or_default().push(index);
    }
    Arc::new(groups.into_values().collect())
}

/// A sort key that is equal for nodes of one class.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeClassKey<'a> {
    pub(crate) spec: &'a NodeSpec,
    /// The node's name, if some job names it.
    pub(crate) name: Option<&'a str>,
    pub(crate) environments: &'a BuildPhases,
}

impl NodeClassKey<'_> {
    fn gpus(&self) -> impl Iterator<Item = (u64, u16, &str)> {
        let gpus = self.spec.gpus.iter();
        gpus.map(|gpu| (gpu.mem_bytes, gpu.nvlink_group, gpu.model.as_str()))
    }
}

impl Ord for NodeClassKey<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_gpu_count = self.spec.gpus.len().cmp(&other.spec.gpus.len());
        by_gpu_count
            .then_with(|| self.gpus().cmp(other.gpus()))
            .then_with(|| self.spec.millicpu.cmp(&other.spec.millicpu))
            .then_with(|| self.spec.labels.cmp(&other.spec.labels))
            .then_with(|| self.spec.admission.cmp(&other.spec.admission))
            .then_with(|| self.spec.cloud.cmp(&other.spec.cloud))
            .then_with(|| self.name.cmp(&other.name))
            .then_with(|| self.environments.cmp(other.environments))
    }
}

impl PartialOrd for NodeClassKey<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for NodeClassKey<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for NodeClassKey<'_> {}
