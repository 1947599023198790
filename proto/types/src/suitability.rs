//! Whether a node suits a group of workers, whatever runs on it: the one rule of the planner, the policies, the check of a
//! submission and the simulator.
//!
//! `apply` has a check of its own, so that a mistake here cannot place a task where it must not run, and a change here does not
//! change what the log means.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use crate::custom_resources::NO_COUNTS;
use crate::{Admission, Counts, GroupSpec, JobSpec, Layer, MILLI, Needs, NodeSpec, Within};

/// What a worker demands of its node, apart from free room.
#[derive(Clone, Copy, Debug)]
pub struct Constraints<'a> {
    /// Labels that the node must have.
    pub labels: &'a BTreeMap<String, String>,
    /// Names of the nodes that will do; any if empty.
    pub nodes: &'a [String],
    /// Names of nodes that will not do.
    pub exclude_nodes: &'a [String],
    /// What the node must admit.
    pub needs: &'a Needs,
    /// GPU devices on the one node.
    pub gpus: u32,
    /// Acceptable GPU models; any if empty.
    pub gpu_types: &'a [String],
    /// Least memory of each GPU.
    pub gpu_mem_bytes: u64,
    /// See [`Layout::features`](crate::Layout::features).
    pub features: &'a [String],
    /// For a whole node: the thousandths of CPUs that it must have, and no more.
    pub whole_millicpu: Option<u32>,
}

/// A node, or several equal ones. What it leaves open counts as suitable.
pub trait Offer {
    /// The name that `nodes` and `exclude_nodes` are compared with.
    fn name(&self) -> Option<&str>;
    /// Which jobs it takes.
    fn admission(&self) -> Option<&Admission>;
    /// The labels of each of its nodes.
    fn labels(&self) -> &BTreeMap<String, String>;
    /// The GPUs of one node: model, bytes of memory, and how many are like that.
    fn gpus(&self) -> impl Iterator<Item = (&str, u64, u32)>;
    /// Thousandths of CPUs of one node.
    fn millicpu(&self) -> Option<u32> {
        None
    }
    /// The counted resources of one node.
    fn counted(&self) -> Option<&Counts> {
        None
    }
}

/// Why a node does not suit. Of several reasons the first in this order is told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mismatch<'a> {
    /// `nodes` or `exclude_nodes` leave it out.
    Name,
    /// It does not take such a job, for this reason.
    Admission(&'static str),
    /// It lacks the label with this name and value.
    Label(&'a str, &'a str),
    /// It has only so many acceptable GPUs.
    Gpus(u32),
}

impl<'a> Constraints<'a> {
    /// Why no worker can run there; `None` if the node suits.
    pub fn mismatch(&self, node: &impl Offer) -> Option<Mismatch<'a>> {
        if node.name().is_some_and(|name| !self.accepts_name(name)) {
            return Some(Mismatch::Name);
        }
        if let Some(why) = node.admission().and_then(|own| own.refusal(self.needs)) {
            return Some(Mismatch::Admission(why));
        }
        let mut labels = self.labels.iter();
        if let Some((name, value)) = labels.find(|(k, v)| node.labels().get(*k) != Some(*v)) {
            return Some(Mismatch::Label(name, value));
        }
        if !crate::layout::has_features(node, self.features) {
            return Some(Mismatch::Admission(
                "the node lacks the features that the job names",
            ));
        }
        if let Some((wanted, has)) = self.whole_millicpu.zip(node.millicpu())
            && (wanted != has
                || (self.gpus > 0 && node.gpus().map(|own| own.2).sum::<u32>() > self.gpus))
        {
            return Some(Mismatch::Admission(
                "the job takes whole nodes of another size",
            ));
        }
        if self.gpus == 0 {
            return None;
        }
        let gpus = self.acceptable_gpus(node);
        (gpus < self.gpus).then_some(Mismatch::Gpus(gpus))
    }

    /// True if there is no [`mismatch`](Self::mismatch).
    pub fn allow(&self, node: &impl Offer) -> bool {
        self.mismatch(node).is_none()
    }

    /// The same, whatever GPUs the node has.
    pub fn allow_host(&self, node: &impl Offer) -> bool {
        Self { gpus: 0, ..*self }.allow(node)
    }

    /// True if a GPU of this model and memory will do.
    pub fn accepts_gpu(&self, model: &str, mem_bytes: u64) -> bool {
        mem_bytes >= self.gpu_mem_bytes && accepts_model(self.gpu_types, model)
    }

    /// How many GPUs of a node will do.
    pub fn acceptable_gpus(&self, node: &impl Offer) -> u32 {
        let gpus = node.gpus();
        let gpus = gpus.filter(|(model, mem_bytes, _)| self.accepts_gpu(model, *mem_bytes));
        gpus.fold(0, |sum, (.., count)| sum.saturating_add(count))
    }

    fn accepts_name(&self, node: &str) -> bool {
        let is = |name: &String| name == node;
        (self.nodes.is_empty() || self.nodes.iter().any(is)) && !self.exclude_nodes.iter().any(is)
    }
}

/// True if a list of acceptable models names this one. An empty list takes every whole GPU, and no MIG instance.
pub fn accepts_model(gpu_types: &[String], model: &str) -> bool {
    match gpu_types {
        [] => crate::gpu_model::as_instance(model).is_none(),
        named => named.iter().any(|t| t.eq_ignore_ascii_case(model)),
    }
}

