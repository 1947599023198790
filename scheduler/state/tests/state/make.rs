//! Builders for small specs, commands and log entries.

pub(crate) use berth_fixtures::{GIB, entry, exit, register, submit, uuid_v7 as key};
use berth_state::Command;
use berth_state::command::{JobStart, PlanBundle};
use berth_types::{Epoch, GroupSpec, JobId, JobSpec, NodeId, NodeSpec, TaskInventory, TaskKey};

/// Returns a group whose workers each need one GPU, one CPU and 1 GiB.
pub(crate) fn group(name: &str, workers: u32) -> GroupSpec {
    let mut group = berth_fixtures::group(workers, 1000);
    group.name = name.into();
    group.resources.millicpu = 1000;
    group.resources.mem_bytes = GIB;
    group
}

pub(crate) fn job(name: &str, workers: u32) -> JobSpec {
    JobSpec {
        name: name.into(),
        user: "ann".into(),
        groups: vec![group("worker", workers)].into(),
        ..JobSpec::default()
    }
}

pub(crate) fn node(name: &str, gpus: u16) -> NodeSpec {
    NodeSpec {
        millicpu: 16_000,
        mem_bytes: 64 * GIB,
        gpus: berth_fixtures::linked_gpus(name, gpus, "a100", 40 * GIB),
        simulated_gpus: true,
        ..berth_fixtures::node(name, 0, "")
    }
}

pub(crate) fn cancel(job: JobId) -> Command {
    let user = "bob".into();
    Command::CancelJob { job, user }
}

/// Returns the key of rank 0 in a job's first attempt.
pub(crate) fn first_task(job: JobId) -> TaskKey {
    berth_fixtures::task_key(job, 1, 0)
}

/// Returns a node's report that a task has exited.
pub(crate) fn task_ended(node: NodeId, key: TaskKey, code: i32, at_ms: u64) -> Command {
    let tasks = vec![(key, TaskInventory::Ended(exit(code, at_ms)))];
    Command::RecordTasks { node, tasks }
}

/// Returns a plan that starts job 1 with one task on these GPUs of node 1.
pub(crate) fn start(epoch: u32, gpus: &[u16]) -> Command {
    let start = JobStart {
        job: JobId(1),
        epoch: Epoch(epoch),
        placements: vec![berth_fixtures::placement(NodeId(1), gpus)],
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
