//! Nodes and queues as Slurm's nodes and partitions.

use std::collections::BTreeMap;

use berth_types::layout::FEATURES_LABEL;
use berth_types::{
    DEFAULT_QUEUE, MILLI, NodeState, NodeView, QueueState, QueueView, Window, gpu_model,
};

use super::format::naturally;
use super::units::size;

/// What masters say of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// Its nodes.
    pub nodes: Vec<NodeView>,
    /// Its queues.
    pub queues: Vec<QueueView>,
    /// Its reservations.
    pub windows: Vec<Window>,
    /// The time.
    pub now_ms: u64,
}

/// A node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Node<'a> {
    pub(super) view: &'a NodeView,
    /// The reservation that it is in now.
    pub(super) window: Option<&'a Window>,
}

/// A queue with its nodes.
#[derive(Clone, Debug)]
pub(super) struct Partition<'a> {
    pub(super) queue: &'a QueueView,
    pub(super) is_default: bool,
    pub(super) nodes: Vec<Node<'a>>,
}

impl Cluster {
    pub(super) fn nodes(&self) -> Vec<Node<'_>> {
        let window = |name: &str| {
            self.windows
                .iter()
                .find(|own| own.is_open(self.now_ms) && own.covers(name))
        };
        let mut all = Vec::from_iter(self.nodes.iter().map(|view| Node {
            view,
            window: window(&view.spec.name),
        }));
        all.sort_by(|a, b| naturally(a.name(), b.name()));
        all
    }

    /// Without `default` where another queue takes the jobs that name none, or where they are refused.
    pub(super) fn partitions<'a>(&'a self) -> Vec<Partition<'a>> {
        let usual = self
            .queues
            .iter()
            .find(|queue| queue.terms.is_default)
            .map_or(DEFAULT_QUEUE, |queue| &queue.name);
        let (nodes, queues) = (self.nodes(), self.queues.iter());
        let partition = |queue: &'a QueueView| {
            let QueueView { name, terms, .. } = queue;
            let has = |node: &&Node<'_>| {
                let spec = &node.view.spec;
                (terms.nodes.is_empty() || terms.nodes.contains(&spec.name))
                    && terms
                        .node_labels
                        .iter()
                        .all(|(label, value)| spec.labels.get(label) == Some(value))
            };
            Partition {
                queue,
                is_default: name == usual,
                nodes: nodes.iter().filter(has).copied().collect(),
            }
        };
        queues
            .filter(|queue| {
                queue.name != DEFAULT_QUEUE
                    || usual == DEFAULT_QUEUE
                        && (queue.terms.state != QueueState::Closed || self.queues.len() == 1)
            })
            .map(partition)
            .collect()
    }
}

impl<'a> Node<'a> {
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

    /// Slurm's state, and its flags.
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
                self.window.is_some_and(|own| own.maintenance),
                "MAINTENANCE",
            ),
            (self.window.is_some(), "RESERVED"),
            (!self.view.connected, "NOT_RESPONDING"),
        ];
        [base]
            .into_iter()
            .chain(
                flags
                    .into_iter()
                    .filter_map(|(is_so, flag)| is_so.then_some(flag)),
            )
            .collect()
    }

    /// As `sinfo` has it: short, and long.
    pub(super) fn state(&self) -> [String; 2] {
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

    /// 1 under allocated, idle or other.
    pub(super) fn counts(&self) -> [u32; 3] {
        match (self.view.state, self.view.tasks) {
            (NodeState::Ready | NodeState::Draining, 1..) => [1, 0, 0],
            (NodeState::Ready, 0) => [0, 1, 0],
            _ => [0, 0, 1],
        }
    }

    /// Its CPUs that are allocated, idle and otherwise.
    pub(super) fn cpu_counts(&self) -> [u32; 3] {
        let (used, free) = (self.used_cpus(), self.cpus() - self.used_cpus());
        if self.view.state == NodeState::Ready {
            [used, free, 0]
        } else {
            [used, 0, free]
        }
    }

    /// Those of its label, and the models of its GPUs.
    pub(super) fn features(&self) -> Vec<String> {
        let listed = self
            .view
            .spec
            .labels
            .get(FEATURES_LABEL)
            .into_iter()
            .flat_map(|all| all.split(','));
        let mut all = Vec::from_iter(listed.map(|own| own.trim().to_owned()));
        for model in std::collections::BTreeSet::from_iter(
            self.view
                .spec
                .gpus
                .iter()
                .map(|gpu| gpu_model::short(&gpu.model)),
        ) {
            all.extend(Some(model).filter(|model| !all.contains(model)));
        }
        all
    }

    fn models(&self) -> BTreeMap<String, Vec<usize>> {
        let mut all = BTreeMap::<String, Vec<usize>>::new();
        let site_type = self.view.spec.labels.get(crate::import::GPU_TYPE_LABEL);
        for (index, gpu) in self.view.spec.gpus.iter().enumerate() {
            all.entry(
                site_type
                    .cloned()
                    .unwrap_or_else(|| gpu_model::short(&gpu.model)),
            )
            .or_default()
            .push(index);
        }
        all
    }

    /// `gpu:a100:4`.
    pub(super) fn gres(&self) -> String {
        Vec::from_iter(
            self.models()
                .iter()
                .map(|(model, own)| format!("gpu:{model}:{}", own.len())),
        )
        .join(",")
    }

    /// `gpu:a100:2(IDX:0-1)`.
    pub(super) fn gres_used(&self) -> String {
        let told = |(model, own): (&String, &Vec<usize>)| {
            let used = own.iter().filter(|index| {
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
                super::units::or(runs, "N/A")
            )
        };
        Vec::from_iter(self.models().iter().map(told)).join(",")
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
                .then(|| format!("mem={}", size(self.view.used_mem_bytes, false))),
            (self.used_gpus() > 0).then(|| format!("gres/gpu={}", self.used_gpus())),
        ];
        Vec::from_iter(parts.into_iter().flatten()).join(",")
    }
}

impl Partition<'_> {
    pub(super) fn node_list(&self) -> String {
        berth_types::hostlist::fold(self.nodes.iter().map(Node::name))
    }

    pub(super) fn cpus(&self) -> u32 {
        self.nodes.iter().map(Node::cpus).sum()
    }

    pub(super) fn tres(&self) -> String {
        let specs = || self.nodes.iter().map(|node| &node.view.spec);
        let (memory, gpus) = (
            specs().map(|spec| spec.mem_bytes >> 20 << 20).sum(),
            specs().map(|spec| spec.gpus.len()).sum::<usize>(),
        );
        let gpus = if gpus > 0 {
            format!(",gres/gpu={gpus}")
        } else {
            String::new()
        };
        format!(
            "cpu={0},mem={1},node={2},billing={0}{gpus}",
            self.cpus(),
            size(memory, false),
            self.nodes.len()
        )
    }

    pub(super) fn has(&self, node: &Node<'_>) -> bool {
        self.nodes.iter().any(|own| own.view.id == node.view.id)
    }
}
