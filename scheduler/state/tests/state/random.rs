//! Generates random commands for a given state. Most are what a leader would propose, and some are stale or invalid.

use std::sync::Arc;

use berth_state::command::NodeCommand;
use berth_state::{
    CheckpointCopyUpdate, Command, Eviction, JobStart, PlanBundle, PolicyCommand,
    SpeculationChange, SpeculationCommand, StragglerDelay,
};
use berth_state::{Job, Node, State};
use berth_types::{
    AccessRole, CanaryScope, CertIdentity, CertificateGrant, CheckpointKey, CheckpointRecord,
    Epoch, GpuOutage, GpuShare, GpuSharing, HealthEvidence, HealthFinding, HealthOrder,
    HealthSymptom, JobId, JobProgress, JobSpec, JoinToken, LostNodePolicy, NodeChange, NodeDrain,
    NodeId, PolicyArtifact, PolicyChange, PolicyMode, QueueChange, Rank, TaskExit, TaskInventory,
    TaskKey, TaskPhase, TaskPlacement, TaskRecord,
};

use crate::make::{self, GIB};

/// A kind of command, and three random numbers that choose its details.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommandSeed {
    pub(crate) kind: u8,
    pub(crate) a: u16,
    pub(crate) b: u16,
    pub(crate) c: u16,
}

/// The number of kinds that [`command`] generates.
pub(crate) const KIND_COUNT: u8 = 49;

pub(crate) fn command(state: &State, now_ms: u64, seed: CommandSeed) -> Command {
    match seed.kind {
        0..=3 => submit(seed),
        4..=8 => plan(state, seed),
        9..=12 => task_report(state, seed, TaskInventory::Running { since_ms: now_ms }),
        13..=16 => task_report(state, seed, ended(0, now_ms, false)),
        17 | 18 => {
            let code = [1, 75, 139, -1][usize::from(seed.c % 4)];
            task_report(state, seed, ended(code, now_ms, code < 0))
        }
        19..=23 => membership_command(state, seed),
        32 | 33 => certificate_command(state, now_ms, seed),
        34 | 35 => health_command(state, now_ms, seed),
        36 => queue_command(seed),
        47 | 48 => Command::OrderNode(pick_node(state, seed.a), lifecycle_command(seed)),
        37 => Command::ScaleJob {
            job: pick_job(state, seed.a),
            group: seed.b % 5 / 4,
            min_workers: u32::from(seed.b % 4),
            max_workers: u32::from(seed.b % 4 + seed.c % 3),
            user: "bob".into(),
        },
        40 => {
            let job = pick_job(state, seed.a);
            let record = state.job(job);
            let waited = StragglerDelay {
                epoch: record.map_or(Epoch(1), |job| job.epoch),
                since_ms: now_ms.saturating_sub(u64::from(seed.b) * 10),
                lost_ms: u64::from(seed.c) * 10,
            };
            Command::RecordStraggling { job, waited }
        }
        38 | 39 => copy_command(state, seed),
        41 => policy_command(state, seed),
        42 | 43 => speculate(state, seed),
        44 | 45 => sharing_plan(state, seed),
        46 => {
            let job = pick_job(state, seed.a);
            let epoch = state.job(job).map_or(Epoch(1), |job| job.epoch);
            crate::usage::usage_report(job, epoch, u64::from(seed.b % 4) * 1_000)
        }
        _ => job_command(state, now_ms, seed),
    }
}

/// Starts a pending job on the GPUs of a running one, usually one that may share them.
fn sharing_plan(state: &State, seed: CommandSeed) -> Command {
    let guests = state.pending.iter().filter_map(|key| state.job(key.job));
    let mut pairs = guests.flat_map(|guest| state.active_jobs().map(move |host| (guest, host)));
    let found =
        pairs.find(|(guest, host)| seed.a.is_multiple_of(5) || state.may_share_gpus(guest, host));
    let bundle = found.map(|(guest, host)| {
        let tasks = host.attempt.iter().flat_map(|attempt| &attempt.tasks);
        let start = start(
            state,
            guest,
            tasks.map(|task| task.placement.clone()).collect(),
        );
        PlanBundle {
            evictions: Vec::new(),
            starts: vec![JobStart {
                shared_with: Some(host.id),
                ..start
            }],
        }
    });
    Command::ApplyPlan {
        plan: 1,
        bundles: Vec::from_iter(bundle),
    }
}

