//! What clients submit, and how its processes behave.

use std::sync::Arc;

use berth_agent_protocol::LaunchTask;
use berth_types::{
    ArraySpec, GpuInfo, GroupSpec, Indices, JobSpec, LostNodeRule, MILLI, NO_LIMIT, NodeSpec,
    QueueChange, Resources, RestartSpec, When,
};

use crate::rng::Dice;

const GIB: u64 = 1 << 30;
/// GPUs of each machine that is there for a large gang.
const GANG_GPUS: usize = 8;
/// Milliseconds of work behind one reported step.
pub(crate) const STEP_MS: u64 = 100;
/// How much longer a late task works: long enough for a copy to be worth it, and short enough for either to be first.
const LATE_MS: u64 = 10_000;
/// Longer than any run, and shorter than an hour, by which clocks are set wrong.
const NO_RUN_LASTS_MS: u64 = 1_800_000;
/// Exit code that asks for a requeue.
pub(crate) const REQUEUE_CODE: i32 = 75;

/// Queues that jobs name in turn; the last one never gets rules.
pub(crate) const QUEUES: [&str; 4] = ["default", "day", "night", "other"];

/// How a job's processes end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Every one exits 0.
    Well,
    /// One rank exits with this code, in every attempt.
    Always(i32),
    /// One rank exits with this code up to this epoch; then all is well.
    Until(u32, i32),
    /// Runs until it is stopped.
    Never,
    /// The program does not exist.
    NoProgram,
}

/// How a job's processes behave.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Behaviour {
    /// Work, if nothing comes between.
    pub(crate) run_ms: u64,
    /// How it ends.
    pub(crate) ending: Ending,
    /// Goes on when asked to stop, until it is killed.
    pub(crate) ignores_stop: bool,
    /// Longest time until it stops otherwise.
    pub(crate) stops_within_ms: u64,
    /// How often rank 0 saves a checkpoint.
    pub(crate) checkpoint_ms: Option<u64>,
    /// How often rank 0 reports progress.
    pub(crate) progress_ms: Option<u64>,
    /// Its checkpoints are found damaged, in thousandths of resumes.
    pub(crate) damaged_per_mille: u32,
    /// How much longer the last rank works, but for its copy.
    pub(crate) late_ms: u64,
    /// It tells what it has imported.
    pub(crate) has_imports: bool,
    /// If it can regroup: whether it survives the loss of a member.
    pub(crate) regroups: Option<bool>,
}

impl Behaviour {
    /// A third of the jobs that save do so only on their own schedule.
    pub(crate) fn saves_on_request(&self) -> bool {
        self.checkpoint_ms
            .is_some_and(|every_ms| !every_ms.is_multiple_of(3))
    }
}

/// A worker of an allocation that waits for steps.
const WAITING: Behaviour = Behaviour {
    run_ms: 0,
    ending: Ending::Never,
    ignores_stop: false,
    stops_within_ms: 1,
    checkpoint_ms: None,
    progress_ms: None,
    damaged_per_mille: 0,
    late_ms: 0,
    has_imports: false,
    regroups: None,
};

/// A job to submit, and what must become of it.
#[derive(Clone, Debug)]
pub(crate) struct PlannedJob {
    /// What is submitted.
    pub(crate) spec: Arc<JobSpec>,
    /// How its processes behave.
    pub(crate) behaviour: Behaviour,
    /// False if it may need more than the whole idle cluster has.
    pub(crate) fits: bool,
}

/// The role that runs until it is stopped.
pub(crate) const SERVER: &str = "server";

/// All jobs of a run.
#[derive(Clone, Debug)]
pub(crate) struct Workload {
    /// In order of submission.
    pub(crate) jobs: Vec<PlannedJob>,
}

impl Workload {
    /// Draws `count` jobs for these nodes.
    pub(crate) fn draw(count: usize, nodes: &[NodeSpec], dice: &mut Dice) -> Self {
        let jobs = (0..count).map(|number| draw_job(number, nodes, dice));
        Self {
            jobs: jobs.collect(),
        }
    }

    /// Adds a job with so many workers, a GPU for each, and the machines for it; and another one whose workers all fit one of
    /// them.
    pub(crate) fn add_gang(&mut self, workers: u32, nodes: &mut Vec<NodeSpec>) {
        let first = nodes.len();
        let more = usize::try_from(workers).unwrap_or(0).div_ceil(GANG_GPUS);
        nodes.extend((first..first + more).map(|number| machine(number, GANG_GPUS, "a100", 20)));
        for milligpu in [MILLI, 0] {
            let number = self.jobs.len();
            self.jobs.push(large_job(number, workers, milligpu));
        }
    }

