//! Ports that tasks asked for. They are leased with the port of the gang, and as long.

use berth_types::{Attempt, JobSpec, NodeId};

use super::Node;

/// The ports of each task, by rank.
pub fn ports_of<'a>(
    spec: &'a JobSpec,
    attempt: &'a Attempt,
) -> impl Iterator<Item = (NodeId, &'a [u16])> + 'a {
    let mut left = attempt.ports.as_slice();
    attempt.tasks.iter().map(move |task| {
        let group = spec.groups.get(usize::from(task.placement.group));
        let wanted = group.map_or(0, |group| group.leased_ports() as usize);
        let (own, rest) = left.split_at(wanted.min(left.len()));
        left = rest;
        (task.placement.node, own)
    })
}

impl Node {
    /// True if an attempt or an orphan has this port.
    pub fn is_port_leased(&self, port: u16) -> bool {
        self.ports.contains_key(&port)
            || self.orphan_ports.iter().any(|(leased, _)| *leased == port)
    }

    /// Free ports of this node from a number on, around to the beginning.
    pub(crate) fn free_ports(&self, from: u16) -> impl Iterator<Item = u16> + '_ {
        let (first, count) = (self.spec.port_first, self.spec.port_count);
        let skip = from.saturating_sub(first).min(count);
        let all = (0..count).map(move |at| first + (at + skip) % count);
        all.filter(|port| !self.is_port_leased(*port))
    }
}