impl GroupSpec {
    /// What each of its workers demands of a node.
    pub fn constraints(&self) -> Constraints<'_> {
        let layout = self.layout.as_deref();
        Constraints {
            features: layout.map_or(&[], |own| &own.features),
            whole_millicpu: layout
                .filter(|own| own.whole_nodes)
                .map(|_| self.resources.millicpu),
            labels: &self.node_labels,
            nodes: &self.nodes,
            exclude_nodes: &self.exclude_nodes,
            needs: &self.needs,
            gpus: self.resources.devices(),
            gpu_types: &self.resources.gpu_types,
            gpu_mem_bytes: self.resources.gpu_mem_bytes,
        }
    }

    /// True if it tells apart nodes that have the same GPUs and take the same jobs.
    pub fn selects_nodes(&self) -> bool {
        let names = !self.nodes.is_empty() || !self.exclude_nodes.is_empty();
        let is_bound = self.within.is_some() || self.resources.per_node > 0;
        let by_layout =
            (self.layout.as_ref()).is_some_and(|own| own.whole_nodes || !own.features.is_empty());
        names
            || by_layout
            || !self.resources.counted.is_empty()
            || !self.node_labels.is_empty()
            || (is_bound && self.max_workers > 1)
    }

    /// How many of its workers fit on an empty node with so many thousandths of CPUs and bytes of memory; `u64::MAX` if they
    /// need nothing.
    pub fn workers_on(&self, node: &impl Offer, millicpu: u32, mem_bytes: u64) -> u64 {
        let (constraints, each) = (self.constraints(), &self.resources);
        if !constraints.allow_host(node)
            || constraints.whole_millicpu.is_some() && !constraints.allow(node)
        {
            return 0;
        }
        let gpus = || u64::from(constraints.acceptable_gpus(node));
        let by_gpus = match each.milligpu {
            0 => u64::MAX,
            share if share < MILLI => gpus() * u64::from(MILLI / share),
            _ => gpus() / u64::from(each.devices()),
        };
        let by = |offered: u64, needed: u64| offered.checked_div(needed).unwrap_or(u64::MAX);
        by_gpus
            .min(by(millicpu.into(), each.millicpu.into()))
            .min(by(mem_bytes, each.mem_bytes))
            .min(
                node.counted()
                    .map_or(u64::MAX, |own| each.counted.times_in(own, &NO_COUNTS)),
            )
            .min(NonZeroU32::new(each.per_node).map_or(u64::MAX, |most| most.get().into()))
    }
}

impl JobSpec {
    /// How near all its tasks must be.
    pub fn within(&self) -> Option<Within> {
        Within::of(&self.groups)
    }
}

impl Within {
    /// The nearest that one of a job's groups asks for, which holds for all of them.
    pub fn of(groups: &[GroupSpec]) -> Option<Self> {
        groups.iter().filter_map(|group| group.within).min()
    }

    /// The layer below one switch of which tasks must be; `None` if they must be on one node.
    pub fn layer(self) -> Option<Layer> {
        match self {
            Self::Node => None,
            Self::Nvlink => Some(Layer::Nvlink),
            Self::Rack => Some(Layer::Rack),
            Self::Pod => Some(Layer::Pod),
            Self::Spine => Some(Layer::Spine),
        }
    }

    /// True if tasks on these two nodes are near enough. A node that does not tell its domain is near itself alone.
    pub fn joins(self, a: &NodeSpec, b: &NodeSpec) -> bool {
        let shares =
            |layer| (a.domain_path(layer)).is_some_and(|own| b.domain_path(layer) == Some(own));
        a.name == b.name || self.layer().is_some_and(shares)
    }
}

impl Offer for NodeSpec {
    fn name(&self) -> Option<&str> {
        Some(&self.name)
    }

    fn admission(&self) -> Option<&Admission> {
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

    fn counted(&self) -> Option<&Counts> {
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
    fn each_demand_has_its_mismatch() {
        type Change = fn(&mut GroupSpec);
        let no_images = "no container runtime is installed (Apptainer, podman or enroot)";
        let rows: [(Change, _); 9] = [
            (|_| {}, None),
            (|g| g.nodes = vec!["n2".into(), "n1".into()], None),
            (|g| g.nodes = vec!["n2".into()], Some(Mismatch::Name)),
            (
                |g| g.exclude_nodes = vec!["n1".into()],
                Some(Mismatch::Name),
            ),
            (
                |g| g.needs.abilities.images = true,
                Some(Mismatch::Admission(no_images)),
            ),
            (
                |g| g.node_labels = [("disk".into(), "slow".into())].into(),
                Some(Mismatch::Label("disk", "slow")),
            ),
            (|g| g.resources.gpu_types = vec!["A100".into()], None),
            (
                |g| g.resources.gpu_types = vec!["t4".into()],
                Some(Mismatch::Gpus(1)),
            ),
            (|g| g.resources.gpu_mem_bytes = 81, Some(Mismatch::Gpus(0))),
        ];
        for (change, expected) in rows {
            let mut group = GroupSpec::default();
            group.resources.milligpu = 2 * MILLI;
            change(&mut group);
            let node = node("n1", "");
            assert_eq!(group.constraints().mismatch(&node), expected, "{group:?}");
            assert_eq!(group.workers_on(&node, 0, 0), u64::from(expected.is_none()));
        }
    }

    #[test]
    fn a_node_without_a_domain_is_near_itself_alone() {
        let [a, b, c, d, e] = [("a", "r1"), ("b", "r1"), ("c", "r2"), ("d", ""), ("e", "")]
            .map(|(name, rack)| node(name, rack));
        assert!(Within::Rack.joins(&a, &b) && Within::Rack.joins(&d, &d));
        assert!(!Within::Rack.joins(&a, &c) && !Within::Rack.joins(&d, &e));
        assert!(!Within::Node.joins(&a, &b) && !Within::Pod.joins(&a, &b));
    }
}
