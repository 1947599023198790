//! Conversions for job arrays, dependencies, job revisions, task rules and topology constraints.

use berth_types::{
    ArraySpec, DependencyKind, DependencyUpdate, GpuBinding, IndexRange, IndexRanges,
    JobDependency, JobId, ParameterAxis, PendingJobUpdate, StartRules, TaskRules, TimeLimitSignal,
    TopologyScope, UnmetDependencyAction,
};

use super::{DecodeError, decode_list, encode_list};
use crate::v1;

impl From<&IndexRange> for v1::IndexRange {
    fn from(r: &IndexRange) -> Self {
        Self {
            first: r.first,
            last: r.last,
            step: r.step,
        }
    }
}

/// Decodes index ranges without checking them; they are validated with the job.
pub(super) fn decode_indices(ranges: Vec<v1::IndexRange>) -> IndexRanges {
    let range = |r: v1::IndexRange| IndexRange {
        first: r.first,
        last: r.last,
        step: r.step.max(1),
    };
    IndexRanges::from_ranges(ranges.into_iter().map(range).collect())
}

impl From<&ArraySpec> for v1::ArraySpec {
    fn from(a: &ArraySpec) -> Self {
        let row = |row: &Vec<String>| v1::axis::Row {
            values: row.clone(),
        };
        let axis = |axis: &ParameterAxis| v1::Axis {
            names: axis.names.clone(),
            rows: axis.rows.iter().map(row).collect(),
        };
        Self {
            indices: encode_list(a.indices.ranges()),
            limit: a.limit,
            max_failures: a.max_failures,
            axes: a.axes.iter().map(axis).collect(),
            part_of: a.part_of.map(|whole| v1::WholeArray {
                id: whole.id.0,
                count: whole.count,
                least: whole.min_index,
                most: whole.max_index,
            }),
        }
    }
}

impl TryFrom<v1::ArraySpec> for ArraySpec {
    type Error = DecodeError;

    fn try_from(a: v1::ArraySpec) -> Result<Self, DecodeError> {
        let axis = |axis: v1::Axis| ParameterAxis {
            names: axis.names,
            rows: axis.rows.into_iter().map(|row| row.values).collect(),
        };
        Ok(Self {
            indices: decode_indices(a.indices),
            limit: a.limit,
            max_failures: a.max_failures,
            axes: a.axes.into_iter().map(axis).collect(),
            part_of: a.part_of.map(|whole| berth_types::array::ArrayIdentity {
                id: JobId(whole.id),
                count: whole.count,
                min_index: whole.least,
                max_index: whole.most,
            }),
        })
    }
}

pub(super) fn encode_when(when: DependencyKind) -> i32 {
    let when = match when {
        DependencyKind::Ok => v1::When::Ok,
        DependencyKind::Any => v1::When::Any,
        DependencyKind::Failed => v1::When::Failed,
        DependencyKind::Started => v1::When::Started,
        DependencyKind::Each => v1::When::Each,
    };
    when.into()
}

pub(super) fn decode_when(when: i32) -> Result<DependencyKind, DecodeError> {
    match v1::When::try_from(when) {
        Ok(v1::When::Ok) => Ok(DependencyKind::Ok),
        Ok(v1::When::Any) => Ok(DependencyKind::Any),
        Ok(v1::When::Failed) => Ok(DependencyKind::Failed),
        Ok(v1::When::Started) => Ok(DependencyKind::Started),
        Ok(v1::When::Each) => Ok(DependencyKind::Each),
        Err(_) => Err(DecodeError::unknown("when", when)),
    }
}

impl From<&JobDependency> for v1::Dependency {
    fn from(d: &JobDependency) -> Self {
        Self {
            job: d.job.0,
            when: encode_when(d.when),
        }
    }
}

impl TryFrom<v1::Dependency> for JobDependency {
    type Error = DecodeError;

    fn try_from(d: v1::Dependency) -> Result<Self, DecodeError> {
        Ok(Self {
            job: JobId(d.job),
            when: decode_when(d.when)?,
        })
    }
}

impl From<&StartRules> for v1::StartRules {
    fn from(s: &StartRules) -> Self {
        Self {
            after: encode_list(&s.after),
            hold_if_unmet: s.unmet == UnmetDependencyAction::Hold,
            one_at_a_time: s.one_at_a_time,
            begin_ms: s.begin_ms,
            held: s.held,
            workflow: s.workflow.clone(),
            one_of: s.one_of,
            delay_ms: s.delay_ms,
        }
    }
}

impl TryFrom<v1::StartRules> for StartRules {
    type Error = DecodeError;

