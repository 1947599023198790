//! The planner's entry for a schedulable node, and the node's port range.

use std::ops::Range;
use std::sync::Arc;

use berth_state::Node;
use berth_types::NodeId;
use berth_types::job::MAX_WORKERS;

use super::free::CapacityMode;

/// A schedulable node, with its class and its position in the arrays of free amounts.
#[derive(Clone, Debug)]
pub(crate) struct NodeCapacity {
    pub(crate) id: NodeId,
    pub(crate) record: Arc<Node>,
    pub(crate) class: u32,
    /// The position of the node's GPU 0 in the cluster-wide array of GPUs.
    pub(crate) first_gpu: u32,
    pub(crate) gpu_count: u16,
    /// Ports not yet leased. A node without any accepts no more gangs, since any task may become rank 0.
    pub(crate) ports_left: u32,
    /// True if the node runs as many tasks as the largest job has. One more such job would reach its agent's limit.
    pub(crate) at_task_limit: bool,
    /// True while the node is temporarily left out of searches.
    pub(crate) closed: bool,
    /// True while searching for a job that a node reservation or capacity hold keeps off the node.
    pub(crate) excluded: bool,
}

impl NodeCapacity {
    /// True if a search may use the node, regardless of its free GPUs, CPUs and memory.
    pub(crate) fn is_open(&self, access: NodeAccess, needs_port: bool) -> bool {
        let is_allowed = !self.closed && !self.excluded;
        let has_port = self.ports_left > 0 || !needs_port;
        match access {
            NodeAccess::Now => is_allowed && !self.at_task_limit && has_port,
            NodeAccess::Later => is_allowed && (has_port || self.record.spec.port_count > 0),
            NodeAccess::Any => true,
        }
    }

    /// Reloads the port and task counts from the node's record.
    pub(crate) fn reset(&mut self, mode: CapacityMode) {
        let ports = PortRange::for_node(&self.record);
        self.ports_left = match mode {
            CapacityMode::Current => ports.free_count(&self.record),
            CapacityMode::Empty | CapacityMode::EmptyAndHealthy => ports.count,
        };
        self.at_task_limit =
            mode == CapacityMode::Current && self.record.task_count() >= MAX_WORKERS as usize;
    }

    pub(crate) fn gpu_offset(&self, gpu: u16) -> usize {
        self.first_gpu as usize + usize::from(gpu)
    }

    pub(crate) fn gpu_range(&self) -> Range<usize> {
        self.gpu_offset(0)..self.gpu_offset(self.gpu_count)
    }

    pub(crate) fn name(&self) -> &str {
        &self.record.spec.name
    }
}

/// Which nodes a search may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeAccess {
    /// Nodes that accept the job now.
    Now,
    /// Also nodes that currently have too many tasks or no free port.
    Later,
    /// All nodes, even closed or excluded ones.
    Any,
}

/// The ports that a node can lease to tasks.
pub(crate) struct PortRange {
    pub(crate) first: u16,
    pub(crate) count: u32,
}

impl PortRange {
    pub(crate) fn for_node(node: &Node) -> Self {
        // Port 0 stands for "no port", and cannot be leased.
        let first = node.spec.port_first.max(1);
        let max_count = u32::from(u16::MAX - first) + 1;
        Self {
            first,
            count: u32::from(node.spec.port_count).min(max_count),
        }
    }

    pub(crate) fn free_count(&self, node: &Node) -> u32 {
        let leased = node.ports.range(self.first..).count() + node.orphan_ports.len();
        self.count
            .saturating_sub(u32::try_from(leased).unwrap_or(u32::MAX))
    }

    /// Returns the port at offset `n`, wrapping around at the end of the range.
    pub(crate) fn nth_port(&self, n: u64) -> u16 {
        let offset = n % u64::from(self.count.max(1));
        self.first
            .saturating_add(u16::try_from(offset).unwrap_or(u16::MAX))
    }
}
