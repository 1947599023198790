//! What an agent needs to know to run a task, put together from the replicated state.

mod world;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_agent_protocol::{ElementOfTask, GroupOfTask, LaunchTask, PeersOfGroup, Seats};
use berth_types::{
    Attempt, AttemptPhase, BatchLaunch, Check, CheckpointHolder, CheckpointRecord, GroupSpec,
    HeldFor, JobId, JobSpec, NodeId, Rank, TaskKey, TaskPhase, TaskRecord, TaskSecret,
};

use berth_template::{Filled, Instance};

use berth_state::checkpoint::copies::{holders, within_reach};
use berth_state::{Job, Node, Speculation, State, ports_of};

use world::{World, group_of, has_both};

/// Runs until it is stopped.
const WAITER: [&str; 2] = ["sleep", "infinity"];

/// The attempts with tasks that hold resources on a node, and their jobs. Pods are not its agent's.
pub(super) fn attempts_on<'a>(
    state: &'a State,
    node: &'a Node,
) -> impl Iterator<Item = (&'a Job, &'a Attempt)> + 'a {
    node.jobs.keys().filter_map(|id| {
        let job = state.jobs.get(id).filter(|job| job.spec.pods.is_none())?;
        Some((job.as_ref(), job.attempt.as_deref()?))
    })
}

