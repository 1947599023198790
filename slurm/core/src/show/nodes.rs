//! Presents nodes and queues as Slurm's nodes and partitions.

use std::collections::BTreeMap;

use berth_types::layout::FEATURES_LABEL;
use berth_types::{
    DEFAULT_QUEUE, MILLI, NodeReservation, NodeState, NodeView, QueueState, QueueView, gpu_model,
};

use super::format::natural_cmp;
use super::units::format_size;

/// The cluster's state, as reported by the masters.
#[derive(Clone, Debug, Default)]
pub struct SlurmCluster {
    pub nodes: Vec<NodeView>,
    pub queues: Vec<QueueView>,
    pub reservations: Vec<NodeReservation>,
    pub now_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SlurmNode<'a> {
    pub(super) view: &'a NodeView,
    /// The active reservation that covers the node.
    pub(super) reservation: Option<&'a NodeReservation>,
}

/// A queue with its nodes.
#[derive(Clone, Debug)]
pub(super) struct SlurmPartition<'a> {
    pub(super) queue: &'a QueueView,
    pub(super) is_default: bool,
    pub(super) nodes: Vec<SlurmNode<'a>>,
}

impl SlurmCluster {
    pub(super) fn nodes(&self) -> Vec<SlurmNode<'_>> {
        let reservation = |name: &str| {
            self.reservations
                .iter()
                .find(|reservation| reservation.is_active(self.now_ms) && reservation.covers(name))
        };
        let mut nodes: Vec<_> = self
            .nodes
            .iter()
            .map(|view| SlurmNode {
                view,
                reservation: reservation(&view.spec.name),
            })
            .collect();
        nodes.sort_by(|a, b| natural_cmp(a.name(), b.name()));
        nodes
    }

    /// Returns the queues as partitions. Hides `default` if another queue is the default, or if it is closed and not
    /// the only one.
    pub(super) fn partitions<'a>(&'a self) -> Vec<SlurmPartition<'a>> {
        let default = self
            .queues
            .iter()
            .find(|queue| queue.limits.is_default)
            .map_or(DEFAULT_QUEUE, |queue| &queue.name);
        let nodes = self.nodes();
        let queues = self.queues.iter();
        let partition = |queue: &'a QueueView| {
            let QueueView { name, limits, .. } = queue;
            let is_member = |node: &&SlurmNode<'_>| {
                let spec = &node.view.spec;
                (limits.nodes.is_empty() || limits.nodes.contains(&spec.name))
                    && limits
                        .node_labels
                        .iter()
                        .all(|(label, value)| spec.labels.get(label) == Some(value))
            };
            SlurmPartition {
                queue,
                is_default: name == default,
                nodes: nodes.iter().filter(is_member).copied().collect(),
            }
        };
        queues
            .filter(|queue| {
                queue.name != DEFAULT_QUEUE
                    || default == DEFAULT_QUEUE
                        && (queue.limits.state != QueueState::Closed || self.queues.len() == 1)
            })
            .map(partition)
            .collect()
    }
}

