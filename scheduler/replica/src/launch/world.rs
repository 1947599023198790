//! Worlds, in PyTorch's sense: the sets of an attempt's tasks that share a rank numbering, and the peer addresses that
//! they get.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::{Job, State, ports_of};
use berth_template::roles::{self, WorkerEndpoint};
use berth_template::{ExpandedJob, PORT_VAR, expand_port};
use berth_types::{Attempt, GpuBinding, GroupSpec, JobSpec, TaskRecord};

use super::{LaunchTask, WorldLayout, renumbered};

const PEERS_VAR: &str = "BERTH_PEERS";

/// The groups that make up a task's world.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RankScope {
    /// All groups without a world of their own.
    Job,
    /// Only the gangs among the job's groups, if it also has independent ones.
    Gangs,
    /// A role with its own world.
    Group(u16),
}

/// Whether the job's world has both gangs and independent tasks, such as trainers beside TensorBoard, or a Ray head and
/// its workers.
pub(super) fn has_mixed_groups(spec: &JobSpec) -> bool {
    let groups = || spec.groups.iter().filter(|group| !group.has_own_world());
    groups().any(|group| group.gang) && groups().any(|group| !group.gang)
}

pub(super) fn group_of<'a>(spec: &'a JobSpec, task: &TaskRecord) -> &'a GroupSpec {
    &spec.groups[usize::from(task.placement.group)]
}

impl RankScope {
    pub(super) fn for_task(spec: &JobSpec, task: &TaskRecord) -> Self {
        match group_of(spec, task) {
            group if group.has_own_world() => Self::Group(task.placement.group),
            group if group.gang && has_mixed_groups(spec) => Self::Gangs,
            _ => Self::Job,
        }
    }

    fn contains(self, spec: &JobSpec, index: u16) -> bool {
        let group = &spec.groups[usize::from(index)];
        match self {
            Self::Job => !group.has_own_world(),
            Self::Gangs => !group.has_own_world() && group.gang,
            Self::Group(only) => only == index,
        }
    }

    /// An attempt with the tasks of this world alone.
    fn restrict(self, spec: &JobSpec, attempt: &Attempt) -> Attempt {
        let tasks = || ports_of(spec, attempt).zip(&attempt.tasks);
        let members = || tasks().filter(|(_, task)| self.contains(spec, task.placement.group));
        // The rendezvous port is the last port of the first task that leases one.
        let first = members().find(|(_, task)| group_of(spec, task).leases_rendezvous());
        let port = first.and_then(|((_, ports), _)| ports.last().copied());
        Attempt {
            master_port: port.unwrap_or(attempt.master_port),
            ports: members()
                .flat_map(|((_, ports), _)| ports)
                .copied()
                .collect(),
            ..renumbered(attempt, members().map(|(_, task)| task.clone()))
        }
    }

    /// Counts the tasks of other worlds in the groups before `end`. Tasks are sorted by group.
    pub(super) fn outside_tasks(self, spec: &JobSpec, attempt: &Attempt, end: usize) -> usize {
        let tasks = &attempt.tasks;
        let before = |group: u16| tasks.partition_point(|task| task.placement.group < group);
        let others = (0u16..)
            .take(end)
            .filter(|index| !self.contains(spec, *index));
        others.map(|index| before(index + 1) - before(index)).sum()
    }

    /// Whether tasks of this world may treat their peers as a framework's cluster, as in `TF_CONFIG`.
    fn is_framework_cluster(self, spec: &JobSpec) -> bool {
        let reads_peers = |group: &GroupSpec| {
            if spec.has_roles() {
                spec.launcher_of(group)
                    .is_some_and(|launcher| launcher.mentions(PEERS_VAR))
            } else {
                group.listens()
            }
        };
        let mut groups = (0u16..).zip(&spec.groups);
        groups.any(|(index, group)| self.contains(spec, index) && reads_peers(group))
    }