    fn try_from(s: v1::StartRules) -> Result<Self, DecodeError> {
        Ok(Self {
            after: decode_list(s.after, "after")?,
            unmet: match s.hold_if_unmet {
                true => UnmetDependencyAction::Hold,
                false => UnmetDependencyAction::End,
            },
            one_at_a_time: s.one_at_a_time,
            begin_ms: s.begin_ms,
            held: s.held,
            workflow: s.workflow,
            one_of: s.one_of,
            delay_ms: s.delay_ms,
        })
    }
}

impl From<&PendingJobUpdate> for v1::Revision {
    fn from(r: &PendingJobUpdate) -> Self {
        Self {
            after: r.after.as_ref().map(|after| v1::revision::Conditions {
                jobs: encode_list(&after.jobs),
                one_of: after.one_of,
                delay_ms: after.delay_ms,
            }),
            begin_ms: r.begin_ms,
            queue: r.queue.clone(),
            other_queues: r.other_queues.clone(),
            account: r.account.clone(),
            qos: r.qos.clone(),
            exclude_nodes: (r.exclude_nodes.clone()).map(|names| v1::revision::Nodes { names }),
        }
    }
}

impl TryFrom<v1::Revision> for PendingJobUpdate {
    type Error = DecodeError;

    fn try_from(r: v1::Revision) -> Result<Self, DecodeError> {
        let conditions = |after: v1::revision::Conditions| {
            decode_list(after.jobs, "after.jobs").map(|jobs| DependencyUpdate {
                jobs,
                one_of: after.one_of,
                delay_ms: after.delay_ms,
            })
        };
        Ok(Self {
            after: r.after.map(conditions).transpose()?,
            begin_ms: r.begin_ms,
            queue: r.queue,
            other_queues: r.other_queues,
            account: r.account,
            qos: r.qos,
            exclude_nodes: r.exclude_nodes.map(|nodes| nodes.names),
            admitted: None,
            unix_groups: None,
        })
    }
}

impl From<&TaskRules> for v1::TaskRules {
    fn from(t: &TaskRules) -> Self {
        let binding = match t.gpu_binding {
            GpuBinding::Task => v1::GpuBinding::Task,
            GpuBinding::Node => v1::GpuBinding::Node,
        };
        Self {
            gpu_binding: binding.into(),
            without_slurm: t.without_slurm,
            signal: t.signal.map_or(0, |signal| signal.signal.into()),
            signal_before_ms: t.signal.map_or(0, |signal| signal.before_ms),
            allocation: t.allocation,
        }
    }
}

impl TryFrom<v1::TaskRules> for TaskRules {
    type Error = DecodeError;

    fn try_from(t: v1::TaskRules) -> Result<Self, DecodeError> {
        let gpu_binding = match v1::GpuBinding::try_from(t.gpu_binding) {
            Ok(v1::GpuBinding::Task) => GpuBinding::Task,
            Ok(v1::GpuBinding::Node) => GpuBinding::Node,
            Err(_) => return Err(DecodeError::unknown("gpu_binding", t.gpu_binding)),
        };
        let signal = match t.signal {
            0 => None,
            signal => Some(TimeLimitSignal {
                signal: u8::try_from(signal).unwrap_or(u8::MAX),
                before_ms: t.signal_before_ms,
            }),
        };
        Ok(Self {
            gpu_binding,
            without_slurm: t.without_slurm,
            signal,
            allocation: t.allocation,
        })
    }
}

pub(super) fn encode_within(within: Option<TopologyScope>) -> i32 {
    let within = match within {
        None => v1::Within::Unspecified,
        Some(TopologyScope::Node) => v1::Within::Node,
        Some(TopologyScope::Nvlink) => v1::Within::Nvlink,
        Some(TopologyScope::Rack) => v1::Within::Rack,
        Some(TopologyScope::Pod) => v1::Within::Pod,
        Some(TopologyScope::Spine) => v1::Within::Spine,
    };
    within.into()
}

pub(super) fn decode_within(within: i32) -> Result<Option<TopologyScope>, DecodeError> {
    Ok(match v1::Within::try_from(within) {
        Ok(v1::Within::Unspecified) => None,
        Ok(v1::Within::Node) => Some(TopologyScope::Node),
        Ok(v1::Within::Nvlink) => Some(TopologyScope::Nvlink),
        Ok(v1::Within::Rack) => Some(TopologyScope::Rack),
        Ok(v1::Within::Pod) => Some(TopologyScope::Pod),
        Ok(v1::Within::Spine) => Some(TopologyScope::Spine),
        Err(_) => return Err(DecodeError::unknown("within", within)),
    })
}