    /// Behaviour of the task that an agent is to start: its command names the planned job.
    pub(crate) fn behaviour(&self, task: &LaunchTask) -> Option<&Behaviour> {
        if task.rules.allocation && task.key.rank.0 > 0 || task.group.name == SERVER {
            return Some(&WAITING);
        }
        let number: usize = task.command.get(1)?.parse().ok()?;
        self.jobs.get(number).map(|job| &job.behaviour)
    }
}

/// Draws rules of a queue under which each of its jobs can still run.
pub(crate) fn draw_rules(name: &str, jobs: &[PlannedJob], dice: &mut Dice) -> QueueChange {
    // Any queue may lose its rules, and then its jobs go by those of `default`.
    let own = |job: &&PlannedJob| name == QUEUES[0] || job.spec.queue == name;
    let needs = jobs.iter().filter(own).map(|job| {
        // Clients scale jobs that have standbys to one worker more.
        let worker = job
            .spec
            .groups
            .first()
            .filter(|_| job.behaviour.has_imports);
        job.spec.min_milligpu() + worker.map_or(0, |group| u64::from(group.resources.milligpu))
    });
    let largest = needs.max().unwrap_or(0);
    let limit_milligpu = match dice.chance(500) {
        true => largest + 1_000 * dice.between(0, 4),
        false => NO_LIMIT,
    };
    let quota = dice.between(0, 8);
    QueueChange {
        quota_milligpu: Some((1_000 * quota).min(limit_milligpu)),
        // Short enough for a run to reach them.
        max_delay_ms: Some([0, 2_000, 3_600_000][quota as usize % 3]),
        min_run_ms: Some(quota % 2 * 1_500),
        fair_share: Some(quota != 4),
        weight: dice.pick(&[1, 1, 2, 10]),
        limit_milligpu: Some(limit_milligpu),
        ..QueueChange::default()
    }
}

/// Draws what a machine offers.
pub(crate) fn draw_node(number: usize, dice: &mut Dice) -> NodeSpec {
    let gpus = dice.pick(&[0, 1, 2, 4, 4, 8]).unwrap_or(4);
    let model = dice.pick(&["a100", "h100"]).unwrap_or("a100");
    let ports = dice.pick(&[4, 20, 100]).unwrap_or(20);
    machine(number, gpus, model, ports)
}

pub(crate) fn machine(number: usize, gpus: usize, model: &str, ports: u16) -> NodeSpec {
    let gpu = |index| GpuInfo {
        uuid: format!("GPU-{number}-{index}"),
        model: model.to_owned(),
        mem_bytes: 40 * GIB,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        name: format!("node-{number}"),
        address: format!("10.0.0.{number}"),
        labels: [("parity".to_owned(), (number % 2).to_string())].into(),
        rack: format!("rack-{}", number / 2),
        millicpu: 16 * MILLI,
        mem_bytes: 64 * GIB,
        gpus: (0..gpus).map(gpu).collect(),
        simulated_gpus: true,
        port_first: 20_000,
        port_count: ports,
        agent_version: "simulated".into(),
        counted: [("fpga".to_owned(), 16)].into_iter().collect(),
        ..NodeSpec::default()
    }
}

/// A gang that saves, and needs all its workers at once.
pub(crate) fn large_job(number: usize, workers: u32, milligpu: u32) -> PlannedJob {
    let group = GroupSpec {
        name: "worker".to_owned(),
        command: vec!["simulated".into(), number.to_string()],
        min_workers: workers,
        max_workers: workers,
        gang: true,
        resources: Resources {
            milligpu,
            ..Resources::default()
        },
        node_labels: Default::default(),
        ..GroupSpec::default()
    };
    let spec = JobSpec {
        name: format!("job-{number}"),
        user: "user-0".to_owned(),
        groups: vec![group],
        ..JobSpec::default()
    };
    let behaviour = Behaviour {
        run_ms: 5_000,
        ending: Ending::Well,
        ignores_stop: false,
        stops_within_ms: 100,
        checkpoint_ms: Some(1_000),
        progress_ms: Some(500),
        damaged_per_mille: 0,
        late_ms: 0,
        has_imports: false,
        regroups: None,
    };
    PlannedJob {
        spec: Arc::new(spec),
        behaviour,
        fits: true,
    }
}

