//! The ports that tasks request. They are leased together with the gang's port, and for as long.

use berth_types::{Attempt, JobSpec, NodeId};

use super::Node;

/// The ports of each task, by rank.
pub fn ports_of<'a>(
    spec: &'a JobSpec,
    attempt: &'a Attempt,
) -> impl Iterator<Item = (NodeId, &'a [u16])> + 'a {
    let mut remaining = attempt.ports.as_slice();
    attempt.tasks.iter().map(move |task| {
        let group = spec.groups.get(usize::from(task.placement.group));
        let count = group.map_or(0, |group| group.leased_ports() as usize);
        let (ports, rest) = remaining.split_at(count.min(remaining.len()));
        remaining = rest;
        (task.placement.node, ports)
    })
}

impl Node {
    /// True if an attempt or an orphan has this port.
    pub fn is_port_leased(&self, port: u16) -> bool {
        self.ports.contains_key(&port)
            || self.orphan_ports.iter().any(|(leased, _)| *leased == port)
    }

    /// Returns the node's free ports, starting at `from` and wrapping around.
    pub(crate) fn free_ports(&self, from: u16) -> impl Iterator<Item = u16> + '_ {
        let first = self.spec.port_first;
        let count = self.spec.port_count;
        let skip = from.saturating_sub(first).min(count);
        let ports = (0..count).map(move |offset| first + (offset + skip) % count);
        ports.filter(|port| !self.is_port_leased(*port))
    }
}
