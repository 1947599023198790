//! Conversions for generations, standbys and gradient compression.

use std::sync::Arc;

use berth_agent_protocol::standby::MAX_RECIPE_BYTES;
use berth_agent_protocol::{PythonImports, StandbyOrder, TaskEvent};
use berth_types::{
    Epoch, Generation, GenerationOrder, GradientCompression, JobId, MembershipReport, Rank, TaskKey,
};

use super::{DecodeError, decode_u16, optional, required};
use crate::v1;

fn encode_ranks(ranks: &[Rank]) -> Vec<u32> {
    ranks.iter().map(|rank| rank.0).collect()
}

fn decode_ranks(ranks: Vec<u32>) -> Vec<Rank> {
    ranks.into_iter().map(Rank).collect()
}

pub(super) fn encode_compression(compression: Option<GradientCompression>) -> i32 {
    i32::from(match compression {
        None => v1::GradientCompression::Unspecified,
        Some(GradientCompression::Fp16) => v1::GradientCompression::Fp16,
        Some(GradientCompression::Bf16) => v1::GradientCompression::Bf16,
        Some(GradientCompression::PowerSgd) => v1::GradientCompression::Powersgd,
    })
}

pub(super) fn decode_compression(value: i32) -> Result<Option<GradientCompression>, DecodeError> {
    match v1::GradientCompression::try_from(value) {
        Ok(v1::GradientCompression::Unspecified) => Ok(None),
        Ok(v1::GradientCompression::Fp16) => Ok(Some(GradientCompression::Fp16)),
        Ok(v1::GradientCompression::Bf16) => Ok(Some(GradientCompression::Bf16)),
        Ok(v1::GradientCompression::Powersgd) => Ok(Some(GradientCompression::PowerSgd)),
        Err(_) => Err(DecodeError::unknown("gradient_compression", value)),
    }
}

impl From<&Generation> for v1::Generation {
    fn from(g: &Generation) -> Self {
        Self {
            number: g.number,
            members: encode_ranks(&g.members),
            newcomers: g.newcomers,
            joining: encode_ranks(&g.joining),
            leaving: encode_ranks(&g.leaving),
            is_forming: g.is_forming,
            loss: g.loss.as_ref().map(Into::into),
            survives: g.survives,
            is_full: g.is_full,
            is_final: g.is_final,
            since_ms: g.since_ms,
            joining_ms: g.joining_ms,
            pause_ms: g.pause_ms,
        }
    }
}

impl TryFrom<v1::Generation> for Generation {
    type Error = DecodeError;

    fn try_from(g: v1::Generation) -> Result<Self, DecodeError> {
        Ok(Self {
            number: g.number,
            members: decode_ranks(g.members),
            newcomers: g.newcomers,
            joining: decode_ranks(g.joining),
            leaving: decode_ranks(g.leaving),
            is_forming: g.is_forming,
            loss: optional(g.loss, "loss")?,
            survives: g.survives,
            is_full: g.is_full,
            is_final: g.is_final,
            since_ms: g.since_ms,
            joining_ms: g.joining_ms,
            pause_ms: g.pause_ms,
        })
    }
}

impl From<&GenerationOrder> for v1::GenerationOrder {
    fn from(o: &GenerationOrder) -> Self {
        Self {
            job: o.job.0,
            epoch: o.epoch.0,
            number: o.number,
            members: encode_ranks(&o.members),
            address: o.address.clone(),
            port: o.port.into(),
            has_loss: o.has_loss,
            is_broken: o.is_broken,
        }
    }
}

impl TryFrom<v1::GenerationOrder> for GenerationOrder {
    type Error = DecodeError;

    fn try_from(o: v1::GenerationOrder) -> Result<Self, DecodeError> {
        Ok(Self {
            job: JobId(o.job),
            epoch: Epoch(o.epoch),
            number: o.number,
            members: decode_ranks(o.members),
            address: o.address,
            port: decode_u16(o.port, "port")?,
            has_loss: o.has_loss,
            is_broken: o.is_broken,
        })
    }
}

pub(super) fn encode_membership(key: &TaskKey, membership: &MembershipReport) -> v1::Membership {
    v1::Membership {
        key: Some(key.into()),
        generation: membership.generation,
        port: membership.port.into(),
        survives: membership.survives,
        pause_ms: membership.pause_ms,
    }
}

pub(super) fn decode_membership(m: v1::Membership) -> Result<TaskEvent, DecodeError> {
    let membership = MembershipReport {
        generation: m.generation,
        port: decode_u16(m.port, "membership.port")?,
        survives: m.survives,
        pause_ms: m.pause_ms,
    };
    Ok(TaskEvent::Membership(
        required(m.key, "membership.key")?,
        membership,
    ))
}

impl From<&PythonImports> for v1::Imports {
    fn from(i: &PythonImports) -> Self {
        Self {
            python: i.python.clone(),
            recipe: i.recipe.clone(),
        }
    }
}

impl TryFrom<v1::Imports> for PythonImports {
    type Error = DecodeError;

    fn try_from(v1::Imports { python, recipe }: v1::Imports) -> Result<Self, DecodeError> {
        match python.len() + recipe.len() {
            ..=MAX_RECIPE_BYTES => Ok(Self { python, recipe }),
            bytes => Err(DecodeError::new(
                "recipe",
                format!("{bytes} bytes"),
                format!("at most {MAX_RECIPE_BYTES}"),
            )),
        }
    }
}

pub(super) fn encode_imports(key: &TaskKey, imports: &PythonImports) -> v1::TaskImports {
    v1::TaskImports {
        key: Some(key.into()),
        imports: Some(imports.into()),
    }
}

pub(super) fn decode_imports(i: v1::TaskImports) -> Result<TaskEvent, DecodeError> {
    let imports = Arc::new(required(i.imports, "imports.imports")?);
    Ok(TaskEvent::Imports(required(i.key, "imports.key")?, imports))
}

impl From<&StandbyOrder> for v1::StandbyOrder {
    fn from(o: &StandbyOrder) -> Self {
        Self {
            launch: Some((&o.launch).into()),
            imports: o.imports.as_deref().map(Into::into),
            is_planned: o.is_planned,
        }
    }
}

impl TryFrom<v1::StandbyOrder> for StandbyOrder {
    type Error = DecodeError;

    fn try_from(o: v1::StandbyOrder) -> Result<Self, DecodeError> {
        Ok(Self {
            launch: required(o.launch, "launch")?,
            imports: optional(o.imports, "imports")?.map(Arc::new),
            is_planned: o.is_planned,
        })
    }
}