fn draw_job(number: usize, nodes: &[NodeSpec], dice: &mut Dice) -> PlannedJob {
    let mut groups = vec![draw_group(number, 0, dice)];
    if dice.chance(100) {
        groups.push(draw_group(number, 1, dice));
    }
    let mut fits = groups_fit(&groups, nodes);
    if !fits && !dice.chance(150) {
        shrink(&mut groups);
        fits = groups_fit(&groups, nodes);
    }
    let mut behaviour = draw_behaviour(dice);
    let on_lost_node = dice
        .pick(&[
            LostNodeRule::Restart,
            LostNodeRule::Restart,
            LostNodeRule::Fence,
            LostNodeRule::Wait,
        ])
        .unwrap_or_default();
    let mut spec = JobSpec {
        name: format!("job-{number}"),
        user: format!("user-{}", number % 3),
        queue: QUEUES[number % QUEUES.len()].to_owned(),
        priority: dice.pick(&[0, 0, 0, 5, -5]).unwrap_or(0),
        groups,
        restart: RestartSpec {
            max_restarts: dice.pick(&[0, 1, 3, 3]).unwrap_or(3),
            backoff_ms: dice.pick(&[0, 100, 1_000]).unwrap_or(100),
            on_lost_node,
            ..RestartSpec::default()
        },
        time_limit_ms: if matches!(behaviour.ending, Ending::Never) && dice.chance(600) {
            dice.between(1_000, 8_000)
        } else if matches!(behaviour.ending, Ending::Never) {
            0
        } else {
            // Never reached, unless a wrong clock counts.
            NO_RUN_LASTS_MS
        },
        expected_ms: if dice.chance(500) {
            behaviour.run_ms
        } else {
            0
        },
        grace_ms: dice.pick(&[0, 300, 1_500]).unwrap_or(300),
        start_now: dice.chance(60),
        ..JobSpec::default()
    };
    if number % 3 == 2 && on_lost_node == LostNodeRule::Restart {
        spec.groups.iter_mut().for_each(|group| group.gang = false);
        spec.speculation = Some(true);
        behaviour.late_ms = LATE_MS;
    }
    vary(number, &mut spec);
    if number % 7 == 3 && !spec.start_now {
        let count = 2 + number as u32 % 4;
        spec.array = Some(Box::new(ArraySpec {
            indices: Indices::of_numbers(0..count),
            limit: number as u32 % 3,
            ..ArraySpec::default()
        }));
    }
    PlannedJob {
        spec: Arc::new(spec),
        behaviour,
        fits,
    }
}

/// Copied checkpoints, groups that only serve another one, tasks with ports of their own or on nodes of their own, and CPUs that
/// come with GPUs.
fn vary(number: usize, spec: &mut JobSpec) {
    spec.share_gpus = shares(number).then_some(true);
    spec.preemptible = (number % 11 == 5).then_some(false);
    spec.borrow = (number % 4 != 1).then_some(true);
    // Short enough for requests to run out, and none at all.
    spec.checkpoint.grace_ms = [None, Some(200), None, Some(200), Some(0)][number % 5];
    for group in spec
        .groups
        .iter_mut()
        .filter(|group| group.max_workers == group.min_workers + 4 && number.is_multiple_of(2))
    {
        group.sizes = (group.min_workers..=group.max_workers).step_by(2).collect();
    }
    if number % 3 == 1 {
        spec.checkpoint.copies = Some(1 + number as u32 % 2);
    }
    match spec.groups.as_mut_slice() {
        [first, _] if number.is_multiple_of(2) => spec.ends_with = Some(first.name.clone()),
        // The smallest machines have four ports, and one of them is the gang's.
        [group] if group.max_workers <= 2 && number % 4 == 2 => group.resources.ports = 1,
        [group] if group.min_workers == 1 && group.max_workers > 2 => group.resources.per_node = 1,
        _ => {}
    }
    if let [group] = spec.groups.as_mut_slice()
        && group.max_workers == 1
        && number % 5 == 3
    {
        group.resources.counted = [("fpga".to_owned(), 9)].into_iter().collect();
    }
    for group in spec.groups.iter_mut().filter(|_| number % 2 == 1) {
        group.resources.cpus_by_gpus = group.resources.milligpu > 0;
    }
}

/// True for the jobs that may share their GPUs. They are those of one user.
pub(crate) fn shares(number: usize) -> bool {
    number.is_multiple_of(3)
}

/// What the jobs wait for that come after others of their client.
pub(crate) fn condition(number: usize) -> Option<When> {
    let all = [When::Any, When::Ok, When::Started, When::Failed];
    (number % 5 == 4).then(|| all[number / 5 % all.len()])
}