/// Starts or stops a speculative copy, usually of an eligible task on a free GPU.
fn speculate(state: &State, seed: CommandSeed) -> Command {
    let CommandSeed { a, b, c, .. } = seed;
    let allows_copies = |job: &&JobId| state.jobs[*job].spec.speculation == Some(true);
    let jobs: Vec<JobId> = state.active.iter().filter(allows_copies).copied().collect();
    let job = pick(jobs.into_iter(), a).unwrap_or(pick_job(state, a));
    let record = state.job(job);
    let tasks = record.and_then(|job| job.attempt.as_ref());
    let tasks = tasks.map(|a| a.tasks.as_slice()).unwrap_or_default();
    let change = match pick(tasks.iter(), b) {
        Some(task) if !c.is_multiple_of(5) => {
            let node = pick_node(state, c);
            let nodes = state.nodes.get(&node);
            let free = nodes.and_then(|n| n.gpus.iter().position(|gpu| gpu.milligpu == 0));
            let mut placement = task.placement.clone();
            placement.node = node;
            for (share, gpu) in placement.gpus.iter_mut().zip(free.unwrap_or(0) as u16..) {
                share.gpu = gpu;
            }
            SpeculationChange::JobStart(placement)
        }
        _ => SpeculationChange::Stop(Rank(u32::from(b % 4))),
    };
    Command::Speculate(SpeculationCommand {
        job,
        epoch: record.map_or(Epoch(1), |job| job.epoch),
        change,
        reason: "random".into(),
    })
}

/// Reports a checkpoint copy, usually of an existing checkpoint.
fn copy_command(state: &State, seed: CommandSeed) -> Command {
    let CommandSeed { a, b, c, .. } = seed;
    let node = pick_node(state, a);
    if c % 9 == 0 {
        let address = ["", "n:1", "n:2"][usize::from(b % 3)].to_owned();
        let update = CheckpointCopyUpdate::Served(address);
        return Command::RecordCopy { node, note: update };
    }
    let checkpointed = state
        .jobs
        .iter()
        .filter(|(_, job)| !job.checkpoints.is_empty());
    let checkpointed: Vec<_> = checkpointed.collect();
    let (job, checkpoints) = match checkpointed.get(usize::from(b) % checkpointed.len().max(1)) {
        Some((id, job)) => (**id, job.checkpoints.as_slice()),
        None => (pick_job(state, b), [].as_slice()),
    };
    let chosen = checkpoints.get(usize::from(c) % checkpoints.len().max(1));
    let unknown = CheckpointKey {
        job,
        epoch: Epoch(1),
        step: u64::from(c),
    };
    let checkpoint = chosen.map_or(unknown, |record| record.key(job));
    let update = match c % 7 {
        0..=2 => CheckpointCopyUpdate::Written(checkpoint),
        3..=5 => CheckpointCopyUpdate::Copied(checkpoint),
        _ => CheckpointCopyUpdate::Lost(checkpoint),
    };
    Command::RecordCopy { node, note: update }
}

/// Uses few artifacts, so that some are loaded again, under the same version or another.
fn policy_command(state: &State, seed: CommandSeed) -> Command {
    let CommandSeed { a, b, c, .. } = seed;
    let version = ["", "shipped", "a", "b"][usize::from(b % 4)].to_owned();
    let change = match a % 12 {
        8 => PolicyChange::Try(version),
        9 => PolicyChange::Drop(version),
        10 | 11 => {
            return Command::AdvanceTrial {
                serial: state.rollout.serial,
                reason: "it does well".into(),
            };
        }
        0 => {
            return Command::DemotePolicy {
                serial: state.rollout.serial - u64::from(c % 2).min(state.rollout.serial),
                reason: "it does worse".into(),
            };
        }
        1 => PolicyChange::RollBack,
        2 => PolicyChange::Promote(version),
        3 | 4 => PolicyChange::Load(PolicyArtifact {
            version: format!("{version}{}", c % 12),
            file: vec![1; usize::from(c % 3)],
            ..PolicyArtifact::default()
        }),
        5 => PolicyChange::Mode(PolicyMode::Canary(CanaryScope::Percent((b % 120) as u8))),
        6 => PolicyChange::Mode(PolicyMode::Live),
        _ => PolicyChange::Mode(PolicyMode::Shadow),
    };
    Command::ChangePolicy(PolicyCommand {
        change,
        reason: "a try".into(),
        user: "bob".into(),
    })
}