/// The tasks that hold resources on a node, with their jobs and attempts.
pub(super) fn tasks_on<'a>(
    state: &'a State,
    node: &'a Node,
) -> impl Iterator<Item = (&'a Job, &'a Attempt, &'a TaskRecord)> + 'a {
    attempts_on(state, node).flat_map(move |(job, attempt)| {
        let tasks = state.tasks_on(job, node.id);
        tasks.map(move |task| (job, attempt, task))
    })
}

/// What all tasks of a world are told alike, and where each sits among the others.
struct Gang {
    nodes: BTreeMap<NodeId, Here>,
    /// By rank.
    local_ranks: Vec<u32>,
    node_names: Arc<[String]>,
    master_addr: String,
    master_port: u16,
    /// Its variables are in `envs`.
    filled: Filled,
    /// What the workers of an allocation do until there is a step.
    waiter: Arc<[String]>,
    /// By group.
    envs: Vec<Arc<BTreeMap<String, String>>>,
    checkpoint_dir: String,
    resume_from: Arc<[CheckpointRecord]>,
    /// Of the nodes, by node rank.
    addresses: Arc<[String]>,
    seats: Arc<[Seats]>,
    /// By group.
    groups: Vec<GroupOfTask>,
    /// By rank.
    ports: Vec<Vec<u16>>,
    element: Option<ElementOfTask>,
    peers: Arc<[PeersOfGroup]>,
    secrets: Arc<[TaskSecret]>,
    batch: Option<Arc<BatchLaunch>>,
}

/// A node of an attempt.
struct Here {
    /// Its number within the attempt.
    rank: u32,
    /// Tasks of the attempt on it.
    tasks: u32,
    /// Their GPUs, by local rank.
    gpus: Vec<u16>,
    shared_gpus: Arc<[u16]>,
}

impl Gang {
    fn of(state: &State, job: &Job, attempt: &Attempt, amend: impl FnOnce(&mut Filled)) -> Self {
        let spec = &job.spec;
        let mut nodes: BTreeMap<NodeId, Here> = BTreeMap::new();
        let (mut names, mut local_ranks) = (Vec::new(), Vec::with_capacity(attempt.tasks.len()));
        let (mut addresses, mut seats) = (Vec::new(), Vec::<Seats>::new());
        for task in &attempt.tasks {
            let id = task.placement.node;
            let next = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
            let here = nodes.entry(id).or_insert_with(|| {
                let spec = state.nodes.get(&id).map(|node| &node.spec);
                names.push(spec.map(|spec| spec.name.clone()).unwrap_or_default());
                addresses.push(spec.map(|spec| spec.address.clone()).unwrap_or_default());
                Here {
                    rank: next,
                    tasks: 0,
                    gpus: Vec::new(),
                    shared_gpus: Arc::default(),
                }
            });
            local_ranks.push(here.tasks);
            here.tasks += 1;
            let gpus = task.placement.gpus.iter().map(|share| share.gpu);
            here.gpus.extend(gpus);
            match seats.last_mut() {
                Some(last) if last.node_rank == here.rank => last.tasks += 1,
                _ => seats.push(Seats {
                    node_rank: here.rank,
                    tasks: 1,
                }),
            }
        }
        for here in nodes.values_mut() {
            here.shared_gpus = std::mem::take(&mut here.gpus).into();
        }
        let first = attempt.tasks.iter().find(|task| group_of(spec, task).gang);
        let first = first.or(attempt.tasks.first()).map(|t| t.placement.node);
        let master = first.and_then(|node| state.nodes.get(&node));
        // A rank that is launched late must not resume from what its own attempt has saved meanwhile.
        let older = within_reach(state, job).filter(|c| c.epoch < attempt.epoch);
        let (mut filled, element) = filled(state, job, attempt);
        if let Some((_, port)) = job.door() {
            filled.set_port(port);
        }
        amend(&mut filled);
        let ports = world::task_ports(spec, attempt);
        let groups = groups_of(job, attempt);
        let epoch = format_args!("epoch-{}", attempt.epoch);
        Self {
            nodes,
            local_ranks,
            node_names: names.into(),
            master_addr: master.map(|n| n.spec.address.clone()).unwrap_or_default(),
            waiter: WAITER.map(String::from).into(),
            master_port: attempt.master_port,
            envs: world::take_envs(&mut filled),
            checkpoint_dir: below_checkpoints(&filled.checkpoint_dir, job.id, epoch),
            filled,
            resume_from: older.cloned().collect(),
            addresses: addresses.into(),
            seats: seats.into(),
            peers: peers_of(&groups, &ports),
            secrets: super::secrets::of_job(state, spec),
            batch: batch_launch(state, job, &groups),
            groups,
            ports,
            element,
        }
    }
}

fn batch_launch(state: &State, job: &Job, groups: &[GroupOfTask]) -> Option<Arc<BatchLaunch>> {
    job.spec.batch.as_ref()?;
    let array = job
        .element
        .and_then(|of| state.job(of.array)?.spec.array.as_ref());
    let step = array.and_then(|own| own.indices.at(1)?.checked_sub(own.indices.at(0)?));
    Some(Arc::new(BatchLaunch {
        spec: Arc::clone(&job.spec),
        sizes: groups.iter().map(|group| group.size).collect(),
        array_step: step.unwrap_or(1),
    }))
}

/// A check of the replica that listens on this port.
pub(super) fn check_at(check: &Check, port: u16) -> Check {
    match check {
        Check::Command(words) => Check::Command(
            words
                .iter()
                .map(|word| berth_template::with_port(word, port))
                .collect(),
        ),
        other => other.clone(),
    }
}

/// A directory below the one that the job names for its checkpoints, if it names one.
fn below_checkpoints(dir: &str, job: JobId, rest: std::fmt::Arguments<'_>) -> String {
    match dir.is_empty() {
        true => String::new(),
        false => format!("{}/job-{job}/{rest}", dir.trim_end_matches('/')),
    }
}

/// The job's texts with its values, and which element of which array it is.
fn filled(state: &State, job: &Job, attempt: &Attempt) -> (Filled, Option<ElementOfTask>) {
    let spec = &with_usable_cpus(state, &job.spec, attempt);
    let array = job.element.and_then(|element| {
        let array = state.jobs.get(&element.array)?;
        Some((element, array.spec.array.as_ref()?, array.array.as_ref()?))
    });
    let none = BTreeMap::new();
    let mut instance = Instance {
        id: job.id,
        element: job.element,
        parameters: job.parameters.as_deref().unwrap_or(&none),
    };
    let Some((mut element, array, progress)) = array else {
        return (berth_template::fill(spec, instance), None);
    };
    let whole = array.whole(element.array);
    element.array = whole.id;
    instance.element = Some(element);
    let told = ElementOfTask {
        element,
        count: whole.count,
        least: whole.least,
        most: whole.most,
    };
    let filled = match progress.has_values {
        true => berth_template::fill(spec, instance),
        false => berth_template::pasted(&job.spec, &array.parameters(element.index)),
    };
    (filled, Some(told))
}

/// Thousandths of CPUs that a task may use on its node.
fn usable_millicpu(state: &State, spec: &JobSpec, task: &TaskRecord) -> u32 {
    let resources = &spec.groups[usize::from(task.placement.group)].resources;
    let node = resources
        .cpus_by_gpus
        .then(|| state.nodes.get(&task.placement.node));
    node.flatten().map_or(resources.millicpu, |node| {
        resources.usable_millicpu(node.spec.millicpu, node.spec.gpus.len())
    })
}

/// A launcher has one script for a group, so it is told the CPUs that each of its workers may use.
fn with_usable_cpus(state: &State, spec: &Arc<JobSpec>, attempt: &Attempt) -> Arc<JobSpec> {
    let mut usable = Arc::clone(spec);
    for (index, group) in (0u16..).zip(&spec.groups) {
        if spec.launcher_of(group).is_some() && group.resources.cpus_by_gpus {
            let tasks = attempt
                .tasks
                .iter()
                .filter(|task| task.placement.group == index);
            let least = tasks.map(|task| usable_millicpu(state, spec, task)).min();
            let group = &mut Arc::make_mut(&mut usable).groups[usize::from(index)];
            group.resources.millicpu = least.unwrap_or(group.resources.millicpu);
        }
    }
    usable
}

/// Nothing where no task has a port.
fn peers_of(groups: &[GroupOfTask], ports: &[Vec<u16>]) -> Arc<[PeersOfGroup]> {
    if ports.iter().all(Vec::is_empty) {
        return Arc::default();
    }
    let first = |ports: &Vec<u16>| ports.first().copied().unwrap_or_default();
    let peers = groups.iter().filter(|group| group.size > 0).map(|group| {
        let tasks = ports.iter().skip(group.first_rank as usize);
        PeersOfGroup {
            group: group.name.clone(),
            ports: tasks.take(group.size as usize).map(first).collect(),
        }
    });
    peers.collect()
}

fn groups_of(job: &Job, attempt: &Attempt) -> Vec<GroupOfTask> {
    let sizes = (0u16..).zip(&job.spec.groups).map(|(index, group)| {
        let tasks = attempt.tasks.iter();
        let size = tasks.filter(|task| task.placement.group == index).count();
        (group, u32::try_from(size).unwrap_or(u32::MAX))
    });
    let mut first_rank = 0;
    let group = |(group, size): (&GroupSpec, u32)| {
        let first = first_rank;
        first_rank += size;
        GroupOfTask {
            name: group.name.clone(),
            first_rank: first,
            size,
            independent: !group.gang,
            serves: !group.gang && !group.has_own_world() && has_both(&job.spec),
            ..GroupOfTask::default()
        }
    };
    sizes.map(group).collect()
}

/// An attempt with these tasks alone, numbered from 0.
fn numbered(attempt: &Attempt, tasks: impl Iterator<Item = TaskRecord>) -> Attempt {
    let mut tasks: Vec<TaskRecord> = tasks.collect();
    for (task, rank) in tasks.iter_mut().zip(0u32..) {
        task.placement.rank = Rank(rank);
    }
    Attempt {
        tasks,
        generation: None,
        ..attempt.clone()
    }
}

/// Writes orders to run tasks. What the tasks of an attempt have in common is put together once, however many nodes are
/// told.
pub(super) struct Launcher<'a> {
    state: &'a State,
    gangs: BTreeMap<(JobId, World), Gang>,
    /// Whom a node asks for checkpoints; its tasks come one after the other.
    holders: Option<(JobId, NodeId, Arc<[CheckpointHolder]>)>,
}

