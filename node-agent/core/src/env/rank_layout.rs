//! The layout of ranks on nodes, as presented to a task's program.
//!
//! A task that sees only its own GPUs appears to be alone on its node, as in a pod: `cuda:0` is its GPU and
//! `LOCAL_RANK` is 0. Tasks that see all of the attempt's GPUs on the node, or have none, are numbered within the node,
//! as under torchrun.

use berth_agent_protocol::{LaunchTask, RankBlock};
use berth_types::GpuBinding;

/// A node as the program sees it. Several of them may stand for the same real node.
#[derive(Clone, Copy)]
pub(super) struct ApparentNode {
    /// Index of the real node in the launch's names and addresses.
    host_index: u32,
    pub(super) tasks: u32,
}

impl ApparentNode {
    fn with_one_task(host_index: u32) -> Self {
        Self {
            host_index,
            tasks: 1,
        }
    }
}

/// The nodes of an attempt, and one task's position among them.
pub(super) struct RankLayout<'a> {
    pub(super) nodes: Vec<ApparentNode>,
    /// Index of the task's node in `nodes`.
    pub(super) node_rank: u32,
    pub(super) local_rank: u32,
    /// Number of tasks on the task's node.
    pub(super) local_size: u32,
    launch: &'a LaunchTask,
}

impl<'a> RankLayout<'a> {
    pub(super) fn for_task(launch: &'a LaunchTask) -> Self {
        // Masters of 0.1.0 do not send the placement of ranks.
        let has_placement = !launch.rank_blocks.is_empty();
        let is_isolated = launch.rules.gpu_binding == GpuBinding::Task && !launch.gpus.is_empty();
        // An independent task has no peers, so it sees a job of one task.
        if launch.group.independent {
            return Self {
                nodes: vec![ApparentNode::with_one_task(launch.node_rank)],
                node_rank: 0,
                local_rank: 0,
                local_size: 1,
                launch,
            };
        }
        if is_isolated && has_placement {
            let node_per_task = |block: &RankBlock| {
                let node = ApparentNode::with_one_task(block.node_rank);
                std::iter::repeat_n(node, block.tasks as usize)
            };
            return Self {
                nodes: launch.rank_blocks.iter().flat_map(node_per_task).collect(),
                node_rank: launch.rank(),
                local_rank: 0,
                local_size: 1,
                launch,
            };
        }

        let count = launch.node_names.len().max(1);
        // Without a placement, assume that every node has as many tasks as this one.
        let initial_tasks = if has_placement {
            0
        } else {
            launch.local_world_size
        };
        let mut nodes: Vec<ApparentNode> = (0u32..)
            .take(count)
            .map(|host_index| ApparentNode {
                host_index,
                tasks: initial_tasks,
            })
            .collect();
        for block in launch.rank_blocks.iter() {
            if let Some(node) = nodes.get_mut(block.node_rank as usize) {
                node.tasks += block.tasks;
            }
        }
        Self {
            nodes,
            node_rank: launch.node_rank,
            local_rank: launch.local_rank,
            local_size: launch.local_world_size,
            launch,
        }
    }

    pub(super) fn node_count(&self) -> usize {
        self.nodes.len()
    }

    /// The global ranks on the task's node.
    pub(super) fn ranks_on_node(&self) -> Vec<u32> {
        let launch = self.launch;
        if launch.group.independent {
            return vec![0];
        }
        if self.local_size <= 1 {
            return vec![launch.rank()];
        }
        let mut ranks = Vec::new();
        let mut first = 0;
        for block in launch.rank_blocks.iter() {
            if block.node_rank == launch.node_rank {
                ranks.extend(first..first + block.tasks);
            }
            first += block.tasks;
        }
        ranks
    }

    /// The host name of each node. A single-host cluster has fictitious node names, so addresses are used instead.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &'a str> + '_ {
        let launch = self.launch;
        let is_loopback = |address: &String| address.starts_with("127.") || address == "::1";
        let names = if launch.addresses.iter().any(is_loopback) {
            &launch.addresses
        } else {
            &launch.node_names
        };
        let name = |node: &ApparentNode| {
            names
                .get(node.host_index as usize)
                .map_or("", String::as_str)
        };
        self.nodes.iter().map(name)
    }
}