/// Uses few keys, so that some are repeated, with the same or another payload.
fn submit(mut seed: CommandSeed) -> Command {
    seed.a %= 100;
    if seed.kind == 3 {
        seed.b = seed.a;
    }
    let number = u64::from(seed.a);
    make::submit(make::key(1_000_000 + number, number), spec(seed))
}

fn spec(seed: CommandSeed) -> JobSpec {
    let CommandSeed { a, b, .. } = seed;
    let mut spec = make::job(&format!("j{}", a % 7), 1 + u32::from(b % 3));
    let group = &mut spec.groups[0];
    group.max_workers += u32::from(a % 2);
    group.gang = b % 3 != 0;
    group.resources.milligpu = [0, 300, 500, 1000, 1000, 2000][usize::from(b % 6)];
    group.resources.millicpu = 500 * u32::from(a % 4);
    group.resources.mem_bytes = GIB * u64::from(a % 3);
    if b % 11 == 0 {
        spec.groups.push(make::group("ps", 1));
    }
    spec.priority = i32::from(a % 3);
    spec.restart.on_lost_node = match a % 3 {
        0 => LostNodePolicy::Restart,
        1 => LostNodePolicy::Fence,
        _ => LostNodePolicy::Wait,
    };
    if !spec.groups[0].gang && a % 4 != 1 {
        spec.restart.on_lost_node = LostNodePolicy::Restart;
        spec.speculation = Some(true);
    }
    spec.restart.max_restarts = u32::from(b % 3);
    spec.restart.backoff_ms = u64::from(a % 4) * 100;
    spec.time_limit_ms = u64::from(b % 2) * 5_000;
    spec.queue = QUEUES[usize::from(a % 4)].to_owned();
    spec.share_gpus = (a % 5 != 1).then_some(true);
    spec.start_now = a.is_multiple_of(13);
    if a.is_multiple_of(29) {
        spec.name.clear();
    }
    spec
}

const QUEUES: [&str; 4] = ["default", "nlp", "vision", "other"];

fn queue_command(seed: CommandSeed) -> Command {
    let CommandSeed { a, b, c, .. } = seed;
    let name = QUEUES[usize::from(a % 4)].to_owned();
    if b % 5 == 0 {
        return Command::DeleteQueue { name };
    }
    let change = QueueChange {
        quota_milligpu: (b % 2 == 0).then(|| 500 * u64::from(c % 9)),
        weight: (b % 3 == 0).then(|| u32::from(c % 4)),
        limit_milligpu: (b % 7 < 4).then(|| 500 * u64::from(c % 16)),
        time_limit_ms: (b % 11 == 1).then(|| 100_000 * u64::from(c % 3)),
        max_priority: (b % 13 == 1).then(|| i32::from(c % 5)),
        users: None,
        idle_limit_ms: (b % 4 == 1).then(|| 2_000 * u64::from(c % 2)),
        share_gpus: (b % 3 == 1).then_some(GpuSharing::All),
        ..Default::default()
    };
    Command::SetQueue { name, change }
}

fn health_command(state: &State, now_ms: u64, seed: CommandSeed) -> Command {
    let CommandSeed { a, b, c, .. } = seed;
    let node = pick_node(state, a);
    let gpu = (b % 7 != 0).then_some(b % 5);
    let record = state.health.get(&node).and_then(|h| h.record(gpu));
    let evidence = match c % 12 {
        0 if b % 3 == 0 => {
            let order = HealthOrder::Quarantine {
                reason: "by hand".into(),
            };
            return Command::OrderHealth { node, gpu, order };
        }
        0 | 1 => {
            let order = HealthOrder::Return;
            return Command::OrderHealth { node, gpu, order };
        }
        2 | 3 => return Command::ReviewHealth { node, gpu },
        4 | 5 => HealthEvidence::Xid {
            xid: [13, 31, 48, 74, 79, 94, 151, 999][usize::from(b % 8)],
            at_ms: now_ms,
        },
        6 if b % 2 == 0 => HealthEvidence::Out(GpuOutage::Lost),
        6 => HealthEvidence::Occupied {
            text: "has its memory held".into(),
        },
        7 => HealthEvidence::Back,
        8 => HealthEvidence::Sign {
            sign: HealthSymptom::Hot,
            points: u32::from(b) * 10,
            text: "hot".into(),
        },
        9 => HealthEvidence::Forecast {
            per_mille: u32::from(b % 1000),
            text: "errors grow".into(),
        },
        _ => HealthEvidence::Checked {
            number: record.map_or(0, |record| record.tests),
            passed: b % 2 == 0,
            text: "looked at".into(),
        },
    };
    let findings = vec![HealthFinding { gpu, evidence }];
    Command::RecordHealth { node, findings }
}