impl<'a> Launcher<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        Self {
            state,
            gangs: BTreeMap::new(),
            holders: None,
        }
    }

    pub(super) fn state(&self) -> &'a State {
        self.state
    }

    /// The order to run one task of a job's current attempt.
    pub(super) fn task(&mut self, job: &Job, attempt: &Attempt, task: &TaskRecord) -> LaunchTask {
        let state = self.state;
        if attempt.generation.is_some() {
            return self.newcomer(job, attempt, task);
        }
        let world = World::of(&job.spec, task);
        let new = || world.gang(state, job, attempt);
        let gang = self.gangs.entry((job.id, world)).or_insert_with(new);
        let reader = task.placement.node;
        let known = self.holders.take();
        let known = known.filter(|(id, node, _)| (*id, *node) == (job.id, reader));
        let (.., holders) = self.holders.insert(known.unwrap_or_else(|| {
            let holders = holders(state, job.id, &gang.resume_from, reader);
            (job.id, reader, holders.into())
        }));
        order(state, gang, (job, attempt), task, Arc::clone(holders))
    }

    /// The order to run a task that joins those that train. It is told the place that it will have among them.
    fn newcomer(&mut self, job: &Job, attempt: &Attempt, task: &TaskRecord) -> LaunchTask {
        let seen = numbered(attempt, attempt.workers().cloned());
        let rank = task.placement.rank;
        let at = job
            .generation()
            .and_then(|own| own.position(rank))
            .unwrap_or(0);
        let gang = self
            .gangs
            .entry((job.id, World::Job))
            .or_insert_with(|| World::Job.gang(self.state, job, &seen));
        let mut launch = order(
            self.state,
            gang,
            (job, &seen),
            &seen.tasks[at],
            Arc::default(),
        );
        launch.group.outsiders = rank.0 - launch.key.rank.0;
        (launch.key.rank, launch.joins, launch.master_port) = (rank, true, 0);
        launch.resume_from = Arc::default();
        launch
    }

    /// The order to run a task that a job has on this node, or will have.
    pub(super) fn any_task(&self, job: &Job, node: NodeId) -> Option<LaunchTask> {
        let kept = self
            .state
            .reservations
            .get(&job.id)
            .into_iter()
            .flat_map(|kept| &kept.placements);
        let held = self.state.tasks_on(job, node).map(|task| &task.placement);
        let place = kept.filter(|place| place.node == node).chain(held).next()?;
        let attempt = Attempt {
            epoch: job.epoch,
            phase: AttemptPhase::Starting,
            tasks: Vec::new(),
            master_port: 0,
            started_ms: 0,
            resumed_step: None,
            placed_because: String::new(),
            ports: Vec::new(),
            usage: None,
            beside: None,
            generation: None,
        };
        let task = TaskRecord {
            placement: place.clone(),
            phase: TaskPhase::Assigned,
        };
        let seen = numbered(&attempt, [task].into_iter());
        let gang = World::of(&job.spec, &seen.tasks[0]).gang(self.state, job, &seen);
        let launch = order(
            self.state,
            &gang,
            (job, &seen),
            &seen.tasks[0],
            Arc::default(),
        );
        Some(LaunchTask {
            resume_from: Arc::default(),
            ..launch
        })
    }

    /// The order to run a second copy of a task. It has the rank of the original, and nothing that both could write to but
    /// what the job file names itself.
    pub(super) fn copy(&self, job: &Job, attempt: &Attempt, copy: &Speculation) -> LaunchTask {
        let mut seen = attempt.clone();
        let (ports, copy) = (&copy.ports, &copy.task);
        let rank = copy.placement.rank;
        if let Some(original) = seen.tasks.get_mut(rank.0 as usize) {
            *original = copy.clone();
        }
        let before = ports_of(&job.spec, attempt).take(rank.0 as usize);
        let first: usize = before.map(|(_, ports)| ports.len()).sum();
        for (own, port) in seen.ports.iter_mut().skip(first).zip(ports) {
            *own = *port;
        }
        let gang = World::of(&job.spec, copy).gang(self.state, job, &seen);
        let reader = copy.placement.node;
        let holders = holders(self.state, job.id, &gang.resume_from, reader);
        let mut launch = order(self.state, &gang, (job, &seen), copy, holders.into());
        // The port is leased on the first task's node.
        if !has_both(&job.spec) {
            launch.master_port = 0;
        }
        Arc::make_mut(&mut launch.env).insert("BERTH_COPY".to_owned(), "1".to_owned());
        launch.checkpoint_dir = below_checkpoints(
            &gang.filled.checkpoint_dir,
            job.id,
            format_args!("copy-of-{rank}/epoch-{}", attempt.epoch),
        );
        launch
    }
}

