//! The ports that tasks request. Like the gang's rendezvous port, they are leased for the whole attempt.

use berth_types::{Attempt, JobSpec, NodeId};

use super::Node;
use crate::command::RELEASE_0_5;

/// Splits an attempt's flat list of ports into the node and ports of each task, by rank.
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

    pub(crate) fn free_ports(&self) -> impl Iterator<Item = u16> + '_ {
        let ports = (0..self.spec.port_count).map(|offset| self.spec.port_first + offset);
        ports.filter(|port| !self.is_port_leased(*port))
    }

    /// Returns the node's free ports, starting at `from` and wrapping around.
    pub(crate) fn free_ports_from(
        &self,
        from: u16,
        cluster_version: u32,
    ) -> impl Iterator<Item = u16> + '_ {
        let first = self.spec.port_first;
        let count = self.spec.port_count;
        let skip = from.saturating_sub(first).min(count);
        let until_end = count - skip;
        let ports = (0..count).map(move |offset| {
            if offset < until_end {
                first + skip + offset
            } else if cluster_version >= RELEASE_0_5 {
                first + (offset - until_end)
            } else {
                // The sum can overflow and repeat ports, but old logs must replay as they did.
                first + offset.wrapping_add(skip) % count
            }
        });
        ports.filter(|port| !self.is_port_leased(*port))
    }
}

#[cfg(test)]
mod tests {
    use berth_types::NodeSpec;

    use super::*;

    #[test]
    fn large_range_offers_each_port_once() {
        let spec = NodeSpec {
            port_first: 1_024,
            port_count: 64_512,
            ..NodeSpec::default()
        };
        let node = Node::new(NodeId(1), spec.into(), 1, 0);
        let expected = (65_000..=u16::MAX).chain(1_024..65_000);
        assert!(node.free_ports_from(65_000, RELEASE_0_5).eq(expected));

        // Older cluster versions keep the overflow.
        let old_ports = node.free_ports_from(65_000, RELEASE_0_5 - 1);
        assert_eq!(old_ports.filter(|port| *port == 1_024).count(), 2);
    }
}
