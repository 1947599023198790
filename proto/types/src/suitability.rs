//! Decides whether a node suits a group of workers, regardless of its current load. The planner, the policies,
//! submission checks and the simulator all share this rule.
//!
//! `apply` has its own check, so that a bug here cannot place a task where it must not run, and a change here does not
//! affect log replay.

use std::collections::BTreeMap;

use crate::custom_resources::NO_COUNTS;
use crate::gpu_model::split_mig_model;
use crate::layout::has_features;
use crate::{
    AdmissionNeeds, GroupSpec, JobSpec, MILLI, NodeAdmission, NodeSpec, ResourceCounts,
    TopologyLayer, TopologyScope,
};

/// A worker's requirements for its node, other than free capacity.
#[derive(Clone, Copy, Debug)]
pub struct WorkerConstraints<'a> {
    /// Labels that the node must have.
    pub labels: &'a BTreeMap<String, String>,
    /// Names of the allowed nodes; all nodes if empty.
    pub nodes: &'a [String],
    pub exclude_nodes: &'a [String],
    pub needs: &'a AdmissionNeeds,
    /// GPU devices needed on the node.
    pub gpus: u32,
    /// The worker takes only a part of a GPU.
    pub is_fraction: bool,
    /// Acceptable GPU models; any if empty.
    pub gpu_types: &'a [String],
    /// Minimum memory of each GPU.
    pub gpu_mem_bytes: u64,
    /// See [`SlurmLayout::features`](crate::SlurmLayout::features).
    pub features: &'a [String],
    /// For whole-node jobs, the exact thousandths of CPUs that the node must have.
    pub whole_millicpu: Option<u32>,
}

/// Describes a node, or a class of identical nodes. An attribute that is `None` satisfies every constraint.
pub trait NodeAttributes {
    /// The name that `nodes` and `exclude_nodes` are compared with.
    fn name(&self) -> Option<&str>;
    fn admission(&self) -> Option<&NodeAdmission>;
    fn labels(&self) -> &BTreeMap<String, String>;
    /// The GPUs of one node, as model, memory in bytes and count.
    fn gpus(&self) -> impl Iterator<Item = (&str, u64, u32)>;
    /// Thousandths of CPUs of one node.
    fn millicpu(&self) -> Option<u32> {
        None
    }
    /// The scratch space, bandwidth and custom resources of one node.
    fn counted(&self) -> Option<&ResourceCounts> {
        None
    }
}

/// Why a node is unsuitable. If several reasons apply, the first in this order is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeMismatch<'a> {
    /// `nodes` or `exclude_nodes` rule the node out.
    Name,
    /// The node rejects such jobs, for this reason.
    Admission(&'static str),
    /// The node lacks the label with this name and value.
    Label(&'a str, &'a str),
    /// The node has only this many acceptable GPUs.
    Gpus(u32),
}

impl<'a> WorkerConstraints<'a> {
    /// Returns why no worker can run on the node, or `None` if it is suitable.
    pub fn mismatch(&self, node: &impl NodeAttributes) -> Option<NodeMismatch<'a>> {
        if node.name().is_some_and(|name| !self.accepts_name(name)) {
            return Some(NodeMismatch::Name);
        }
        if let Some(admission) = node.admission()
            && let Some(reason) = admission.rejection_reason(self.needs)
        {
            return Some(NodeMismatch::Admission(reason));
        }
        // How pods share a GPU is up to their device plugin.
        if self.is_fraction
            && self.needs.pod_selector == 0
            && node.admission().is_some_and(|node| node.exclusive_gpus)
        {
            let reason = "GPUs in an exclusive compute mode cannot be shared: ask for a whole one";
            return Some(NodeMismatch::Admission(reason));
        }
        for (name, value) in self.labels {
            if node.labels().get(name) != Some(value) {
                return Some(NodeMismatch::Label(name, value));
            }
        }
        if !has_features(node, self.features) {
            let reason = "the node lacks the features that the job names";
            return Some(NodeMismatch::Admission(reason));
        }
        if !self.accepts_size(node) {
            let reason = "the job takes whole nodes of another size";
            return Some(NodeMismatch::Admission(reason));
        }
        if self.gpus == 0 {
            return None;
        }
        let gpus = self.acceptable_gpus(node);
        (gpus < self.gpus).then_some(NodeMismatch::Gpus(gpus))
    }

    /// True if there is no [`mismatch`](Self::mismatch).
    pub fn accepts_node(&self, node: &impl NodeAttributes) -> bool {
        self.mismatch(node).is_none()
    }

    /// Like `accepts_node`, but ignores the node's GPUs.
    pub fn accepts_host(&self, node: &impl NodeAttributes) -> bool {
        Self { gpus: 0, ..*self }.accepts_node(node)
    }

    pub fn accepts_gpu(&self, model: &str, mem_bytes: u64) -> bool {
        mem_bytes >= self.gpu_mem_bytes && accepts_model(self.gpu_types, model)
    }

    /// Counts the node's GPUs that have an acceptable model and memory size.
    pub fn acceptable_gpus(&self, node: &impl NodeAttributes) -> u32 {
        node.gpus()
            .filter(|(model, mem_bytes, _)| self.accepts_gpu(model, *mem_bytes))
            .fold(0, |sum, (.., count)| sum.saturating_add(count))
    }

    /// A whole-node job needs exactly the node's CPUs, and all of its GPUs if it uses any.
    fn accepts_size(&self, node: &impl NodeAttributes) -> bool {
        let (Some(required), Some(offered)) = (self.whole_millicpu, node.millicpu()) else {
            return true;
        };
        let node_gpus = || node.gpus().map(|(.., count)| count).sum::<u32>();
        required == offered && (self.gpus == 0 || node_gpus() <= self.gpus)
    }

    fn accepts_name(&self, node: &str) -> bool {
        let is_node = |name: &String| name == node;
        (self.nodes.is_empty() || self.nodes.iter().any(is_node))
            && !self.exclude_nodes.iter().any(is_node)
    }
}