fn pick<T>(mut items: impl ExactSizeIterator<Item = T>, choice: u16) -> Option<T> {
    let count = items.len().max(1);
    items.nth(usize::from(choice) % count)
}

fn pick_node(state: &State, choice: u16) -> NodeId {
    let existing = pick(
        state.nodes.keys().copied().collect::<Vec<_>>().into_iter(),
        choice,
    );
    existing
        .filter(|_| !choice.is_multiple_of(17))
        .unwrap_or(NodeId(u32::from(choice)))
}

fn pick_job(state: &State, choice: u16) -> JobId {
    let existing = pick(
        state.jobs.keys().copied().collect::<Vec<_>>().into_iter(),
        choice,
    );
    existing
        .filter(|_| !choice.is_multiple_of(17))
        .unwrap_or(JobId(u64::from(choice)))
}

fn pick_pending(state: &State, choice: u16) -> Option<Arc<Job>> {
    let ids: Vec<JobId> = state.pending.iter().map(|k| k.job).collect();
    pick(ids.into_iter(), choice).and_then(|id| state.job(id).cloned())
}

fn pick_active(state: &State, choice: u16) -> Option<Arc<Job>> {
    let ids: Vec<JobId> = state.active.iter().copied().collect();
    pick(ids.into_iter(), choice).and_then(|id| state.job(id).cloned())
}

fn plan(state: &State, seed: CommandSeed) -> Command {
    let mut bundles = Vec::new();
    // Vacated nominations start first, as in the planner.
    for nomination in state
        .nominations
        .values()
        .filter(|r| r.waits_for.is_empty())
    {
        if let Some(job) = state.job(nomination.job) {
            let start = start(state, job, nomination.placements.clone());
            bundles.push(PlanBundle {
                evictions: Vec::new(),
                starts: vec![start],
            });
        }
    }
    let pending = pick_pending(state, seed.a);
    if let Some(job) = pending {
        bundles.push(if seed.kind == 8 {
            eviction_bundle(state, &job, seed)
        } else {
            let placements = first_fit(state, &job, seed.b);
            let mut start = start(state, &job, placements);
            if seed.kind == 7 {
                invalidate(&mut start, seed);
            }
            PlanBundle {
                evictions: Vec::new(),
                starts: vec![start],
            }
        });
    }
    Command::ApplyPlan { plan: 1, bundles }
}

fn start(state: &State, job: &Job, placements: Vec<TaskPlacement>) -> JobStart {
    let first = placements.first().and_then(|p| state.nodes.get(&p.node));
    let free = |node: &Node| (20_000..20_100).find(|p| !node.ports.contains_key(p));
    JobStart {
        job: job.id,
        epoch: Epoch(job.epoch.0 + 1),
        master_port: first.and_then(|n| free(n)).unwrap_or(0),
        placements,
        reason: "random".into(),
        shared_with: None,
    }
}

fn invalidate(start: &mut JobStart, seed: CommandSeed) {
    match seed.c % 6 {
        0 => start.epoch.0 += 1,
        1 => start.master_port = 1,
        2 => {
            start.placements.pop();
        }
        3 => start
            .placements
            .iter_mut()
            .for_each(|p| p.node = NodeId(77)),
        4 => start.placements.iter_mut().for_each(|p| p.gpus.clear()),
        _ => start.placements.reverse(),
    }
}

/// Evicts an attempt and gives its placements to the pending job, which is valid if their sizes match.
fn eviction_bundle(state: &State, job: &Job, seed: CommandSeed) -> PlanBundle {
    let Some(victim) = pick_active(state, seed.b) else {
        let starts = Vec::new();
        return PlanBundle {
            evictions: Vec::new(),
            starts,
        };
    };
    let attempt = victim.attempt.as_deref();
    let tasks = attempt.map(|a| a.tasks.as_slice()).unwrap_or_default();
    // One in three moves the evicted job itself.
    let beneficiary = if seed.c.is_multiple_of(3) {
        &victim
    } else {
        job
    };
    let placements = tasks.iter().map(|t| t.placement.clone()).collect();
    let starts = vec![start(state, beneficiary, placements)];
    PlanBundle {
        evictions: vec![Eviction {
            at_checkpoint: false,
            job: victim.id,
            epoch: victim.epoch,
            reason: "random".into(),
            keeps: Vec::new(),
        }],
        starts,
    }
}