fn waits_for_steps(spec: &JobSpec, task: &TaskRecord) -> bool {
    let has_command = spec.batch.is_none() || spec.is_held_for(HeldFor::Script);
    spec.tasks.allocation && (task.placement.rank.0 > 0 || !has_command)
}

/// Above 0 for a requeued job that inherits checkpoints, as under Slurm: programs resume only then.
fn restart_count(spec: &JobSpec, attempt: &Attempt) -> u32 {
    attempt
        .epoch
        .0
        .saturating_sub(spec.inherited().is_empty().into())
}

fn order(
    state: &State,
    gang: &Gang,
    (job, attempt): (&Job, &Attempt),
    task: &TaskRecord,
    holders: Arc<[CheckpointHolder]>,
) -> LaunchTask {
    let (spec, placement) = (&job.spec, &task.placement);
    let group = usize::from(placement.group);
    let (resources, own) = (&spec.groups[group].resources, &gang.filled.commands[group]);
    let count = |tasks: usize| u32::try_from(tasks).unwrap_or(u32::MAX);
    let outsiders = World::of(spec, task).outsiders(spec, attempt, group);
    let rank = placement.rank.0 as usize - outsiders;
    let here = gang.nodes.get(&placement.node);
    let waits = waits_for_steps(spec, task);
    let parcel = (!waits).then(|| state.parcel_of(job)).flatten();
    let launch = LaunchTask {
        key: TaskKey {
            job: job.id,
            epoch: attempt.epoch,
            rank: placement.rank,
        },
        job_name: gang.filled.name.clone(),
        user: spec.user.clone(),
        command: Arc::clone(if waits { &gang.waiter } else { own }),
        env: Arc::clone(&gang.envs[group]),
        work_dir: gang.filled.work_dir.clone(),
        gpus: placement.gpus.clone(),
        millicpu: resources.millicpu,
        mem_bytes: resources.mem_bytes,
        world_size: count(gang.local_ranks.len()),
        local_rank: gang.local_ranks[rank],
        local_world_size: here.map_or(1, |here| here.tasks),
        node_rank: here.map_or(0, |here| here.rank),
        node_names: Arc::clone(&gang.node_names),
        master_addr: gang.master_addr.clone(),
        master_port: gang.master_port,
        checkpoint_dir: gang.checkpoint_dir.clone(),
        checkpoint_keep: spec.checkpoint.keep,
        resume_from: Arc::clone(&gang.resume_from),
        holders,
        restart_count: restart_count(spec, attempt),
        lost_node: spec.restart.on_lost_node,
        grace_ms: spec.grace_ms,
        addresses: Arc::clone(&gang.addresses),
        seats: Arc::clone(&gang.seats),
        group: GroupOfTask {
            outsiders: count(outsiders),
            all: count(world::size(spec, attempt, task)),
            ..gang.groups[group].clone()
        },
        node_gpus: here.map_or_else(Arc::default, |here| Arc::clone(&here.shared_gpus)),
        rules: spec.tasks,
        time_limit_ms: spec.time_limit_ms,
        ports: gang.ports[rank].clone(),
        element: gang.element,
        peers: Arc::clone(&gang.peers),
        setup: gang.filled.setup.clone(),
        secrets: super::secrets::with_parcel(&gang.secrets, parcel),
        batch: gang.batch.clone(),
        submitted_ms: job.submitted_ms,
        origin: spec.origin.clone(),
        watch: gang.filled.watch.clone(),
        usable_millicpu: usable_millicpu(state, spec, task),
        queue: spec.queue.clone(),
        joins: false,
        gradient_compression: spec.gradient_compression,
    };
    world::for_role(launch, gang, spec, &spec.groups[group])
}
