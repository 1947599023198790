//! `layout`, a group by nodes and tasks, and `booking`, the names under which a job runs.

use std::sync::Arc;

use berth_types::layout::MAX_LAYOUT_TASKS;
use berth_types::{Booking, Fault, Layout};

use super::keys::{Key, Kind, key};
use super::reader::Table;

const fn count(name: &'static str, default: &'static str, doc: &'static str) -> Key {
    let max = MAX_LAYOUT_TASKS as i64;
    key(name, Kind::Integer { min: 0, max }, default, doc)
}

const KEYS: &[Key] = &[
    count(
        "nodes",
        "as few as fit the request",
        "Minimum number of nodes",
    ),
    count("max_nodes", "`nodes`", "Maximum number of nodes"),
    count("tasks", "derived", "Total tasks across all nodes"),
    count(
        "tasks_per_node",
        "derived",
        "Tasks on each node; a maximum if `tasks` is also set",
    ),
    count("tasks_per_gpu", "derived", "Tasks for each GPU"),
    count("cpus_per_task", "1", "CPUs of each task"),
    count("cpus_per_gpu", "derived", "CPUs for each GPU"),
    count("cpus_per_node", "derived", "Minimum CPUs on each node"),
    count("gpus", "0", "Total GPUs across all nodes"),
    count("gpus_per_node", "derived", "GPUs on each node"),
    count("gpus_per_task", "derived", "GPUs of each task"),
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
        "Exclusive nodes: allocate all their CPUs and GPUs",
    ),
    key(
        "all_memory",
        Kind::Flag,
        "false",
        "Allocate all memory of each node",
    ),
    key(
        "overcommit",
        Kind::Flag,
        "false",
        "All tasks on a node share one task's CPUs",
    ),
    key(
        "features",
        Kind::Texts,
        "any node",
        "Constraints such as `[\"a100&nvme\", \"h100\"]`: a node must have every feature of at least one item, in its `features` label or as its GPU model",
    ),
];

pub(super) const LAYOUT: Key = key(
    "layout",
    Kind::Table(KEYS),
    "none",
    "[Nodes and tasks](#layout), instead of workers and their resources",
);

pub(super) const ACCOUNTING: Key = key(
    "accounting",
    Kind::Table(&[
        key(
            "account",
            Kind::Text,
            "the user's name",
            "The team (account) to charge",
        ),
        key(
            "qos",
            Kind::Text,
            "`normal`",
            "The quality of service (QoS)",
        ),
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
            "The [reservation](../operate/queues.md#reservations) to run in",
        ),
        key(
            "other_queues",
            Kind::Texts,
            "none",
            "Further queues; the job starts in the one that has room first",
        ),
    ]),
    "none",
    "A table of [accounting settings](#accounting): account, QoS and reservation",
);

pub(super) const BOOKING: Key = key(
    "booking",
    ACCOUNTING.kind,
    "none",
    "An alias of `accounting`",
);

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
