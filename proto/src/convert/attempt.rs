//! Protobuf conversions for attempts and their tasks.

use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, Epoch, GpuShare, JobId, NodeId, PastAttempt, Rank,
    TaskPhase, TaskPlacement, TaskRecord,
};
use v1::attempt_end::{Failed, GpuFault, Kind as EndKind, Plain};
use v1::task_record::{Assigned, Ended, Phase, Running};

use super::{DecodeError, decode_list, decode_u16, encode_list, required};
use crate::v1;

convert! { GpuShare: TryFrom<v1::GpuShare> { gpu, milligpu } }

convert! { TaskPlacement: TryFrom<v1::TaskPlacement> { rank, group, node, gpus, slice_milligpu } }

impl From<&TaskRecord> for v1::TaskRecord {
    fn from(t: &TaskRecord) -> Self {
        let phase = match t.phase {
            TaskPhase::Assigned => Phase::Assigned(Assigned {}),
            TaskPhase::Running { since_ms } => Phase::Running(Running { since_ms }),
            TaskPhase::Ended { code, at_ms } => Phase::Ended(Ended { code, at_ms }),
        };
        Self {
            placement: Some((&t.placement).into()),
            phase: Some(phase),
        }
    }
}

impl TryFrom<v1::TaskRecord> for TaskRecord {
    type Error = DecodeError;

    fn try_from(t: v1::TaskRecord) -> Result<Self, DecodeError> {
        let phase = match t.phase.ok_or_else(|| DecodeError::missing("phase"))? {
            Phase::Assigned(Assigned {}) => TaskPhase::Assigned,
            Phase::Running(Running { since_ms }) => TaskPhase::Running { since_ms },
            Phase::Ended(Ended { code, at_ms }) => TaskPhase::Ended { code, at_ms },
        };
        Ok(Self {
            placement: required(t.placement, "placement")?,
            phase,
        })
    }
}

convert! { field AttemptEnd as v1::AttemptEnd }

impl From<&AttemptEnd> for v1::AttemptEnd {
    fn from(e: &AttemptEnd) -> Self {
        let kind = match e {
            AttemptEnd::Completed => EndKind::Completed(Plain {}),
            AttemptEnd::Failed { rank, code, reason } => EndKind::Failed(Failed {
                rank: rank.0,
                code: *code,
                reason: reason.clone(),
            }),
            AttemptEnd::NodeLost { node } => EndKind::NodeLost(node.0),
            AttemptEnd::NotStarted { reason } => EndKind::NotStarted(reason.clone()),
            AttemptEnd::Evicted { reason } => EndKind::Evicted(reason.clone()),
            AttemptEnd::Cancelled => EndKind::Cancelled(Plain {}),
            AttemptEnd::TimedOut => EndKind::TimedOut(Plain {}),
            AttemptEnd::GpuFault { node, gpu, reason } => EndKind::GpuFault(GpuFault {
                node: node.0,
                gpu: (*gpu).into(),
                reason: reason.clone(),
            }),
            AttemptEnd::Hung { reason } => EndKind::Hung(reason.clone()),
        };
        Self { kind: Some(kind) }
    }
}

impl TryFrom<v1::AttemptEnd> for AttemptEnd {
    type Error = DecodeError;

    fn try_from(e: v1::AttemptEnd) -> Result<Self, DecodeError> {
        Ok(match e.kind.ok_or_else(|| DecodeError::missing("kind"))? {
            EndKind::Completed(Plain {}) => AttemptEnd::Completed,
            EndKind::Failed(f) => AttemptEnd::Failed {
                rank: Rank(f.rank),
                code: f.code,
                reason: f.reason,
            },
            EndKind::NodeLost(node) => AttemptEnd::NodeLost { node: NodeId(node) },
            EndKind::NotStarted(reason) => AttemptEnd::NotStarted { reason },
            EndKind::Evicted(reason) => AttemptEnd::Evicted { reason },
            EndKind::Cancelled(Plain {}) => AttemptEnd::Cancelled,
            EndKind::TimedOut(Plain {}) => AttemptEnd::TimedOut,
            EndKind::GpuFault(f) => AttemptEnd::GpuFault {
                node: NodeId(f.node),
                gpu: decode_u16(f.gpu, "gpu_fault.gpu")?,
                reason: f.reason,
            },
            EndKind::Hung(reason) => AttemptEnd::Hung { reason },
        })
    }
}

convert! { field Attempt as v1::Attempt }

impl From<&Attempt> for v1::Attempt {
    fn from(a: &Attempt) -> Self {
        let (phase, ending) = match &a.phase {
            AttemptPhase::Starting => (v1::AttemptPhase::Starting, None),
            AttemptPhase::Running => (v1::AttemptPhase::Running, None),
            AttemptPhase::Stopping(end) => (v1::AttemptPhase::Stopping, Some(end.into())),
        };
        Self {
            epoch: a.epoch.0,
            phase: phase.into(),
            ending,
            tasks: encode_list(&a.tasks),
            master_port: a.master_port.into(),
            started_ms: a.started_ms,
            resumed_step: a.resumed_step,
            placed_because: a.placed_because.clone(),
            ports: a.ports.iter().copied().map(u32::from).collect(),
            usage: a.usage.as_deref().map(|usage| (*usage).into()),
            beside: a.shared_with.map(|job| job.0),
            generation: a.generation.as_deref().map(Into::into),
        }
    }
}

impl TryFrom<v1::Attempt> for Attempt {
    type Error = DecodeError;

    fn try_from(a: v1::Attempt) -> Result<Self, DecodeError> {
        let phase = match v1::AttemptPhase::try_from(a.phase) {
            Ok(v1::AttemptPhase::Starting) => AttemptPhase::Starting,
            Ok(v1::AttemptPhase::Running) => AttemptPhase::Running,
            Ok(v1::AttemptPhase::Stopping) => AttemptPhase::Stopping(required(a.ending, "ending")?),
            Ok(v1::AttemptPhase::Unspecified) | Err(_) => {
                return Err(DecodeError::unknown("phase", a.phase));
            }
        };
        Ok(Self {
            epoch: Epoch(a.epoch),
            phase,
            tasks: decode_list(a.tasks, "tasks")?,
            master_port: decode_u16(a.master_port, "master_port")?,
            started_ms: a.started_ms,
            resumed_step: a.resumed_step,
            placed_because: a.placed_because,
            ports: a
                .ports
                .into_iter()
                .map(|port| decode_u16(port, "ports"))
                .collect::<Result<_, _>>()?,
            usage: a.usage.map(|usage| Box::new(usage.into())),
            shared_with: a.beside.map(JobId),
            generation: super::optional(a.generation, "generation")?.map(Box::new),
        })
    }
}

convert! {
    PastAttempt: TryFrom<v1::PastAttempt> |value, wire| {
        epoch, started_ms, ended_ms,
        end: required,
        nodes, usage, shared_with as beside, resumed_step, workers,
    }
    encode {
        gpu_nodes: value.gpus.iter().map(|gpu| gpu.0.0).collect(),
        gpus: value.gpus.iter().map(|gpu| gpu.1.into()).collect(),
    }
    decode {
        gpus: (wire.gpu_nodes.into_iter().zip(wire.gpus))
            .map(|(node, gpu)| Ok((NodeId(node), decode_u16(gpu, "gpus")?)))
            .collect::<Result<_, DecodeError>>()?,
    }
}
