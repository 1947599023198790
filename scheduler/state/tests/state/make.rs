//! Builders for small specs, commands and log entries.

use std::sync::Arc;

use berth_state::command::{JobStart, PlanBundle, ProposalTag};
use berth_state::{Command, LogEntry};
use berth_types::{
    Epoch, GpuInfo, GpuShare, GroupSpec, JobId, JobSpec, NodeId, NodeSpec, Rank, TaskExit,
    TaskInventory, TaskKey, TaskPlacement, WorkerResources,
};

pub(crate) const GIB: u64 = 1 << 30;

pub(crate) fn group(name: &str, workers: u32) -> GroupSpec {
    GroupSpec {
        name: name.into(),
        command: vec!["train".into()],
        min_workers: workers,
        max_workers: workers,
        gang: true,
        resources: WorkerResources {
            milligpu: 1000,
            millicpu: 1000,
            mem_bytes: GIB,
            ..WorkerResources::default()
        },
        ..GroupSpec::default()
    }
}

pub(crate) fn job(name: &str, workers: u32) -> JobSpec {
    JobSpec {
        name: name.into(),
        user: "ann".into(),
        groups: vec![group("worker", workers)],
        ..JobSpec::default()
    }
}

pub(crate) fn node(name: &str, gpus: u16) -> NodeSpec {
    let gpu = |i| GpuInfo {
        uuid: format!("{name}-{i}"),
        model: "a100".into(),
        mem_bytes: 40 * GIB,
        nvlink_group: 0,
        numa: 0,
    };
    NodeSpec {
        name: name.into(),
        address: "127.0.0.1".into(),
        millicpu: 16_000,
        mem_bytes: 64 * GIB,
        gpus: (0..gpus).map(gpu).collect(),
        simulated_gpus: true,
        port_first: 20_000,
        port_count: 100,
        ..NodeSpec::default()
    }
}

pub(crate) fn register(spec: NodeSpec, incarnation: u64) -> Command {
    let spec = Arc::new(spec);
    Command::RegisterNode { spec, incarnation }
}

pub(crate) fn cancel(job: JobId) -> Command {
    let user = "bob".into();
    Command::CancelJob { job, user }
}

/// Returns the key of rank 0 in a job's first attempt.
pub(crate) fn first_task(job: JobId) -> TaskKey {
    TaskKey {
        job,
        epoch: Epoch(1),
        rank: Rank(0),
    }
}

pub(crate) fn exit(code: i32, at_ms: u64) -> TaskExit {
    TaskExit {
        code,
        at_ms,
        reason: String::new(),
        node_fault: false,
        usage: None,
    }
}

/// Returns a node's report that a task has exited.
pub(crate) fn task_ended(node: NodeId, key: TaskKey, code: i32, at_ms: u64) -> Command {
    let tasks = vec![(key, TaskInventory::Ended(exit(code, at_ms)))];
    Command::RecordTasks { node, tasks }
}

/// Returns a plan that starts job 1 with one task on these GPUs of node 1.
pub(crate) fn start(epoch: u32, gpus: &[u16]) -> Command {
    let share = |gpu: &u16| GpuShare {
        gpu: *gpu,
        milligpu: 1000,
    };
    let placement = TaskPlacement {
        rank: Rank(0),
        group: 0,
        node: NodeId(1),
        gpus: gpus.iter().map(share).collect(),
        slice_milligpu: 0,
    };
    let start = JobStart {
        job: JobId(1),
        epoch: Epoch(epoch),
        placements: vec![placement],
        master_port: 20_000,
        reason: String::new(),
        shared_with: None,
    };
    let bundles = vec![PlanBundle {
        evictions: Vec::new(),
        starts: vec![start],
    }];
    Command::ApplyPlan { plan: 1, bundles }
}

/// Returns a UUIDv7 with this timestamp.
pub(crate) fn key(at_ms: u64, random: u64) -> u128 {
    let time = u128::from(at_ms & 0xffff_ffff_ffff) << 80;
    let random = u128::from(random & 0x3fff_ffff_ffff_ffff);
    let version = 7u128 << 76;
    let variant = 0b10u128 << 62;
    time | version | variant | random
}

pub(crate) fn entry(stamp_ms: u64, commands: Vec<Command>) -> LogEntry {
    LogEntry {
        tag: ProposalTag::default(),
        stamp_ms,
        commands,
    }
}

pub(crate) fn submit(key: u128, spec: JobSpec) -> Command {
    Command::SubmitJob {
        key,
        hash: berth_state::codec::spec_hash(&spec),
        spec: Arc::new(spec),
    }
}
