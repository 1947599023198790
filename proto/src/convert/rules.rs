//! Conversions for job arrays, dependencies, job revisions, task rules and topology constraints.

use berth_types::array::ArrayIdentity;
use berth_types::{
    ArraySpec, DependencyKind, DependencyUpdate, GpuBinding, IndexRange, IndexRanges,
    JobDependency, NodeCountRange, ParameterAxis, PreStartSettings, StartRules, TaskRules,
    TimeLimitSignal, TopologyScope, UnmetDependencyAction,
};

use super::encode_list;
use crate::v1;

// An absent step arrives as 0, and means 1.
convert! { IndexRange: From<v1::IndexRange> |value, wire| { first, last, step = wire.step.max(1) } }

/// Decodes index ranges without checking them; they are validated with the job.
pub(super) fn decode_indices(ranges: Vec<v1::IndexRange>) -> IndexRanges {
    IndexRanges::from_ranges(ranges.into_iter().map(Into::into).collect())
}

convert! {
    ParameterAxis: From<v1::Axis> |value, wire| { names }
    encode { rows: value.rows.iter().cloned().map(|values| v1::axis::Row { values }).collect() }
    decode { rows: wire.rows.into_iter().map(|row| row.values).collect() }
}

convert! {
    ArrayIdentity: From<v1::WholeArray> { id, count, min_index as least, max_index as most }
}

convert! {
    ArraySpec: TryFrom<v1::ArraySpec> |value, wire| { limit, max_failures, axes, part_of }
    encode { indices: encode_list(value.indices.ranges()) }
    decode { indices: decode_indices(wire.indices) }
}

convert! { enum DependencyKind as v1::When { Ok, Any, Failed, Started, Each } }

convert! { JobDependency: TryFrom<v1::Dependency> { job, when } }

convert! {
    StartRules: TryFrom<v1::StartRules> |value, wire| {
        after, one_at_a_time, begin_ms, held, workflow, one_of, delay_ms,
    }
    encode { hold_if_unmet: value.unmet == UnmetDependencyAction::Hold }
    decode {
        unmet: if wire.hold_if_unmet { UnmetDependencyAction::Hold } else { UnmetDependencyAction::End },
    }
}

convert! { DependencyUpdate: TryFrom<v1::revision::Conditions> { jobs, one_of, delay_ms } }

convert! {
    PreStartSettings: TryFrom<v1::Revision> |value, wire| {
        after, begin_ms, queue, other_queues, account, qos,
    }
    encode {
        exclude_nodes: value.exclude_nodes.clone().map(|names| v1::revision::Nodes { names }),
        node_count: value.node_count.map(|NodeCountRange { nodes, max_nodes }| v1::revision::NodeCount { nodes, max_nodes }),
    }
    decode {
        exclude_nodes: wire.exclude_nodes.map(|nodes| nodes.names),
        node_count: wire.node_count.map(|v1::revision::NodeCount { nodes, max_nodes }| NodeCountRange { nodes, max_nodes }),
        // Only the masters set these two.
        admitted: None,
        unix_groups: None,
    }
}

convert! { enum GpuBinding as v1::GpuBinding { Task, Node } }

convert! {
    TaskRules: TryFrom<v1::TaskRules> |value, wire| { gpu_binding, without_slurm, allocation }
    encode {
        signal: value.signal.map_or(0, |signal| signal.signal.into()),
        signal_before_ms: value.signal.map_or(0, |signal| signal.before_ms),
    }
    decode {
        // 0 means no signal. A number above `u8::MAX` saturates, and is rejected when the job is validated.
        signal: (wire.signal != 0).then(|| TimeLimitSignal {
            signal: u8::try_from(wire.signal).unwrap_or(u8::MAX),
            before_ms: wire.signal_before_ms,
        }),
    }
}

convert! {
    enum TopologyScope as v1::Within { Node, Nvlink, Rack, Pod, Spine }
    Unspecified => None
}
