//! A node in service as the planner sees it, with the ports that it leases.

use std::sync::Arc;

use berth_types::NodeId;
use berth_types::job::MAX_WORKERS;

use berth_state::Node;

use super::free::Look;

/// A node in service.
#[derive(Clone, Debug)]
pub(crate) struct Seat {
    pub(crate) id: NodeId,
    pub(crate) node: Arc<Node>,
    pub(crate) class: u32,
    pub(crate) first_gpu: u32,
    pub(crate) gpu_count: u16,
    /// Ports not yet leased. A node without one takes no more gangs: any task may become rank 0's.
    pub(crate) ports_left: u32,
    /// It runs as many tasks as the largest job has: with one more of those, its agent holds as many as it can.
    pub(crate) full: bool,
    /// True while it is left out of a search.
    pub(crate) closed: bool,
    /// True while the search is for a job that a reservation keeps off it.
    pub(crate) barred: bool,
}

impl Seat {
    /// True if it takes a job, as far as ports and the number of tasks go.
    pub(crate) fn is_open(&self, access: Access, needs_port: bool) -> bool {
        let is_allowed = !self.closed && !self.barred;
        let has_port = self.ports_left > 0 || !needs_port;
        match access {
            Access::Now => is_allowed && !self.full && has_port,
            Access::Later => is_allowed && (has_port || self.node.spec.port_count > 0),
            Access::Any => true,
        }
    }

    /// Reads its ports and tasks from its record.
    pub(crate) fn reset(&mut self, look: Look) {
        let ports = PortRange::of(&self.node);
        self.ports_left = match look {
            Look::Now => ports.left(&self.node),
            Look::Emptied | Look::Mended => ports.count,
        };
        self.full = look == Look::Now && self.node.tasks() >= MAX_WORKERS as usize;
    }

    pub(crate) fn gpu(&self, gpu: u16) -> usize {
        self.first_gpu as usize + usize::from(gpu)
    }

    pub(crate) fn gpus(&self) -> std::ops::Range<usize> {
        self.first_gpu as usize..self.first_gpu as usize + usize::from(self.gpu_count)
    }

    pub(crate) fn name(&self) -> &str {
        &self.node.spec.name
    }
}

/// Which nodes a search may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// Those that take the job now.
    Now,
    /// Also those that have too many tasks or no free port just now.
    Later,
    /// All.
    Any,
}

/// Ports that a node leases.
pub(crate) struct PortRange {
    pub(crate) first: u16,
    pub(crate) count: u32,
}

impl PortRange {
    pub(crate) fn of(node: &Node) -> Self {
        let first = node.spec.port_first.max(1);
        let room = u32::from(u16::MAX - first) + 1;
        Self {
            first,
            count: u32::from(node.spec.port_count).min(room),
        }
    }

    pub(crate) fn left(&self, node: &Node) -> u32 {
        let leased = node.ports.range(self.first..).count() + node.orphan_ports.len();
        self.count
            .saturating_sub(u32::try_from(leased).unwrap_or(u32::MAX))
    }

    pub(crate) fn port(&self, step: u64) -> u16 {
        let offset = step % u64::from(self.count.max(1));
        self.first
            .saturating_add(u16::try_from(offset).unwrap_or(u16::MAX))
    }
}
