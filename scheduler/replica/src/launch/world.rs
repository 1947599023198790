//! Which tasks of an attempt are numbered together, and what they are told of the others.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::{Job, State, ports_of};
use berth_template::roles::{self, Endpoint};
use berth_template::{Filled, PORT, with_port};
use berth_types::{Attempt, GpuBinding, GroupSpec, JobSpec, TaskRecord};

use super::{Gang, LaunchTask, numbered};

const PEERS: &str = "BERTH_PEERS";

/// The groups among whose tasks a task has its rank.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum World {
    /// All without a world of their own.
    Job,
    /// The gangs among those, if others are independent.
    Gangs,
    /// One role.
    Group(u16),
}

/// True if some tasks of the job's world work together and others do not, such as trainers beside TensorBoard, or the head of a Ray
/// cluster and its workers.
pub(super) fn has_both(spec: &JobSpec) -> bool {
    let has = |gang: bool| {
        spec.groups
            .iter()
            .any(|group| group.gang == gang && !group.has_own_world())
    };
    has(true) && has(false)
}

pub(super) fn group_of<'a>(spec: &'a JobSpec, task: &TaskRecord) -> &'a GroupSpec {
    &spec.groups[usize::from(task.placement.group)]
}

impl World {
    pub(super) fn of(spec: &JobSpec, task: &TaskRecord) -> Self {
        match group_of(spec, task) {
            group if group.has_own_world() => Self::Group(task.placement.group),
            group if group.gang && has_both(spec) => Self::Gangs,
            _ => Self::Job,
        }
    }

    fn has(self, spec: &JobSpec, index: u16) -> bool {
        let group = &spec.groups[usize::from(index)];
        match self {
            Self::Job => !group.has_own_world(),
            Self::Gangs => !group.has_own_world() && group.gang,
            Self::Group(only) => only == index,
        }
    }

    /// An attempt with the tasks of this world alone.
    fn part_of(self, spec: &JobSpec, attempt: &Attempt) -> Attempt {
        let all = || ports_of(spec, attempt).zip(&attempt.tasks);
        let members = || all().filter(|(_, task)| self.has(spec, task.placement.group));
        let first = members().find(|(_, task)| group_of(spec, task).leases_rendezvous());
        let port = first.and_then(|((_, ports), _)| ports.last().copied());
        Attempt {
            master_port: port.unwrap_or(attempt.master_port),
            ports: members()
                .flat_map(|((_, ports), _)| ports)
                .copied()
                .collect(),
            ..numbered(attempt, members().map(|(_, task)| task.clone()))
        }
    }

    /// Tasks of other worlds in the groups before `end`. Groups come one after the other.
    pub(super) fn outsiders(self, spec: &JobSpec, attempt: &Attempt, end: usize) -> usize {
        let before = |end: u16| {
            attempt
                .tasks
                .partition_point(|task| task.placement.group < end)
        };
        let others = (0u16..).take(end).filter(|index| !self.has(spec, *index));
        others.map(|index| before(index + 1) - before(index)).sum()
    }

