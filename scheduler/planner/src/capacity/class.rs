//! Node classes: nodes that no request can tell apart, since they have the same labels, offering, CPUs, GPUs and GPU links.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::{BuildPhase, BuildPhases};
use berth_types::units::pluralise;
use berth_types::{EnvironmentId, NodeSpec};

/// GPU indexes of a node by NVLink group.
pub(crate) type NvlinkGroups = Vec<Vec<u16>>;

/// Which environments count as present on a node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum BuildRule {
    #[default]
    Built,
    /// Also those that it could build.
    Buildable,
}

impl BuildRule {
    /// The environments by which a node differs from one without builds. Other phases split no class.
    pub(crate) fn exceptions(self, phases: &BuildPhases) -> impl Iterator<Item = EnvironmentId> {
        let telling = match self {
            Self::Built => BuildPhase::Ready,
            Self::Buildable => BuildPhase::Paused,
        };
        phases
            .iter()
            .filter(move |(_, phase)| **phase == telling)
            .map(|(id, _)| *id)
    }
}

/// A set of interchangeable nodes.
#[derive(Clone, Debug)]
pub(crate) struct NodeClass {
    /// The spec of one representative node. A node that some job names forms a class of its own.
    pub(crate) spec: Arc<NodeSpec>,
    pub(crate) node_count: u32,
    pub(crate) nvlink_groups: Arc<NvlinkGroups>,
    pub(crate) environments: Arc<BuildPhases>,
    pub(crate) build_rule: BuildRule,
}

impl NodeClass {
    pub(crate) fn has_environment(&self, id: EnvironmentId) -> bool {
        let phase = self.environments.get(&id);
        match self.build_rule {
            BuildRule::Built => phase == Some(&BuildPhase::Ready),
            BuildRule::Buildable => phase != Some(&BuildPhase::Paused),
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
    pub(crate) build_rule: BuildRule,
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
            .then_with(|| {
                let own = self.build_rule.exceptions(self.environments);
                own.cmp(self.build_rule.exceptions(other.environments))
            })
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