    pub(super) fn layout(self, state: &State, job: &Job, attempt: &Attempt) -> WorldLayout {
        let spec = &job.spec;
        if self == Self::Job && !spec.has_roles() {
            return WorldLayout::for_attempt(state, job, attempt, |_| {});
        }
        let mut workers: Vec<Vec<WorkerEndpoint<'_>>> = vec![Vec::new(); spec.groups.len()];
        for ((node, ports), task) in ports_of(spec, attempt).zip(&attempt.tasks) {
            let host = state.nodes.get(&node).map_or("", |node| &node.spec.address);
            let listens = group_of(spec, task).listens();
            let port = if listens {
                ports.first().copied()
            } else {
                None
            };
            workers[usize::from(task.placement.group)].push((host, port));
        }

        // For a framework's cluster, the agent lists only this world.
        let peers = if self.is_framework_cluster(spec) {
            None
        } else {
            roles::peers_json(spec, &workers)
        };
        let has_peers = peers.is_some();
        let restricted = self.restrict(spec, attempt);
        let mut layout = WorldLayout::for_attempt(state, job, &restricted, |rendered| {
            if spec.has_roles() {
                rendered.set_variables(roles::variables(spec, &workers));
            }
            if let Some(peers) = peers {
                rendered.env.insert(PEERS_VAR.to_owned(), peers);
            }
        });
        if has_peers {
            // The variable is set already, so the agent must not build its own list.
            layout.peers = Arc::default();
        }

        if spec.has_roles() && spec.tasks.gpu_binding == GpuBinding::Task {
            // NCCL opens the other roles' GPUs on the node when it sends them weights.
            for (node, gpu) in attempt.gpus() {
                if let Some(local) = layout.nodes.get_mut(&node)
                    && !local.shared_gpus.contains(&gpu)
                {
                    local.shared_gpus = local.shared_gpus.iter().copied().chain([gpu]).collect();
                }
            }
        }
        layout
    }
}

/// The number of tasks in this task's world, including independent tasks beside a gang.
pub(super) fn world_size(spec: &JobSpec, attempt: &Attempt, task: &TaskRecord) -> usize {
    let world = match RankScope::for_task(spec, task) {
        RankScope::Gangs => RankScope::Job,
        other => other,
    };
    attempt.tasks.len() - world.outside_tasks(spec, attempt, spec.groups.len())
}

/// The ports of each task, by rank, without that of the rendezvous.
pub(super) fn task_ports(spec: &JobSpec, attempt: &Attempt) -> Vec<Vec<u16>> {
    ports_of(spec, attempt)
        .zip(&attempt.tasks)
        .map(|((_, ports), task)| match ports.split_last() {
            Some((_, others)) if group_of(spec, task).leases_rendezvous() => others.to_vec(),
            _ => ports.to_vec(),
        })
        .collect()
}

/// Moves each group's environment out of `rendered`.
pub(super) fn take_envs(rendered: &mut ExpandedJob) -> Vec<Arc<BTreeMap<String, String>>> {
    let job_env = Arc::new(std::mem::take(&mut rendered.env));
    let mut envs = vec![job_env; rendered.commands.len()];
    for (env, role_env) in envs.iter_mut().zip(rendered.role_envs.drain(..)) {
        Arc::make_mut(env).extend(role_env);
    }
    envs
}

/// Adds the role-specific settings to a launch order.
pub(super) fn apply_role(
    mut launch: LaunchTask,
    layout: &WorldLayout,
    spec: &JobSpec,
    group: &GroupSpec,
) -> LaunchTask {
    // Each world has a rank 0, but only the main world's may register checkpoints. The warning signal before the time
    // limit would kill a server.
    if !spec.is_in_main_world(group) {
        launch.watch = None;
        launch.rules.signal = None;
    }
    // A gang serves on the port of its first task, while each independent task serves on its own.
    let probed_rank = if group.gang {
        launch.group.first_rank
    } else {
        launch.rank()
    };
    if group.ready().is_some()
        && let Some(ports) = layout.ports.get(probed_rank as usize)
        && let Some(&port) = ports.first()
    {
        let words = launch.command.iter();
        launch.command = words.map(|word| expand_port(word, port)).collect();
        let env = Arc::make_mut(&mut launch.env);
        for value in env.values_mut() {
            *value = expand_port(value, port);
        }
        env.insert(PORT_VAR.to_owned(), port.to_string());
        // A launcher takes all of `BERTH_PORTS` for its framework.
        if group.launcher().is_some() && !launch.ports.is_empty() {
            launch.ports.remove(0);
        }
    }
    launch
}