    /// What its tasks are told alike.
    pub(super) fn gang(self, state: &State, job: &Job, attempt: &Attempt) -> Gang {
        let spec = &job.spec;
        if self == Self::Job && !spec.has_roles() {
            return Gang::of(state, job, attempt, |_| {});
        }
        let mut workers: Vec<Vec<Endpoint<'_>>> = vec![Vec::new(); spec.groups.len()];
        for ((node, ports), task) in ports_of(spec, attempt).zip(&attempt.tasks) {
            let host = state.nodes.get(&node).map_or("", |node| &node.spec.address);
            let port = ports
                .first()
                .copied()
                .filter(|_| group_of(spec, task).listens());
            workers[usize::from(task.placement.group)].push((host, port));
        }
        // The agent lists this world alone for those who may take their peers for a framework's cluster, as in `TF_CONFIG`.
        let reads_peers = |group: &GroupSpec| match spec.has_roles() {
            true => spec
                .launcher_of(group)
                .is_some_and(|launcher| launcher.mentions(PEERS)),
            false => group.listens(),
        };
        let mut groups = (0u16..).zip(&spec.groups);
        let is_cluster = groups.any(|(index, group)| self.has(spec, index) && reads_peers(group));
        let peers = roles::peers(spec, &workers).filter(|_| !is_cluster);
        let has_peers = peers.is_some();
        let mut gang = Gang::of(
            state,
            job,
            &self.part_of(spec, attempt),
            |filled: &mut Filled| {
                if spec.has_roles() {
                    filled.set_variables(roles::variables(spec, &workers));
                }
                filled
                    .env
                    .extend(peers.map(|peers| (PEERS.to_owned(), peers)));
            },
        );
        if has_peers {
            gang.peers = Arc::default();
        }
        if spec.has_roles() && spec.tasks.gpu_binding == GpuBinding::Task {
            // NCCL opens the other roles' GPUs on the node when it sends them weights.
            for (node, gpu) in attempt.gpus() {
                if let Some(here) = gang
                    .nodes
                    .get_mut(&node)
                    .filter(|here| !here.shared_gpus.contains(&gpu))
                {
                    here.shared_gpus = here.shared_gpus.iter().copied().chain([gpu]).collect();
                }
            }
        }
        gang
    }
}

/// Tasks in the world of this one, with the independent ones beside a gang.
pub(super) fn size(spec: &JobSpec, attempt: &Attempt, task: &TaskRecord) -> usize {
    let world = match World::of(spec, task) {
        World::Gangs => World::Job,
        other => other,
    };
    attempt.tasks.len() - world.outsiders(spec, attempt, spec.groups.len())
}

/// The ports of each task, by rank, without that of the rendezvous.
pub(super) fn task_ports(spec: &JobSpec, attempt: &Attempt) -> Vec<Vec<u16>> {
    let ports = ports_of(spec, attempt)
        .zip(&attempt.tasks)
        .map(|((_, ports), task)| {
            let hidden = usize::from(group_of(spec, task).leases_rendezvous());
            ports[..ports.len().saturating_sub(hidden)].to_vec()
        });
    ports.collect()
}

/// Takes the variables of each group out of `filled`.
pub(super) fn take_envs(filled: &mut Filled) -> Vec<Arc<BTreeMap<String, String>>> {
    let of_job = Arc::new(std::mem::take(&mut filled.env));
    let mut envs = vec![of_job; filled.commands.len()];
    for (env, of_role) in envs.iter_mut().zip(filled.role_envs.drain(..)) {
        Arc::make_mut(env).extend(of_role);
    }
    envs
}

/// Adds what differs between the roles of a job.
pub(super) fn for_role(
    mut launch: LaunchTask,
    gang: &Gang,
    spec: &JobSpec,
    group: &GroupSpec,
) -> LaunchTask {
    // Each world has a rank 0, and only one may register checkpoints. A server would die of the signal.
    if !spec.trains(group) {
        (launch.watch, launch.rules.signal) = (None, None);
    }
    let checked = if group.gang {
        launch.group.first_rank
    } else {
        launch.rank()
    };
    if let Some(&port) = group
        .ready()
        .and_then(|_| gang.ports.get(checked as usize)?.first())
    {
        launch.command = launch
            .command
            .iter()
            .map(|word| with_port(word, port))
            .collect();
        let env = Arc::make_mut(&mut launch.env);
        env.values_mut()
            .for_each(|value| *value = with_port(value, port));
        env.insert(PORT.to_owned(), port.to_string());
        // A launcher takes all of `BERTH_PORTS` for its framework.
        launch
            .ports
            .drain(..usize::from(group.launcher().is_some()).min(launch.ports.len()));
    }
    launch
}
