//! A node in service as the planner sees it, with the ports that it leases.

use berth_types::job::MAX_WORKERS;

use berth_state::Node;

/// A node in service.
#[derive(Clone, Debug)]
pub(crate) struct Seat<'a> {
    pub(crate) node: &'a Node,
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

impl Seat<'_> {
    /// True if it takes a job now, as far as ports and the number of tasks go.
    pub(crate) fn is_open(&self, needs_port: bool) -> bool {
        !self.closed && !self.barred && !self.full && (self.ports_left > 0 || !needs_port)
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

/// See [`Seat::full`].
pub(crate) fn is_full(node: &Node) -> bool {
    node.tasks() >= MAX_WORKERS as usize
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
        let leased = node.ports.range(self.first..).count();
        self.count
            .saturating_sub(u32::try_from(leased).unwrap_or(u32::MAX))
    }

    pub(crate) fn port(&self, step: u64) -> u16 {
        let offset = step % u64::from(self.count.max(1));
        self.first
            .saturating_add(u16::try_from(offset).unwrap_or(u16::MAX))
    }
}
