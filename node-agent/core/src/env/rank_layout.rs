//! Which nodes there are, and which tasks are on them, as programs are to see it.
//!
//! A task that sees its own GPUs alone is the only one of its node: `cuda:0` is its GPU, and `LOCAL_RANK` is 0 (as in pods). Tasks
//! that see the GPUs of all tasks of a node, or that have none, are numbered within the node (as under torchrun).

use berth_agent_protocol::LaunchTask;
use berth_types::GpuBinding;

/// The nodes of an attempt, and the place of one task.
pub(super) struct Cast<'a> {
    /// Node ranks and numbers of tasks, in order.
    pub(super) nodes: Vec<(u32, u32)>,
    /// The task's node, in this list.
    pub(super) node_rank: u32,
    /// Its number there.
    pub(super) local_rank: u32,
    /// Tasks there.
    pub(super) local_size: u32,
    launch: &'a LaunchTask,
}

impl<'a> Cast<'a> {
    pub(super) fn of(launch: &'a LaunchTask) -> Self {
        // Masters of 0.1.0 do not say who sits where.
        let is_told = !launch.seats.is_empty();
        let sees_own = launch.rules.gpu_binding == GpuBinding::Task && !launch.gpus.is_empty();
        if launch.group.independent {
            return Self {
                nodes: vec![(launch.node_rank, 1)],
                node_rank: 0,
                local_rank: 0,
                local_size: 1,
                launch,
            };
        }
        if sees_own && is_told {
            let seats = launch.seats.iter();
            let one_by_one = |seats: &berth_agent_protocol::Seats| {
                std::iter::repeat_n((seats.node_rank, 1), seats.tasks as usize)
            };
            return Self {
                nodes: seats.flat_map(one_by_one).collect(),
                node_rank: launch.rank(),
                local_rank: 0,
                local_size: 1,
                launch,
            };
        }
        let count = launch.node_names.len().max(1);
        let each = if is_told { 0 } else { launch.local_world_size };
        let mut nodes: Vec<(u32, u32)> = (0u32..).take(count).map(|node| (node, each)).collect();
        for seats in launch.seats.iter() {
            if let Some((_, tasks)) = nodes.get_mut(seats.node_rank as usize) {
                *tasks += seats.tasks;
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

    /// How many nodes there are.
    pub(super) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The ranks on the task's node.
    pub(super) fn ranks_here(&self) -> impl Iterator<Item = u32> + '_ {
        let launch = self.launch;
        let own = if launch.group.independent {
            0
        } else {
            launch.rank()
        };
        let mut next = 0;
        let seats = launch.seats.iter().filter(|_| self.local_size > 1);
        let here = seats.flat_map(move |seats| {
            let first = next;
            next += seats.tasks;
            (first..next).filter(move |_| seats.node_rank == launch.node_rank)
        });
        here.chain((self.local_size <= 1).then_some(own))
    }

    /// What each of the nodes is called by others. Their names, but on a single host, where those are made up, their addresses.
    pub(super) fn hosts(&self) -> impl Iterator<Item = &'a str> + '_ {
        let launch = self.launch;
        let is_one_host = (launch.addresses.iter()).any(|a| a.starts_with("127.") || a == "::1");
        let names = match is_one_host {
            true => &launch.addresses,
            false => &launch.node_names,
        };
        let name = |(node, _): &(u32, u32)| names.get(*node as usize).map_or("", String::as_str);
        self.nodes.iter().map(name)
    }
}
