//! Arrays, dependencies and what tasks are told.

use berth_types::{
    ArraySpec, Axis, Conditions, Dependency, GpuBinding, IndexRange, Indices, JobId, LimitSignal,
    Revision, StartRules, TaskRules, Unmet, When, Within,
};

use super::{DecodeError, list, wire};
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

/// Ranges as they came; whether they make sense is the job's to say.
pub(super) fn indices_from(ranges: Vec<v1::IndexRange>) -> Indices {
    let range = |r: v1::IndexRange| IndexRange {
        first: r.first,
        last: r.last,
        step: r.step.max(1),
    };
    Indices::of_ranges(ranges.into_iter().map(range).collect())
}

impl From<&ArraySpec> for v1::ArraySpec {
    fn from(a: &ArraySpec) -> Self {
        let row = |row: &Vec<String>| v1::axis::Row {
            values: row.clone(),
        };
        let axis = |axis: &Axis| v1::Axis {
            names: axis.names.clone(),
            rows: axis.rows.iter().map(row).collect(),
        };
        Self {
            indices: wire(a.indices.ranges()),
            limit: a.limit,
            max_failures: a.max_failures,
            axes: a.axes.iter().map(axis).collect(),
            part_of: a.part_of.map(|whole| v1::WholeArray {
                id: whole.id.0,
                count: whole.count,
                least: whole.least,
                most: whole.most,
            }),
        }
    }
}

impl TryFrom<v1::ArraySpec> for ArraySpec {
    type Error = DecodeError;

    fn try_from(a: v1::ArraySpec) -> Result<Self, DecodeError> {
        let axis = |axis: v1::Axis| Axis {
            names: axis.names,
            rows: axis.rows.into_iter().map(|row| row.values).collect(),
        };
        Ok(Self {
            indices: indices_from(a.indices),
            limit: a.limit,
            max_failures: a.max_failures,
            axes: a.axes.into_iter().map(axis).collect(),
            part_of: a.part_of.map(|whole| berth_types::array::WholeArray {
                id: JobId(whole.id),
                count: whole.count,
                least: whole.least,
                most: whole.most,
            }),
        })
    }
}

pub(super) fn when_to(when: When) -> i32 {
    let when = match when {
        When::Ok => v1::When::Ok,
        When::Any => v1::When::Any,
        When::Failed => v1::When::Failed,
        When::Started => v1::When::Started,
        When::Each => v1::When::Each,
    };
    when.into()
}

pub(super) fn when_from(when: i32) -> Result<When, DecodeError> {
    match v1::When::try_from(when) {
        Ok(v1::When::Ok) => Ok(When::Ok),
        Ok(v1::When::Any) => Ok(When::Any),
        Ok(v1::When::Failed) => Ok(When::Failed),
        Ok(v1::When::Started) => Ok(When::Started),
        Ok(v1::When::Each) => Ok(When::Each),
        Err(_) => Err(DecodeError::unknown("when", when)),
    }
}

impl From<&Dependency> for v1::Dependency {
    fn from(d: &Dependency) -> Self {
        Self {
            job: d.job.0,
            when: when_to(d.when),
        }
    }
}

impl TryFrom<v1::Dependency> for Dependency {
    type Error = DecodeError;

    fn try_from(d: v1::Dependency) -> Result<Self, DecodeError> {
        Ok(Self {
            job: JobId(d.job),
            when: when_from(d.when)?,
        })
    }
}

impl From<&StartRules> for v1::StartRules {
    fn from(s: &StartRules) -> Self {
        Self {
            after: wire(&s.after),
            hold_if_unmet: s.unmet == Unmet::Hold,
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
            after: list(s.after, "after")?,
            unmet: match s.hold_if_unmet {
                true => Unmet::Hold,
                false => Unmet::End,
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

impl From<&Revision> for v1::Revision {
    fn from(r: &Revision) -> Self {
        Self {
            after: r.after.as_ref().map(|after| v1::revision::Conditions {
                jobs: wire(&after.jobs),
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

impl TryFrom<v1::Revision> for Revision {
    type Error = DecodeError;

    fn try_from(r: v1::Revision) -> Result<Self, DecodeError> {
        let conditions = |after: v1::revision::Conditions| {
            list(after.jobs, "after.jobs").map(|jobs| Conditions {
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
            signal => Some(LimitSignal {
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

pub(super) fn within_to(within: Option<Within>) -> i32 {
    let within = match within {
        None => v1::Within::Unspecified,
        Some(Within::Node) => v1::Within::Node,
        Some(Within::Nvlink) => v1::Within::Nvlink,
        Some(Within::Rack) => v1::Within::Rack,
        Some(Within::Pod) => v1::Within::Pod,
        Some(Within::Spine) => v1::Within::Spine,
    };
    within.into()
}

pub(super) fn within_from(within: i32) -> Result<Option<Within>, DecodeError> {
    Ok(match v1::Within::try_from(within) {
        Ok(v1::Within::Unspecified) => None,
        Ok(v1::Within::Node) => Some(Within::Node),
        Ok(v1::Within::Nvlink) => Some(Within::Nvlink),
        Ok(v1::Within::Rack) => Some(Within::Rack),
        Ok(v1::Within::Pod) => Some(Within::Pod),
        Ok(v1::Within::Spine) => Some(Within::Spine),
        Err(_) => return Err(DecodeError::unknown("within", within)),
    })
}