fn draw_group(number: usize, index: usize, dice: &mut Dice) -> GroupSpec {
    let min_workers = dice.pick(&[1, 1, 1, 2, 3, 4, 8]).unwrap_or(1);
    let extra = dice.pick(&[0, 0, 0, 1, 4]).unwrap_or(0);
    let milligpu = dice
        .pick(&[0, 0, 250, 500, 1_000, 1_000, 1_000, 2_000])
        .unwrap_or(1_000);
    let gpu_types = if milligpu > 0 && dice.chance(100) {
        vec!["A100".to_owned()]
    } else {
        Vec::new()
    };
    GroupSpec {
        name: format!("group-{index}"),
        command: vec!["simulated".into(), number.to_string()],
        min_workers,
        max_workers: min_workers + extra,
        gang: !dice.chance(150),
        resources: Resources {
            milligpu,
            millicpu: dice.pick(&[0, 500, 1_000, 4_000]).unwrap_or(500),
            mem_bytes: dice.pick(&[0, GIB, 8 * GIB]).unwrap_or(GIB),
            gpu_types,
            gpu_mem_bytes: 0,
            ..Resources::default()
        },
        node_labels: if dice.chance(60) {
            [("parity".to_owned(), "0".to_owned())].into()
        } else {
            Default::default()
        },
        ..GroupSpec::default()
    }
}

fn draw_behaviour(dice: &mut Dice) -> Behaviour {
    let code = dice.pick(&[1, 2, 137, 255]).unwrap_or(1);
    let ending = match dice.between(0, 99) {
        0..=59 => Ending::Well,
        60..=67 => Ending::Always(code),
        68..=79 => Ending::Until(u32::try_from(dice.between(1, 2)).expect("small"), code),
        80..=86 => Ending::Until(
            u32::try_from(dice.between(1, 3)).expect("small"),
            REQUEUE_CODE,
        ),
        87..=94 => Ending::Never,
        _ => Ending::NoProgram,
    };
    let longest = dice.pick(&[300, 3_000, 3_000, 15_000]).unwrap_or(3_000);
    let often = |dice: &mut Dice| dice.chance(400).then(|| dice.between(300, 2_000));
    Behaviour {
        run_ms: dice.between(1, longest),
        ending,
        ignores_stop: dice.chance(200),
        stops_within_ms: 100,
        checkpoint_ms: often(dice),
        progress_ms: often(dice),
        damaged_per_mille: if dice.chance(200) { 300 } else { 0 },
        late_ms: 0,
        has_imports: false,
        regroups: None,
    }
}

/// Halves what is asked for until it fits about anywhere.
fn shrink(groups: &mut Vec<GroupSpec>) {
    groups.truncate(1);
    for group in groups {
        group.min_workers = 1;
        group.resources.milligpu = 0;
        group.resources.gpu_types.clear();
        group.node_labels.clear();
    }
}

/// True if every group's fewest workers fit the idle cluster at once. Groups are tried one after the other, so jobs of
/// several groups that fit only when interleaved count as not fitting: such a job is not drawn.
fn groups_fit(groups: &[GroupSpec], nodes: &[NodeSpec]) -> bool {
    let mut free: Vec<(u32, u32, u64)> = nodes
        .iter()
        .map(|n| (n.gpus.len() as u32 * MILLI, n.millicpu, n.mem_bytes))
        .collect();
    groups.iter().all(|group| {
        (0..group.min_workers).all(|_| {
            let fitting = nodes
                .iter()
                .zip(&mut free)
                .find(|(node, free)| worker_fits(group, node, **free));
            fitting.is_some_and(|(_, free)| {
                free.0 -= group.resources.milligpu;
                free.1 -= group.resources.millicpu;
                free.2 -= group.resources.mem_bytes;
                true
            })
        })
    })
}

fn worker_fits(group: &GroupSpec, node: &NodeSpec, free: (u32, u32, u64)) -> bool {
    let r = &group.resources;
    free.0 >= r.milligpu
        && free.1 >= r.millicpu
        && free.2 >= r.mem_bytes
        && group.constraints().allow(node)
}

#[cfg(test)]
mod tests {
    use super::{Workload, draw_node};
    use crate::rng::Dice;

    #[test]
    fn every_job_is_sound_and_most_fit() {
        let (mut drawn, mut misfits) = (0, 0);
        for seed in 0..20 {
            let mut dice = Dice::new(seed, 1);
            let machines = 1 + dice.index(5);
            let nodes: Vec<_> = (0..machines).map(|n| draw_node(n, &mut dice)).collect();
            let load = Workload::draw(100, &nodes, &mut dice);
            for job in &load.jobs {
                assert_eq!(job.spec.faults(), vec![], "{}", job.spec.name);
            }
            drawn += load.jobs.len();
            misfits += load.jobs.iter().filter(|j| !j.fits).count();
        }
        assert!(
            misfits > 0 && misfits < drawn / 4,
            "{misfits} of {drawn} do not fit"
        );
    }
}
