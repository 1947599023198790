//! Conversions for generations, standbys and gradient compression.

use std::sync::Arc;

use berth_agent_protocol::standby::MAX_RECIPE_BYTES;
use berth_agent_protocol::{PythonImports, StandbyOrder, TaskEvent};
use berth_types::{Generation, GenerationOrder, GradientCompression, MembershipReport, TaskKey};

use super::{DecodeError, decode_u16, required};
use crate::v1;

convert! {
    enum GradientCompression as v1::GradientCompression { Fp16, Bf16, PowerSgd as Powersgd }
    Unspecified => None
}

convert! {
    Generation: TryFrom<v1::Generation> {
        number, members, newcomers, joining, leaving, is_forming, loss, survives, is_full,
        is_final, since_ms, joining_ms, pause_ms,
    }
}

convert! {
    GenerationOrder: TryFrom<v1::GenerationOrder> {
        job, epoch, number, members, address, port, has_loss, is_broken,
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

convert! { field PythonImports as v1::Imports }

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

convert! { StandbyOrder: TryFrom<v1::StandbyOrder> { launch: required, imports, is_planned } }
