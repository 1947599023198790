//! `layout`, a group by nodes and tasks, and `booking`, the names under which a job runs.

use std::sync::Arc;

use berth_types::layout::MAX_LAYOUT_TASKS;
use berth_types::{Booking, Fault, Layout};

use super::keys::{Key, Kind, key};
use super::reader::Table;

const fn count(name: &'static str, doc: &'static str) -> Key {
    let max = MAX_LAYOUT_TASKS as i64;
    key(
        name,
        Kind::Integer { min: 0, max },
        "as follows from the others",
        doc,
    )
}

const KEYS: &[Key] = &[
    count("nodes", "Fewest nodes"),
    count("max_nodes", "Most nodes"),
    count("tasks", "Tasks on all nodes, which `srun` starts"),
    count(
        "tasks_per_node",
        "Tasks on each node; the most, beside `tasks`",
    ),
    count("tasks_per_gpu", "Tasks for each GPU"),
    count("cpus_per_task", "CPUs of each task"),
    count("cpus_per_gpu", "CPUs for each GPU"),
    count("cpus_per_node", "Fewest CPUs on each node"),
    count("gpus", "GPUs on all nodes"),
    count("gpus_per_node", "GPUs on each node"),
    count("gpus_per_task", "GPUs of each task"),
    key(
        "memory_per_node",
        Kind::Memory,
        "none",
        "Memory on each node",
    ),
    key(
        "memory_per_cpu",
        Kind::Memory,
        "the queue's",
        "Memory for each CPU",
    ),
    key(
        "memory_per_gpu",
        Kind::Memory,
        "none",
        "Memory for each GPU",
    ),
    key(
        "whole_nodes",
        Kind::Flag,
        "false",
        "All CPUs and GPUs of its nodes",
    ),
    key("all_memory", Kind::Flag, "false", "All memory of its nodes"),
    key(
        "overcommit",
        Kind::Flag,
        "false",
        "The tasks of a node share the CPUs of one",
    ),
    key(
        "features",
        Kind::Texts,
        "any node",
        "A node must have all features of one of these, such as \"a100&nvme\"",
    ),
];

pub(super) const LAYOUT: Key = key(
    "layout",
    Kind::Table(KEYS),
    "none",
    "Nodes and tasks, instead of workers and their resources: one worker on each node holds all that the job has there",
);

pub(super) const ACCOUNTING: Key = key(
    "accounting",
    Kind::Table(&[
        key(
            "account",
            Kind::Text,
            "the user's name",
            "Account to charge",
        ),
        key("qos", Kind::Text, "\"normal\"", "Quality of service (QoS)"),
        key("comment", Kind::Text, "none", "Free text"),
        key(
            "wckey",
            Kind::Text,
            "none",
            "A name for the kind of workload",
        ),
        key(
            "reservation",
            Kind::Text,
            "none",
            "The reservation to run in",
        ),
        key(
            "other_queues",
            Kind::Texts,
            "none",
            "Tried in turn if `queue` does not take the job",
        ),
    ]),
    "none",
    "Accounting settings: account, QoS and reservation",
);

pub(super) const BOOKING: Key = key("booking", ACCOUNTING.kind, "none", "Alias of `accounting`");

/// What a layout decides.
const DERIVED: [&str; 7] = [
    "workers",
    "min_workers",
    "max_workers",
    "workers_per_node",
    "gpus",
    "cpus",
    "memory",
];

pub(super) fn read(group: &Table<'_>, faults: &mut Vec<Fault>) -> Option<Arc<Layout>> {
    group.get("layout")?;
    let is_said = |name: &&str| {
        group.has(name)
            || group
                .get("resources")
                .is_some_and(|own| own.get(name).is_some())
    };
    for name in DERIVED.into_iter().filter(is_said) {
        faults.push(Fault::new(
            group.path("layout"),
            format!("given beside `{name}`"),
            "move it into the layout, or drop the layout",
        ));
    }
    let table = group.table("layout", faults);
    let mut count = |name| table.integer(name, faults).unwrap_or(0);
    Some(Arc::new(Layout {
        nodes: count("nodes"),
        max_nodes: count("max_nodes"),
        tasks: count("tasks"),
        tasks_per_node: count("tasks_per_node"),
        tasks_per_gpu: count("tasks_per_gpu"),
        cpus_per_task: count("cpus_per_task"),
        cpus_per_gpu: count("cpus_per_gpu"),
        cpus_per_node: count("cpus_per_node"),
        gpus: count("gpus"),
        gpus_per_node: count("gpus_per_node"),
        gpus_per_task: count("gpus_per_task"),
        mem_per_node_bytes: table.memory_bytes("memory_per_node", faults).unwrap_or(0),
        mem_per_cpu_bytes: table.memory_bytes("memory_per_cpu", faults).unwrap_or(0),
        mem_per_gpu_bytes: table.memory_bytes("memory_per_gpu", faults).unwrap_or(0),
        whole_nodes: table.flag("whole_nodes", faults).unwrap_or(false),
        all_memory: table.flag("all_memory", faults).unwrap_or(false),
        overcommit: table.flag("overcommit", faults).unwrap_or(false),
        features: table.texts("features", faults).unwrap_or_default(),
    }))
}

pub(super) fn read_booking(job: &Table<'_>, faults: &mut Vec<Fault>) -> Option<Arc<Booking>> {
    let spelling = job.spelling("accounting", "booking", faults);
    job.get(spelling)?;
    let table = job.table(spelling, faults);
    let mut text = |name| table.text(name, faults).unwrap_or_default();
    Some(Arc::new(Booking {
        account: text("account"),
        qos: text("qos"),
        comment: text("comment"),
        wckey: text("wckey"),
        reservation: text("reservation"),
        other_queues: table.texts("other_queues", faults).unwrap_or_default(),
    }))
}