/// True if a list of acceptable models names this one. An empty list takes every whole GPU, and no MIG instance.
pub fn accepts_model(gpu_types: &[String], model: &str) -> bool {
    match gpu_types {
        [] => split_mig_model(model).is_none(),
        named => named.iter().any(|t| t.eq_ignore_ascii_case(model)),
    }
}

impl GroupSpec {
    /// The requirements of each worker for its node.
    pub fn constraints(&self) -> WorkerConstraints<'_> {
        let layout = self.layout.as_deref();
        let takes_whole_nodes = layout.is_some_and(|layout| layout.whole_nodes);
        WorkerConstraints {
            features: layout.map_or(&[], |layout| &layout.features),
            whole_millicpu: takes_whole_nodes.then_some(self.resources.millicpu),
            labels: &self.node_labels,
            nodes: &self.nodes,
            exclude_nodes: &self.exclude_nodes,
            needs: &self.needs,
            gpus: self.resources.devices(),
            is_fraction: (1..MILLI).contains(&self.resources.milligpu),
            gpu_types: &self.resources.gpu_types,
            gpu_mem_bytes: self.resources.gpu_mem_bytes,
        }
    }

    /// True if the group distinguishes between nodes that have the same GPUs and admission rules.
    pub fn selects_nodes(&self) -> bool {
        let lists_nodes = !self.nodes.is_empty() || !self.exclude_nodes.is_empty();
        let constrains_spread = self.within.is_some() || self.resources.per_node > 0;
        let by_layout = self
            .layout
            .as_ref()
            .is_some_and(|layout| layout.whole_nodes || !layout.features.is_empty());
        lists_nodes
            || by_layout
            || !self.resources.counted.is_empty()
            || !self.node_labels.is_empty()
            || (constrains_spread && self.max_workers > 1)
    }

    /// How many workers fit on an empty node with the given CPUs and memory; `u64::MAX` if they need no resources.
    pub fn max_workers_on(&self, node: &impl NodeAttributes, millicpu: u32, mem_bytes: u64) -> u64 {
        let constraints = self.constraints();
        let resources = &self.resources;
        // GPUs are counted below, but a whole-node job must also reject a node that has too many.
        if !constraints.accepts_host(node)
            || (constraints.whole_millicpu.is_some() && !constraints.accepts_node(node))
        {
            return 0;
        }

        let gpus = || u64::from(constraints.acceptable_gpus(node));
        let by_gpus = match resources.milligpu {
            0 => u64::MAX,
            share if share < MILLI => gpus() * u64::from(MILLI / share),
            _ => gpus() / u64::from(resources.devices()),
        };
        let fit_count = |offered: u64, needed: u64| offered.checked_div(needed).unwrap_or(u64::MAX);
        let mut workers = by_gpus
            .min(fit_count(millicpu.into(), resources.millicpu.into()))
            .min(fit_count(mem_bytes, resources.mem_bytes));
        if let Some(offered) = node.counted() {
            workers = workers.min(resources.counted.fit_count(offered, &NO_COUNTS));
        }
        if resources.per_node > 0 {
            workers = workers.min(resources.per_node.into());
        }
        workers
    }
}

impl JobSpec {
    /// The topology domain that all of the job's tasks must share.
    pub fn within(&self) -> Option<TopologyScope> {
        TopologyScope::strictest(&self.groups)
    }
}

impl TopologyScope {
    /// The narrowest scope that any group requests, which applies to all groups.
    pub fn strictest(groups: &[GroupSpec]) -> Option<Self> {
        groups.iter().filter_map(|group| group.within).min()
    }

