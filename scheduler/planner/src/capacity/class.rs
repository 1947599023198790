//! Classes of nodes that are equal in the eyes of a request: same labels, same CPUs and GPUs, same links between them.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_types::NodeSpec;
use berth_types::units::counted;

/// GPU indexes of a node by NVLink group.
pub(crate) type Links = Vec<Vec<u16>>;

/// Equal nodes.
#[derive(Clone, Debug)]
pub(crate) struct Class {
    /// One of its nodes, which suits a group if all do: a node that a job names is a class by itself.
    pub(crate) spec: Arc<NodeSpec>,
    /// How many nodes it has.
    pub(crate) nodes: u32,
    /// GPU indexes by NVLink group.
    pub(crate) links: Arc<Links>,
}

impl Class {
    /// Such as `with 8 a100 GPUs`.
    pub(crate) fn name(&self) -> String {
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
            .map(|(model, count)| counted(count, &format!("{model} GPU")))
            .collect();
        format!("with {}", parts.join(" and "))
    }
}

/// The NVLink groups of a node.
pub(crate) fn links(spec: &NodeSpec) -> Arc<Links> {
    let mut links: BTreeMap<u16, Vec<u16>> = BTreeMap::new();
    for (index, gpu) in (0u16..).zip(&spec.gpus) {
        links.entry(gpu.nvlink_group).or_default().push(index);
    }
    Arc::new(links.into_values().collect())
}

/// Sort key that makes equal nodes equal. Borrows from the node's spec.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClassKey<'a>(pub(crate) &'a NodeSpec, pub(crate) Option<&'a str>);

impl ClassKey<'_> {
    fn gpus(&self) -> impl Iterator<Item = (u64, u16, &str)> {
        self.0
            .gpus
            .iter()
            .map(|gpu| (gpu.mem_bytes, gpu.nvlink_group, gpu.model.as_str()))
    }
}

impl Ord for ClassKey<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.0.gpus.len().cmp(&other.0.gpus.len()))
            .then_with(|| self.gpus().cmp(other.gpus()))
            .then_with(|| self.0.millicpu.cmp(&other.0.millicpu))
            .then_with(|| self.0.labels.cmp(&other.0.labels))
            .then_with(|| self.0.admission.cmp(&other.0.admission))
            .then_with(|| self.1.cmp(&other.1))
    }
}

impl PartialOrd for ClassKey<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ClassKey<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for ClassKey<'_> {}
