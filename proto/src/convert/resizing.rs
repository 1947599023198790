//! Conversions for elastic training: generations (the successive sets of an attempt's workers), standby processes and
//! gradient compression.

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
        number, members, newcomers, joining, leaving, is_forming, loss, survives_loss as survives,
        refuses_newcomers as is_full,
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
        survives: membership.survives_loss,
        pause_ms: membership.pause_ms,
    }
}

pub(super) fn decode_membership(wire: v1::Membership) -> Result<TaskEvent, DecodeError> {
    let membership = MembershipReport {
        generation: wire.generation,
        port: decode_u16(wire.port, "membership.port")?,
        survives_loss: wire.survives,
        pause_ms: wire.pause_ms,
    };
    let key = required(wire.key, "membership.key")?;
    Ok(TaskEvent::Membership(key, membership))
}

convert! { field PythonImports as v1::Imports }

impl From<&PythonImports> for v1::Imports {
    fn from(imports: &PythonImports) -> Self {
        Self {
            python: imports.python.clone(),
            recipe: imports.recipe.clone(),
        }
    }
}

impl TryFrom<v1::Imports> for PythonImports {
    type Error = DecodeError;

    fn try_from(v1::Imports { python, recipe }: v1::Imports) -> Result<Self, DecodeError> {
        let bytes = python.len() + recipe.len();
        if bytes > MAX_RECIPE_BYTES {
            let hint = format!("at most {MAX_RECIPE_BYTES}");
            return Err(DecodeError::new("recipe", format!("{bytes} bytes"), hint));
        }
        Ok(Self { python, recipe })
    }
}

pub(super) fn encode_imports(key: &TaskKey, imports: &PythonImports) -> v1::TaskImports {
    v1::TaskImports {
        key: Some(key.into()),
        imports: Some(imports.into()),
    }
}

pub(super) fn decode_imports(wire: v1::TaskImports) -> Result<TaskEvent, DecodeError> {
    let imports = Arc::new(required(wire.imports, "imports.imports")?);
    let key = required(wire.key, "imports.key")?;
    Ok(TaskEvent::Imports(key, imports))
}

convert! { StandbyOrder: TryFrom<v1::StandbyOrder> { launch: required, imports, is_planned } }
