//! Slurm-style resource requests: numbers of nodes and tasks, with CPUs, GPUs and memory per node, task or GPU.
//!
//! The leader turns a layout into one worker per node, which holds all of the job's resources there. Steps then start
//! the tasks.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::job::{MAX_ITEMS, MAX_WORKERS};
use crate::validation::ErrorList;
use crate::{NodeAttributes, ValidationError, gpu_model};

pub const MAX_LAYOUT_TASKS: u32 = 1 << 20;
/// The node label that holds a comma-separated list of features.
pub const FEATURES_LABEL: &str = "features";

/// A group's request in Slurm's terms. Fields that were not specified are 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlurmLayout {
    /// Minimum number of nodes.
    pub nodes: u32,
    pub max_nodes: u32,
    /// Total number of tasks.
    pub tasks: u32,
    /// An upper bound if `tasks` is set, and exact otherwise.
    pub tasks_per_node: u32,
    pub tasks_per_gpu: u32,
    pub cpus_per_task: u32,
    pub cpus_per_gpu: u32,
    /// Minimum number of CPUs on each node.
    pub cpus_per_node: u32,
    /// Total number of GPUs.
    pub gpus: u32,
    pub gpus_per_node: u32,
    /// GPUs dedicated to each task.
    pub gpus_per_task: u32,
    pub mem_per_node_bytes: u64,
    pub mem_per_cpu_bytes: u64,
    pub mem_per_gpu_bytes: u64,
    /// Allocates all CPUs and GPUs of each node, so that no other job runs there.
    pub whole_nodes: bool,
    /// Allocates all memory of each node.
    pub all_memory: bool,
    /// All tasks on a node share the CPUs of a single task.
    pub overcommit: bool,
    /// Alternatives, each a list of features joined by `&`. A node must satisfy one of them.
    pub features: Vec<String>,
}

/// A job's resources on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeShare {
    pub cpus: u32,
    pub gpus: u32,
    /// 0 means no limit.
    pub mem_bytes: u64,
}

impl SlurmLayout {
    /// The total number of tasks on `nodes` nodes, if the layout specifies or implies one.
    pub fn tasks_on(&self, nodes: u32) -> Option<u32> {
        let gpus = self.gpus.max(self.gpus_per_node.saturating_mul(nodes));
        let by_precedence = [
            self.tasks,
            self.tasks_per_gpu.saturating_mul(gpus),
            self.tasks_per_node.saturating_mul(nodes),
            gpus.checked_div(self.gpus_per_task).unwrap_or(0),
        ];
        by_precedence.into_iter().find(|tasks| *tasks > 0)
    }

    /// The acceptable numbers of nodes.
    pub fn node_counts(&self) -> RangeInclusive<u32> {
        let by_tasks = match self.tasks_per_node {
            0 => 1,
            per_node => self.tasks.div_ceil(per_node),
        };
        let by_gpus = match self.gpus_per_node {
            0 => 1,
            per_node => self.gpus.div_ceil(per_node),
        };
        let min = self.nodes.max(by_tasks).max(by_gpus).max(1);
        // Without a node count, the job may spread to one task, or else one GPU, per node.
        let max = match (self.nodes, self.tasks) {
            (0, 0) => self.gpus,
            (0, tasks) => tasks,
            (nodes, _) => self.max_nodes.max(nodes),
        };
        min..=max.max(min).min(MAX_WORKERS)
    }

    /// True if the resources per node do not depend on the number of nodes.
    pub fn is_per_node(&self) -> bool {
        self.tasks == 0 && self.gpus == 0
    }

    /// The resources needed on each of `nodes` nodes. If tasks do not divide evenly, every node is sized like the
    /// fullest.
    pub fn node_share(&self, nodes: u32) -> NodeShare {
        let nodes = nodes.max(1);
        let tasks = self
            .tasks_on(nodes)
            .map_or(1, |total| total.div_ceil(nodes));
        let gpus = self.gpus_for(tasks).max(self.gpus.div_ceil(nodes));
        let cpu_tasks = if self.overcommit { 1 } else { tasks };
        let cpus = cpu_tasks
            .saturating_mul(self.cpus_per_task.max(1))
            .max(self.cpus_per_gpu.saturating_mul(gpus))
            .max(self.cpus_per_node);
        self.with_memory(cpus, gpus)
    }

    /// The GPUs that a node with `tasks` tasks needs, ignoring the requested total.
    fn gpus_for(&self, tasks: u32) -> u32 {
        self.gpus_per_node.max(match self.tasks_per_gpu {
            0 => self.gpus_per_task.saturating_mul(tasks),
            per_gpu => tasks.div_ceil(per_gpu),
        })
    }

    /// The GPUs that each node needs, fullest first. If any node needs a GPU, all get at least one.
    pub fn gpus_by_node(&self, nodes: u32) -> Vec<u32> {
        let tasks = spread(self.tasks_on(nodes).unwrap_or(nodes), nodes);
        let mut by_node = Vec::from_iter(tasks.map(|tasks| self.gpus_for(tasks.max(1))));
        // If the tasks need fewer GPUs than the requested total, raise each node to its even share of the total.
        if by_node.iter().copied().fold(0, u32::saturating_add) < self.gpus {
            for (gpus, even_share) in by_node.iter_mut().zip(spread(self.gpus, nodes)) {
                *gpus = even_share.max(*gpus).max(1);
            }
        }
        by_node
    }

