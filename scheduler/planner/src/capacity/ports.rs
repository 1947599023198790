//! Leases ports to the starts of a round, so that no two of them get the same one.

use std::collections::BTreeMap;

use berth_types::{Epoch, GroupSpec, JobId, NodeId, TaskPlacement};

use super::ClusterCapacity;
use super::node::PortRange;

/// How far a job's rendezvous port moves with each epoch, since the previous port may linger in the kernel.
const PORT_STRIDE: u64 = 97;

impl ClusterCapacity {
    /// Leases and returns the rendezvous port on rank 0's node. If none is left, returns 0 for a single task and `None`
    /// for a gang. Also withholds the tasks' own ports, which the state assigns, from later starts of this round.
    pub(crate) fn lease_ports(
        &mut self,
        (groups, tasks): (&[GroupSpec], &[TaskPlacement]),
        job: JobId,
        epoch: Epoch,
    ) -> Option<u16> {
        let start = job.0.wrapping_add(u64::from(epoch.0) * PORT_STRIDE);
        let port = match self.lease_port(tasks.first()?.node, job, |_| start) {
            Some(port) => port,
            // A single task has no peers to meet.
            None if tasks.len() == 1 => 0,
            None => return None,
        };
        let rendezvous_offset = |range: &PortRange| {
            let offset = u32::from(port.saturating_sub(range.first));
            u64::from(offset.min(range.count))
        };
        for task in tasks {
            let group = groups.get(usize::from(task.group));
            for _ in 0..group.map_or(0, GroupSpec::leased_ports) {
                self.lease_port(task.node, job, rendezvous_offset);
            }
        }
        Some(port)
    }

    /// True if each node has enough free ports for the tasks' own requests.
    pub(crate) fn has_ports(&self, groups: &[GroupSpec], tasks: &[TaskPlacement]) -> bool {
        let mut requested: BTreeMap<NodeId, u32> = BTreeMap::new();
        for task in tasks {
            let group = groups.get(usize::from(task.group));
            let ports = group.map_or(0, GroupSpec::leased_ports);
            if ports > 0 {
                *requested.entry(task.node).or_default() += ports;
            }
        }
        requested.into_iter().all(|(node, ports)| {
            self.node_index(node)
                .is_some_and(|index| self.nodes[index as usize].ports_left >= ports)
        })
    }

    /// Releases the ports that a job leased in this round.
    pub(crate) fn release_ports(&mut self, job: JobId) {
        for ((index, _), _) in self.leased_ports.extract_if(.., |_, holder| *holder == job) {
            self.nodes[index as usize].ports_left += 1;
        }
    }

    /// Leases the first free port at or after offset `start` in the node's range, wrapping around.
    fn lease_port(
        &mut self,
        node: NodeId,
        job: JobId,
        start: impl Fn(&PortRange) -> u64,
    ) -> Option<u16> {
        let index = self.node_index(node)?;
        let entry = &mut self.nodes[index as usize];
        let range = PortRange::for_node(&entry.record);
        let start = start(&range);
        let port = (0..u64::from(range.count))
            .map(|step| range.nth_port(start.wrapping_add(step)))
            .find(|port| {
                !entry.record.is_port_leased(*port)
                    && !self.leased_ports.contains_key(&(index, *port))
            })?;
        self.leased_ports.insert((index, port), job);
        entry.ports_left = entry.ports_left.saturating_sub(1);
        Some(port)
    }
}