impl<'a> SlurmNode<'a> {
    pub(super) fn name(&self) -> &'a str {
        &self.view.spec.name
    }

    pub(super) fn cpus(&self) -> u32 {
        self.view.spec.millicpu / MILLI
    }

    pub(super) fn used_cpus(&self) -> u32 {
        self.view.used_millicpu.div_ceil(MILLI).min(self.cpus())
    }

    pub(super) fn used_gpus(&self) -> usize {
        self.view
            .used_milligpu
            .iter()
            .filter(|share| **share > 0)
            .count()
    }

    /// Returns Slurm's base state, followed by its flags.
    pub(super) fn states(&self) -> Vec<&'static str> {
        let base = match self.view.state {
            NodeState::Lost => "DOWN",
            _ if self.view.tasks == 0 => "IDLE",
            _ if self.used_cpus() == self.cpus() => "ALLOCATED",
            _ => "MIXED",
        };
        let flags = [
            (self.view.state == NodeState::Draining, "DRAIN"),
            (
                self.reservation
                    .is_some_and(|reservation| reservation.maintenance),
                "MAINTENANCE",
            ),
            (self.reservation.is_some(), "RESERVED"),
            (!self.view.connected, "NOT_RESPONDING"),
        ];
        [base]
            .into_iter()
            .chain(
                flags
                    .into_iter()
                    .filter_map(|(is_set, flag)| is_set.then_some(flag)),
            )
            .collect()
    }

    /// Returns the short and long state names that `sinfo` prints.
    pub(super) fn sinfo_state(&self) -> [String; 2] {
        let words = match self.states()[..] {
            ["DOWN", ..] => ["down", "down"],
            ["IDLE", "DRAIN", ..] => ["drain", "drained"],
            [_, "DRAIN", ..] => ["drng", "draining"],
            ["IDLE", "MAINTENANCE", ..] => ["maint", "maint"],
            ["IDLE", "RESERVED", ..] => ["resv", "reserved"],
            ["IDLE", ..] => ["idle", "idle"],
            ["MIXED", ..] => ["mix", "mixed"],
            _ => ["alloc", "allocated"],
        };
        words.map(|word| format!("{word}{}", if self.view.connected { "" } else { "*" }))
    }

    /// Returns `[allocated, idle, other]`, with a 1 for this node's category.
    pub(super) fn state_counts(&self) -> [u32; 3] {
        match (self.view.state, self.view.tasks) {
            (NodeState::Ready | NodeState::Draining, 1..) => [1, 0, 0],
            (NodeState::Ready, 0) => [0, 1, 0],
            _ => [0, 0, 1],
        }
    }

    /// Returns the CPU counts as `[allocated, idle, other]`.
    pub(super) fn cpu_counts(&self) -> [u32; 3] {
        let used = self.used_cpus();
        let free = self.cpus() - self.used_cpus();
        if self.view.state == NodeState::Ready {
            [used, free, 0]
        } else {
            [used, 0, free]
        }
    }

    /// Returns the items of the features label, and the node's GPU models.
    pub(super) fn features(&self) -> Vec<String> {
        let listed = self
            .view
            .spec
            .labels
            .get(FEATURES_LABEL)
            .into_iter()
            .flat_map(|list| list.split(','));
        let mut features = Vec::from_iter(listed.map(|feature| feature.trim().to_owned()));
        for model in std::collections::BTreeSet::from_iter(
            self.view
                .spec
                .gpus
                .iter()
                .map(|gpu| gpu_model::short_name(&gpu.model)),
        ) {
            features.extend(Some(model).filter(|model| !features.contains(model)));
        }
        features
    }

    fn gpus_by_model(&self) -> BTreeMap<String, Vec<usize>> {
        let mut by_model = BTreeMap::<String, Vec<usize>>::new();
        let site_type = self.view.spec.labels.get(crate::import::GPU_TYPE_LABEL);
        for (index, gpu) in self.view.spec.gpus.iter().enumerate() {
            by_model
                .entry(
                    site_type
                        .cloned()
                        .unwrap_or_else(|| gpu_model::short_name(&gpu.model)),
                )
                .or_default()
                .push(index);
        }
        by_model
    }

    /// Formats the node's GPUs like `gpu:a100:4`.
    pub(super) fn gres(&self) -> String {
        self.gpus_by_model()
            .iter()
            .map(|(model, indices)| format!("gpu:{model}:{}", indices.len()))
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Formats the allocated GPUs like `gpu:a100:2(IDX:0-1)`.
    pub(super) fn gres_used(&self) -> String {
        let describe = |(model, indices): (&String, &Vec<usize>)| {
            let used = indices.iter().filter(|index| {
                self.view
                    .used_milligpu
                    .get(**index)
                    .is_some_and(|share| *share > 0)
            });
            let used = Vec::from_iter(used.copied());
            let run = |run: &[usize]| {
                if run.len() == 1 {
                    run[0].to_string()
                } else {
                    format!("{}-{}", run[0], run[run.len() - 1])
                }
            };
            let runs = Vec::from_iter(used.chunk_by(|a, b| a + 1 == *b).map(run)).join(",");
            format!(
                "gpu:{model}:{}(IDX:{})",
                used.len(),
                super::units::non_empty_or(runs, "N/A")
            )
        };
        self.gpus_by_model()
            .iter()
            .map(describe)
            .collect::<Vec<_>>()
            .join(",")
    }

    pub(super) fn tres(&self) -> String {
        let gpus = self.view.spec.gpus.len();
        let gpus = if gpus > 0 {
            format!(",gres/gpu={gpus}")
        } else {
            String::new()
        };
        format!(
            "cpu={0},mem={1}M,billing={0}{gpus}",
            self.cpus(),
            self.view.spec.mem_bytes >> 20
        )
    }

    pub(super) fn tres_used(&self) -> String {
        let parts = [
            (self.used_cpus() > 0).then(|| format!("cpu={}", self.used_cpus())),
            (self.view.used_mem_bytes > 0)
                .then(|| format!("mem={}", format_size(self.view.used_mem_bytes, false))),
            (self.used_gpus() > 0).then(|| format!("gres/gpu={}", self.used_gpus())),
        ];
        parts.into_iter().flatten().collect::<Vec<_>>().join(",")
    }
}

impl SlurmPartition<'_> {
    pub(super) fn node_list(&self) -> String {
        berth_types::hostlist::fold(self.nodes.iter().map(SlurmNode::name))
    }

    pub(super) fn cpus(&self) -> u32 {
        self.nodes.iter().map(SlurmNode::cpus).sum()
    }

    pub(super) fn tres(&self) -> String {
        let specs = || self.nodes.iter().map(|node| &node.view.spec);
        let memory = specs().map(|spec| spec.mem_bytes >> 20 << 20).sum();
        let gpus = specs().map(|spec| spec.gpus.len()).sum::<usize>();
        let gpus = if gpus > 0 {
            format!(",gres/gpu={gpus}")
        } else {
            String::new()
        };
        format!(
            "cpu={0},mem={1},node={2},billing={0}{gpus}",
            self.cpus(),
            format_size(memory, false),
            self.nodes.len()
        )
    }

    pub(super) fn contains(&self, node: &SlurmNode<'_>) -> bool {
        self.nodes
            .iter()
            .any(|member| member.view.id == node.view.id)
    }
}