    /// The layer in which tasks must share a switch; `None` if they must share a node.
    pub fn layer(self) -> Option<TopologyLayer> {
        match self {
            Self::Node => None,
            Self::Nvlink => Some(TopologyLayer::Nvlink),
            Self::Rack => Some(TopologyLayer::Rack),
            Self::Pod => Some(TopologyLayer::Pod),
            Self::Spine => Some(TopologyLayer::Spine),
        }
    }

    /// True if both nodes are in the same domain of this scope. A node without a domain matches only itself.
    pub fn is_same_domain(self, a: &NodeSpec, b: &NodeSpec) -> bool {
        let shares = |layer| {
            a.domain_path(layer)
                .is_some_and(|path| b.domain_path(layer) == Some(path))
        };
        a.name == b.name || self.layer().is_some_and(shares)
    }
}

impl NodeAttributes for NodeSpec {
    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn admission(&self) -> Option<&NodeAdmission> {
        Some(&self.admission)
    }

    fn labels(&self) -> &BTreeMap<String, String> {
        &self.labels
    }

    fn gpus(&self) -> impl Iterator<Item = (&str, u64, u32)> {
        self.gpus.iter().map(|gpu| (&*gpu.model, gpu.mem_bytes, 1))
    }

    fn millicpu(&self) -> Option<u32> {
        Some(self.millicpu)
    }

    fn counted(&self) -> Option<&ResourceCounts> {
        Some(&self.counted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GpuInfo;

    fn node(name: &str, rack: &str) -> NodeSpec {
        let gpu = |model: &str, mem_bytes| GpuInfo {
            uuid: String::new(),
            model: model.into(),
            mem_bytes,
            nvlink_group: 0,
            numa: 0,
        };
        NodeSpec {
            name: name.into(),
            rack: rack.into(),
            labels: [("disk".into(), "fast".into())].into(),
            gpus: vec![gpu("a100", 40), gpu("a100", 80), gpu("t4", 16)],
            ..NodeSpec::default()
        }
    }

    #[test]
    fn each_constraint_reports_its_mismatch() {
        type Change = fn(&mut GroupSpec);
        let no_images = "no container runtime is installed (Apptainer, podman or enroot)";
        // Columns: a change to a group with two GPUs per worker, and the expected mismatch.
        let rows: [(Change, _); 9] = [
            (|_| {}, None),
            (|g| g.nodes = vec!["n2".into(), "n1".into()], None),
            (|g| g.nodes = vec!["n2".into()], Some(NodeMismatch::Name)),
            (
                |g| g.exclude_nodes = vec!["n1".into()],
                Some(NodeMismatch::Name),
            ),
            (
                |g| g.needs.capabilities.images = true,
                Some(NodeMismatch::Admission(no_images)),
            ),
            (
                |g| g.node_labels = [("disk".into(), "slow".into())].into(),
                Some(NodeMismatch::Label("disk", "slow")),
            ),
            (|g| g.resources.gpu_types = vec!["A100".into()], None),
            (
                |g| g.resources.gpu_types = vec!["t4".into()],
                Some(NodeMismatch::Gpus(1)),
            ),
            (
                |g| g.resources.gpu_mem_bytes = 81,
                Some(NodeMismatch::Gpus(0)),
            ),
        ];
        for (change, expected) in rows {
            let mut group = GroupSpec::default();
            group.resources.milligpu = 2 * MILLI;
            change(&mut group);
            let node = node("n1", "");
            assert_eq!(group.constraints().mismatch(&node), expected, "{group:?}");
            // Three GPUs fit one worker, which needs no CPUs or memory.
            let workers = if expected.is_none() { 1 } else { 0 };
            assert_eq!(group.max_workers_on(&node, 0, 0), workers);
        }
    }

    #[test]
    fn exclusive_gpus_take_no_fractions() {
        let mut node = node("n1", "");
        node.admission.exclusive_gpus = true;
        for (milligpu, workers) in [(0, u64::MAX), (500, 0), (MILLI, 3)] {
            let mut group = GroupSpec::default();
            group.resources.milligpu = milligpu;
            assert_eq!(group.max_workers_on(&node, 0, 0), workers);
        }
    }

    #[test]
    fn node_without_domain_matches_only_itself() {
        let racked = node("a", "r1");
        let neighbour = node("b", "r1");
        assert!(TopologyScope::Rack.is_same_domain(&racked, &neighbour));
        assert!(!TopologyScope::Rack.is_same_domain(&racked, &node("c", "r2")));
        assert!(!TopologyScope::Node.is_same_domain(&racked, &neighbour));
        assert!(!TopologyScope::Pod.is_same_domain(&racked, &neighbour));

        let rackless = node("d", "");
        assert!(TopologyScope::Rack.is_same_domain(&rackless, &rackless));
        assert!(!TopologyScope::Rack.is_same_domain(&rackless, &node("e", "")));
    }
}