/// Places each task on the first node with free capacity, starting at `from`. Tasks that fit nowhere are left out.
fn first_fit(state: &State, job: &Job, from: u16) -> Vec<TaskPlacement> {
    let mut state = state.clone();
    let mut placements = Vec::new();
    let ids: Vec<NodeId> = state.nodes.keys().copied().collect();
    let groups = job.spec.groups.iter().zip(0u16..);
    for (group, index) in groups.flat_map(|(g, i)| (0..g.min_workers).map(move |_| (g, i))) {
        let rotated = ids
            .iter()
            .cycle()
            .skip(usize::from(from) % ids.len().max(1));
        for id in rotated.take(ids.len()) {
            let node = Arc::make_mut(state.nodes.get_mut(id).expect("known"));
            let needs = &group.resources;
            let per_gpu = needs.milligpu.min(1000);
            let free = node
                .gpus
                .iter()
                .zip(0u16..)
                .filter(|(g, _)| g.milligpu + g.reserved + per_gpu <= 1000 && per_gpu > 0);
            let gpus: Vec<GpuShare> = free
                .take(needs.devices() as usize)
                .map(|(_, gpu)| GpuShare {
                    gpu,
                    milligpu: per_gpu,
                })
                .collect();
            let fits_host = node.used_millicpu + needs.millicpu <= node.spec.millicpu
                && node.used_mem_bytes + needs.mem_bytes <= node.spec.mem_bytes;
            if !node.is_schedulable() || !fits_host || gpus.len() < needs.devices() as usize {
                continue;
            }
            for share in &gpus {
                node.gpus[usize::from(share.gpu)].milligpu += share.milligpu;
            }
            node.used_millicpu += needs.millicpu;
            node.used_mem_bytes += needs.mem_bytes;
            placements.push(TaskPlacement {
                rank: Rank(placements.len() as u32),
                group: index,
                node: *id,
                gpus,
                slice_milligpu: 0,
            });
            break;
        }
    }
    placements
}

fn ended(code: i32, at_ms: u64, node_fault: bool) -> TaskInventory {
    TaskInventory::Ended(TaskExit {
        code,
        at_ms,
        reason: String::new(),
        node_fault,
        usage: None,
    })
}

/// Returns the tasks of a job's attempt, and their speculative copies.
fn tasks_of(state: &State, job: &Job) -> Vec<TaskRecord> {
    let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    let copies = state.speculations_of(job.id).map(|(_, copy)| &copy.task);
    tasks.chain(copies).cloned().collect()
}

/// Returns one node's report on a job: on all its tasks there, on one, or on those of an older epoch.
fn task_report(state: &State, seed: CommandSeed, inventory: TaskInventory) -> Command {
    let empty = Command::RecordTasks {
        node: pick_node(state, seed.b),
        tasks: Vec::new(),
    };
    let Some(job) = pick_active(state, seed.a) else {
        return empty;
    };
    let tasks = tasks_of(state, &job);
    let Some(task) = pick(tasks.iter(), seed.b) else {
        return empty;
    };
    let node = task.placement.node;
    let stale = u32::from(seed.c.is_multiple_of(11));
    let reported = tasks.iter().filter(|t| {
        t.placement.node == node
            && (!seed.c.is_multiple_of(3) || t.placement.rank == task.placement.rank)
    });
    let key = |rank| TaskKey {
        job: job.id,
        epoch: Epoch(job.epoch.0 - stale),
        rank,
    };
    let tasks = reported.map(|t| (key(t.placement.rank), inventory.clone()));
    Command::RecordTasks {
        node,
        tasks: tasks.collect(),
    }
}

