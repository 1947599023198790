//! Encodes a job spec with only the fields of cluster version 7 (release 0.2.0), so that a submission that is retried
//! across an upgrade keeps its hash.
//!
//! Each tuple lists a struct's fields in their order at that version, and must never change. Nesting tuples does not
//! affect the bytes.

use berth_codec::RecordLayout;
use berth_types::{GroupSpec, JobSpec, StartRules};
use serde::Serialize;

/// Encodes a tuple as a record with the tuple's elements as its fields.
#[derive(Serialize)]
struct AsRecord<T> {
    all: T,
}

fn as_record<T>(fields: T) -> AsRecord<T> {
    AsRecord { all: fields }
}

fn start_rules_v7(rules: &StartRules) -> impl Serialize {
    as_record((
        &rules.after,
        rules.unmet,
        rules.one_at_a_time,
        rules.begin_ms,
        rules.held,
        &rules.workflow,
    ))
}

fn group_v7(group: &GroupSpec) -> impl Serialize {
    let resources = as_record((
        group.resources.milligpu,
        group.resources.millicpu,
        group.resources.mem_bytes,
        &group.resources.gpu_types,
        group.resources.gpu_mem_bytes,
        group.resources.ports,
    ));
    let abilities = group.needs.capabilities;
    let abilities = as_record((abilities.files, abilities.images, abilities.datasets));
    let workers = (
        &group.name,
        &group.command,
        group.min_workers,
        group.max_workers,
        group.gang,
        resources,
    );
    let constraints = (
        &group.node_labels,
        &group.nodes,
        &group.exclude_nodes,
        group.within,
        as_record((&group.needs.user, abilities)),
    );
    as_record((workers, constraints))
}

/// Appends the encoding of `spec` to `bytes`.
pub(super) fn encode_spec(spec: &JobSpec, bytes: Vec<u8>) -> Vec<u8> {
    let checkpoint = as_record((
        &spec.checkpoint.dir,
        spec.checkpoint.keep,
        spec.checkpoint.every_ms,
        spec.checkpoint.grace_ms,
        spec.checkpoint.copies,
    ));
    let rules = &spec.restart;
    let restart = as_record((
        (rules.max_restarts, rules.backoff_ms, rules.on_lost_node),
        rules.hang_timeout_ms,
        rules.cure_slow,
        rules.after_time_limit,
    ));
    let groups: Vec<_> = spec.groups.iter().map(group_v7).collect();
    let array = spec.array.as_deref();
    let array = array.map(|array| as_record((&array.indices, array.limit, &array.axes)));
    let starts = start_rules_v7(&spec.starts);
    let fields = (
        (
            &spec.name,
            &spec.user,
            &spec.queue,
            spec.priority,
            groups,
            &spec.env,
        ),
        (&spec.work_dir, checkpoint, restart, spec.time_limit_ms),
        (
            spec.expected_ms,
            spec.grace_ms,
            spec.start_now,
            &spec.labels,
        ),
        (spec.speculation, array, starts, &spec.ends_with),
        (spec.tasks, &spec.setup),
    );
    berth_codec::extend(RecordLayout::Growing, &as_record(fields), bytes)
}