    /// A share of `cpus` and `gpus`, with the memory that the layout implies for them.
    pub fn with_memory(&self, cpus: u32, gpus: u32) -> NodeShare {
        let mem_bytes = self
            .mem_per_node_bytes
            .max(self.mem_per_cpu_bytes.saturating_mul(cpus.into()))
            .max(self.mem_per_gpu_bytes.saturating_mul(gpus.into()));
        NodeShare {
            cpus,
            gpus,
            mem_bytes,
        }
    }

    /// True if CPUs are requested per task or per GPU.
    pub fn specifies_cpus(&self) -> bool {
        self.cpus_per_task > 0 || self.cpus_per_gpu > 0
    }

    pub fn specifies_memory(&self) -> bool {
        self.all_memory || self.with_memory(1, 1).mem_bytes > 0
    }

    pub(crate) fn collect_errors(&self, path: &str, errors: &mut Vec<ValidationError>) {
        let mut reject = |key: &str, problem: String, hint: &str| {
            errors.reject(format!("{path}.layout.{key}"), problem, hint);
        };
        let min_nodes = *self.node_counts().start();
        if min_nodes > MAX_WORKERS {
            let hint = format!("at most {MAX_WORKERS}");
            reject("nodes", format!("{min_nodes} nodes"), &hint);
            return;
        }
        if self.max_nodes > 0 && self.max_nodes < self.nodes {
            let problem = format!("{} is less than {}", self.max_nodes, self.nodes);
            reject("max_nodes", problem, "raise it, or lower `nodes`");
        } else if self.nodes > 0 && min_nodes > self.max_nodes.max(self.nodes) {
            let problem = format!("the tasks or GPUs need {min_nodes} nodes");
            reject(
                "nodes",
                problem,
                "ask for more nodes, or allow more on each",
            );
        }
        match self.tasks_on(min_nodes) {
            Some(tasks) if tasks > MAX_LAYOUT_TASKS => {
                let hint = format!("at most {MAX_LAYOUT_TASKS}");
                reject("tasks", format!("{tasks} tasks"), &hint);
            }
            Some(tasks) if tasks < min_nodes => {
                let problem = format!("{tasks} tasks on {min_nodes} nodes");
                reject("tasks", problem, "at least one for each node");
            }
            _ => {}
        }
        // Whole nodes come with their GPUs, even if none is requested.
        if self.node_share(min_nodes).gpus == 0 && self.mem_per_gpu_bytes > 0 && !self.whole_nodes {
            let hint = "ask for GPUs, or for memory by node or CPU";
            reject("memory_per_gpu", "there is no GPU".to_owned(), hint);
        }
        let bytes: usize = self.features.iter().map(String::len).sum();
        if bytes > MAX_ITEMS || self.features.iter().any(String::is_empty) {
            let hint = format!("such as \"a100|h100\", in at most {MAX_ITEMS} bytes");
            reject("features", "empty or too long".to_owned(), &hint);
        }
    }
}

/// Distributes tasks evenly over nodes; the first nodes get the remainder.
pub fn spread(tasks: u32, nodes: u32) -> impl Iterator<Item = u32> {
    (0..nodes).map(move |node| {
        let extra = if node < tasks % nodes { 1 } else { 0 };
        tasks / nodes + extra
    })
}

/// True if `any_of` is empty, or the node has all features of one alternative. Its GPU models count as features.
pub fn has_features(node: &impl NodeAttributes, any_of: &[String]) -> bool {
    let has = |feature: &str| {
        let listed = node.labels().get(FEATURES_LABEL);
        listed.is_some_and(|list| list.split(',').any(|entry| entry.trim() == feature))
            || node
                .gpus()
                .any(|(model, ..)| gpu_model::short_name(model) == feature)
    };
    any_of.is_empty() || any_of.iter().any(|required| required.split('&').all(has))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layouts_resolve_to_node_counts_and_shares() {
        type Change = fn(&mut SlurmLayout);
        // Columns: the layout; its node counts; (CPUs, GPUs, memory) per node at the smallest count.
        let rows: [(Change, _, _); 8] = [
            (|_| {}, 1..=1, (1, 0, 0)),
            (|l| (l.tasks, l.cpus_per_task) = (3, 2), 1..=3, (6, 0, 0)),
            // Five tasks need three nodes, the fullest of which has two tasks.
            (|l| (l.tasks, l.tasks_per_node) = (5, 2), 3..=5, (2, 0, 0)),
            (
                |l| (l.nodes, l.tasks, l.gpus_per_task) = (2, 3, 1),
                2..=2,
                (2, 2, 0),
            ),
            (
                |l| (l.gpus, l.cpus_per_gpu, l.mem_per_gpu_bytes) = (6, 2, 5),
                1..=6,
                (12, 6, 30),
            ),
            // Four GPUs imply eight tasks, each with one CPU.
            (
                |l| (l.gpus_per_node, l.tasks_per_gpu, l.mem_per_cpu_bytes) = (4, 2, 3),
                1..=1,
                (8, 4, 24),
            ),
            // Four GPUs per node imply two tasks per node.
            (
                |l| (l.nodes, l.gpus_per_node, l.gpus_per_task) = (2, 4, 2),
                2..=2,
                (2, 4, 0),
            ),
            (
                |l| (l.tasks_per_node, l.overcommit) = (8, true),
                1..=1,
                (1, 0, 0),
            ),
        ];
        for (change, counts, expected) in rows {
            let mut layout = SlurmLayout::default();
            change(&mut layout);
            let share = layout.node_share(*counts.start());
            assert_eq!(layout.node_counts(), counts, "{layout:?}");
            assert_eq!(
                (share.cpus, share.gpus, share.mem_bytes),
                expected,
                "{layout:?}"
            );
        }
    }
}