/// Uses few names and tokens, so that some are used up, taken or revoked.
fn certificate_command(state: &State, now_ms: u64, seed: CommandSeed) -> Command {
    let roles = [
        AccessRole::Node,
        AccessRole::Submitter,
        AccessRole::Admin,
        AccessRole::Master,
    ];
    let identity = CertIdentity {
        role: roles[usize::from(seed.a % 4)],
        name: ["n1", "ada", "7", "no name"][usize::from(seed.b % 4)].into(),
    };
    if seed.kind == 33 && seed.c.is_multiple_of(3) {
        return Command::RevokeCertificates { identity };
    }
    let grant = match seed.kind {
        32 => CertificateGrant::Token(JoinToken {
            id: u64::from(seed.c % 5),
            uses: u32::from(seed.c % 4),
            expires_ms: now_ms + u64::from(seed.b % 3) * 60_000,
            exact: seed.a.is_multiple_of(2),
        }),
        _ => CertificateGrant::Renewal {
            serial: u64::from(seed.c) % (state.certificates.issued + 1),
        },
    };
    Command::IssueCertificate {
        identity,
        lifetime_ms: u64::from(seed.a) * 1_000,
        grant,
    }
}

fn lifecycle_command(seed: CommandSeed) -> NodeCommand {
    let at_once = u32::from(seed.c % 3);
    let evict = seed.c.is_multiple_of(2);
    match seed.b % 8 {
        0 => NodeCommand::Change(NodeChange::Reboot { at_once, evict }),
        1 => NodeCommand::Change(NodeChange::CancelReboot),
        2 => NodeCommand::DrainForReboot,
        3 => NodeCommand::BeginReboot,
        4 => NodeCommand::EndReboot,
        5 => NodeCommand::Vacate,
        _ => NodeCommand::Change(NodeChange::Remove),
    }
}

fn membership_command(state: &State, seed: CommandSeed) -> Command {
    let node = pick_node(state, seed.a);
    match seed.kind {
        19 => Command::MarkNodeLost {
            node,
            reason: "silent".into(),
        },
        20 => Command::FenceNode {
            node,
            by_operator: seed.b.is_multiple_of(2),
        },
        21 => Command::SetDrain {
            node,
            drain: seed.b.is_multiple_of(3).then(|| NodeDrain {
                reason: "maintenance".into(),
                evict: false,
            }),
        },
        _ => {
            let mut spec = make::node(&format!("n{}", seed.a % 5), 4 - seed.b % 3 / 2);
            if seed.c.is_multiple_of(5) {
                spec.millicpu = 2_000;
            }
            if seed.c.is_multiple_of(23) {
                spec.name = "..".into();
            }
            Command::RegisterNode {
                spec: Arc::new(spec),
                incarnation: u64::from(seed.c % 8 / 7),
            }
        }
    }
}

fn job_command(state: &State, now_ms: u64, seed: CommandSeed) -> Command {
    let job = pick_job(state, seed.a);
    let newest = state.job(job).map_or(1, |j| j.epoch.0);
    let epoch = Epoch(newest.saturating_sub(u32::from(seed.b.is_multiple_of(5))));
    let step = u64::from(seed.c % 10);
    match seed.kind {
        24 => Command::CancelJob {
            job,
            user: "bob".into(),
        },
        25 => Command::ExpireAttempt { job, epoch },
        26 => Command::RejectJob {
            job,
            reason: "full".into(),
        },
        27 => Command::RejectCheckpoint {
            job,
            epoch,
            step,
            reason: "damaged".into(),
        },
        28 => Command::RecordProgress {
            progress: vec![(
                job,
                epoch,
                JobProgress {
                    step,
                    at_ms: now_ms,
                    ..JobProgress::default()
                },
            )],
        },
        _ => Command::RecordCheckpoint {
            job,
            record: CheckpointRecord {
                epoch,
                step,
                path: "/ckpt".into(),
                bytes: 1,
                manifest_sha256: "ab".repeat(32),
                save_ms: 1,
            },
            trains_on: false,
        },
    }
}

/// Returns commands that cancel every job, and then report all its tasks as ended.
pub(crate) fn end_all_jobs(state: &State, now_ms: u64) -> Vec<Command> {
    let cancel = state.jobs.keys().map(|job| Command::CancelJob {
        job: *job,
        user: "bob".into(),
    });
    let mut commands: Vec<Command> = cancel.collect();
    for job in state.jobs.values() {
        for task in tasks_of(state, job) {
            if !matches!(task.phase, TaskPhase::Ended { .. }) {
                let key = TaskKey {
                    job: job.id,
                    epoch: job.epoch,
                    rank: task.placement.rank,
                };
                commands.push(Command::RecordTasks {
                    node: task.placement.node,
                    tasks: vec![(key, ended(143, now_ms, false))],
                });
            }
        }
    }
    commands
}
