//! A group as Slurm's users ask for it: so many nodes and tasks, with CPUs, GPUs and memory for each node, task or GPU.
//!
//! The leader turns it into one worker on each node, which holds all that the job has there. Steps then start the tasks.

use serde::{Deserialize, Serialize};

use crate::job::{MAX_ITEMS, MAX_WORKERS};
use crate::{Fault, Offer, gpu_model};

/// Most tasks of a layout.
pub const MAX_LAYOUT_TASKS: u32 = 1 << 20;
/// The label of a node that lists its features, with commas.
pub const FEATURES_LABEL: &str = "features";

/// What is 0 was not said.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Layout {
    /// Fewest nodes.
    pub nodes: u32,
    /// Most nodes.
    pub max_nodes: u32,
    /// Tasks on all nodes.
    pub tasks: u32,
    /// Tasks on each node; the most, if `tasks` is given.
    pub tasks_per_node: u32,
    /// Tasks for each GPU.
    pub tasks_per_gpu: u32,
    /// CPUs of each task.
    pub cpus_per_task: u32,
    /// CPUs for each GPU.
    pub cpus_per_gpu: u32,
    /// Fewest CPUs on each node.
    pub cpus_per_node: u32,
    /// GPUs on all nodes.
    pub gpus: u32,
    /// GPUs on each node.
    pub gpus_per_node: u32,
    /// GPUs that each task has for itself.
    pub gpus_per_task: u32,
    /// Memory on each node.
    pub mem_per_node_bytes: u64,
    /// Memory for each CPU.
    pub mem_per_cpu_bytes: u64,
    /// Memory for each GPU.
    pub mem_per_gpu_bytes: u64,
    /// All CPUs and GPUs of its nodes, so that nobody else runs there.
    pub whole_nodes: bool,
    /// All memory of its nodes.
    pub all_memory: bool,
    /// The tasks of a node share the CPUs of one.
    pub overcommit: bool,
    /// A node must have all features of one of these, which have `&` between them.
    pub features: Vec<String>,
}

/// What a job has on one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeShare {
    /// CPUs.
    pub cpus: u32,
    /// GPUs.
    pub gpus: u32,
    /// Memory; no limit if 0.
    pub mem_bytes: u64,
}

impl Layout {
    /// Tasks on so many nodes, if it says or implies a number.
    pub fn tasks_on(&self, nodes: u32) -> Option<u32> {
        let gpus = self.gpus.max(self.gpus_per_node.saturating_mul(nodes));
        [
            self.tasks,
            self.tasks_per_gpu.saturating_mul(gpus),
            self.tasks_per_node.saturating_mul(nodes),
            gpus.checked_div(self.gpus_per_task).unwrap_or(0),
        ]
        .into_iter()
        .find(|tasks| *tasks > 0)
    }

    /// The numbers of nodes that would do.
    pub fn node_counts(&self) -> std::ops::RangeInclusive<u32> {
        let by_tasks = match self.tasks_per_node {
            0 => 1,
            each => self.tasks.div_ceil(each),
        };
        let by_gpus = match self.gpus_per_node {
            0 => 1,
            each => self.gpus.div_ceil(each),
        };
        let least = self.nodes.max(by_tasks).max(by_gpus).max(1);
        let most = match (self.nodes, self.tasks) {
            (0, 0) => self.gpus,
            (0, tasks) => tasks,
            (nodes, _) => self.max_nodes.max(nodes),
        };
        least..=most.max(least).min(MAX_WORKERS)
    }

    /// True if each node gets the same however many there are.
    pub fn is_per_node(&self) -> bool {
        self.tasks == 0 && self.gpus == 0
    }

    /// What each of so many nodes must give. Where tasks do not divide evenly, all give what the fullest needs.
    pub fn share(&self, nodes: u32) -> NodeShare {
        let nodes = nodes.max(1);
        let tasks = self.tasks_on(nodes).map_or(1, |all| all.div_ceil(nodes));
        let gpus = self.gpus_for(tasks).max(self.gpus.div_ceil(nodes));
        let counted = if self.overcommit { 1 } else { tasks };
        let cpus = (counted.saturating_mul(self.cpus_per_task.max(1)))
            .max(self.cpus_per_gpu.saturating_mul(gpus))
            .max(self.cpus_per_node);
        self.with_memory(cpus, gpus)
    }

    /// The GPUs that a node with so many tasks needs, whatever the total is.
    fn gpus_for(&self, tasks: u32) -> u32 {
        self.gpus_per_node.max(match self.tasks_per_gpu {
            0 => self.gpus_per_task.saturating_mul(tasks),
            each => tasks.div_ceil(each),
        })
    }

    /// The GPUs that each of so many nodes needs, fullest first. If one needs any, all have one.
    pub fn gpus_by_node(&self, nodes: u32) -> Vec<u32> {
        let tasks = spread(self.tasks_on(nodes).unwrap_or(nodes), nodes);
        let mut all = Vec::from_iter(tasks.map(|tasks| self.gpus_for(tasks.max(1))));
        if all.iter().copied().fold(0, u32::saturating_add) < self.gpus {
            for (gpus, of_total) in all.iter_mut().zip(spread(self.gpus, nodes)) {
                *gpus = of_total.max(*gpus).max(1);
            }
        }
        all
    }

    /// With the memory that goes with so many CPUs and GPUs.
    pub fn with_memory(&self, cpus: u32, gpus: u32) -> NodeShare {
        let mem_bytes = (self.mem_per_node_bytes)
            .max(self.mem_per_cpu_bytes.saturating_mul(cpus.into()))
            .max(self.mem_per_gpu_bytes.saturating_mul(gpus.into()));
        NodeShare {
            cpus,
            gpus,
            mem_bytes,
        }
    }

    /// True if it requests CPUs by task or by GPU.
    pub fn names_cpus(&self) -> bool {
        self.cpus_per_task > 0 || self.cpus_per_gpu > 0
    }

    /// True if it says anything of memory.
    pub fn names_memory(&self) -> bool {
        self.all_memory || self.with_memory(1, 1).mem_bytes > 0
    }

    pub(crate) fn faults(&self, at: &str, faults: &mut Vec<Fault>) {
        let mut fault = |key: &str, what: String, hint: &str| {
            faults.push(Fault::new(format!("{at}.layout.{key}"), what, hint));
        };
        let least = *self.node_counts().start();
        if least > MAX_WORKERS {
            let hint = format!("at most {MAX_WORKERS}");
            return fault("nodes", format!("{least} nodes"), &hint);
        }
        if self.max_nodes > 0 && self.max_nodes < self.nodes {
            let what = format!("{} is less than {}", self.max_nodes, self.nodes);
            fault("max_nodes", what, "raise it, or lower `nodes`");
        } else if self.nodes > 0 && least > self.max_nodes.max(self.nodes) {
            let what = format!("the tasks or GPUs need {least} nodes");
            fault("nodes", what, "ask for more nodes, or allow more on each");
        }
        match self.tasks_on(least) {
            Some(tasks) if tasks > MAX_LAYOUT_TASKS => {
                let hint = format!("at most {MAX_LAYOUT_TASKS}");
                fault("tasks", format!("{tasks} tasks"), &hint);
            }
            Some(tasks) if tasks < least => {
                let what = format!("{tasks} tasks on {least} nodes");
                fault("tasks", what, "at least one for each node");
            }
            _ => {}
        }
        if self.share(least).gpus == 0 && self.mem_per_gpu_bytes > 0 && !self.whole_nodes {
            let hint = "ask for GPUs, or for memory by node or CPU";
            fault("memory_per_gpu", "there is no GPU".to_owned(), hint);
        }
        let bytes: usize = self.features.iter().map(String::len).sum();
        if bytes > MAX_ITEMS || self.features.iter().any(String::is_empty) {
            let hint = format!("such as \"a100|h100\", in at most {MAX_ITEMS} bytes");
            fault("features", "empty or too long".to_owned(), &hint);
        }
    }
}

/// So many tasks on so many nodes, the first ones fuller.
pub fn spread(tasks: u32, nodes: u32) -> impl Iterator<Item = u32> {
    (0..nodes).map(move |node| tasks / nodes + u32::from(node < tasks % nodes))
}

/// True if a node has all features of one of these, or if there is none.
pub fn has_features(node: &impl Offer, any_of: &[String]) -> bool {
    let has = |feature: &str| {
        let listed = node.labels().get(FEATURES_LABEL);
        listed.is_some_and(|all| all.split(',').any(|own| own.trim() == feature))
            || node
                .gpus()
                .any(|(model, ..)| gpu_model::short(model) == feature)
    };
    any_of.is_empty() || any_of.iter().any(|all| all.split('&').all(has))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_way_to_ask_comes_to_a_share_of_each_node() {
        type Change = fn(&mut Layout);
        let rows: [(Change, _, _); 8] = [
            (|_| {}, 1..=1, (1, 0, 0)),
            (|l| (l.tasks, l.cpus_per_task) = (3, 2), 1..=3, (6, 0, 0)),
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
            (
                |l| (l.gpus_per_node, l.tasks_per_gpu, l.mem_per_cpu_bytes) = (4, 2, 3),
                1..=1,
                (8, 4, 24),
            ),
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
        for (change, counts, each) in rows {
            let mut layout = Layout::default();
            change(&mut layout);
            let share = layout.share(*counts.start());
            assert_eq!(layout.node_counts(), counts, "{layout:?}");
            assert_eq!(
                (share.cpus, share.gpus, share.mem_bytes),
                each,
                "{layout:?}"
            );
        }
    }
}
