//! How one field of a message is converted. The field's two types select the conversion.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;

use berth_types::pod_workload::PodWorkload;
use berth_types::{EnvironmentId, Epoch, JobId, MasterId, NodeId, Rank, RequestId};

use super::{DecodeError, decode_u16};

/// A domain type that is sent in a protobuf field of type `W`.
pub(super) trait WireField<W>: Sized {
    type Error: FieldError;

    /// Whether an error in a list of these values names the index.
    const REPORTS_INDEX: bool = true;

    fn to_wire(&self) -> W;

    /// Like `to_wire`, but moves what need not be cloned.
    fn into_wire(self) -> W {
        self.to_wire()
    }

    /// Errors name `path`, which is the field's name within its message.
    fn from_wire(wire: W, path: &dyn Display) -> Result<Self, Self::Error>;
}

/// [`DecodeError`], or [`Infallible`] for a field whose every value is valid.
pub(super) trait FieldError {
    /// Puts `path` in front of the field that the error names.
    fn prefixed(self, path: &dyn Display) -> Self;
}

impl FieldError for DecodeError {
    fn prefixed(self, path: &dyn Display) -> Self {
        self.within(&path.to_string())
    }
}

impl FieldError for Infallible {
    fn prefixed(self, _: &dyn Display) -> Self {
        self
    }
}

impl From<Infallible> for DecodeError {
    fn from(never: Infallible) -> Self {
        match never {}
    }
}

pub(super) fn decode<W, D: WireField<W>>(wire: W, field: &str) -> Result<D, D::Error> {
    D::from_wire(wire, &field)
}

pub(super) fn is_default<D: Default + PartialEq>(value: &D) -> bool {
    *value == D::default()
}

/// Implements `WireField` for types that protobuf carries as they are.
macro_rules! unchanged_fields {
    ($($type:ty $(where $param:ident)?),*) => {$(
        impl$(<$param: Clone>)? WireField<Self> for $type {
            type Error = Infallible;

            fn to_wire(&self) -> Self {
                self.clone()
            }

            fn into_wire(self) -> Self {
                self
            }

            fn from_wire(wire: Self, _: &dyn Display) -> Result<Self, Infallible> {
                Ok(wire)
            }
        }
    )*};
}

unchanged_fields!(bool, i32, i64, u32, u64, f32, f64, String, BTreeMap<String, V> where V);

macro_rules! id_fields {
    ($($id:ident: $wire:ty),*) => {$(
        impl WireField<$wire> for $id {
            type Error = Infallible;

            fn to_wire(&self) -> $wire {
                self.0
            }

            fn from_wire(wire: $wire, _: &dyn Display) -> Result<Self, Infallible> {
                Ok(Self(wire))
            }
        }
    )*};
}

id_fields!(JobId: u64, EnvironmentId: u64, MasterId: u64, Epoch: u32, NodeId: u32, Rank: u32);
id_fields!(RequestId: u64);

impl WireField<String> for PodWorkload {
    type Error = Infallible;

    fn to_wire(&self) -> String {
        self.encode()
    }

    fn from_wire(wire: String, _: &dyn Display) -> Result<Self, Infallible> {
        Ok(wire.into())
    }
}

impl WireField<u32> for u16 {
    type Error = DecodeError;

    const REPORTS_INDEX: bool = false;

    fn to_wire(&self) -> u32 {
        (*self).into()
    }

    fn from_wire(wire: u32, path: &dyn Display) -> Result<Self, DecodeError> {
        // The path is formatted only if there is an error.
        decode_u16(wire, "").map_err(|e| e.prefixed(path))
    }
}

impl<W, D: WireField<W>> WireField<Option<W>> for Option<D> {
    type Error = D::Error;

    fn to_wire(&self) -> Option<W> {
        self.as_ref().map(D::to_wire)
    }

    fn into_wire(self) -> Option<W> {
        self.map(D::into_wire)
    }

    fn from_wire(wire: Option<W>, path: &dyn Display) -> Result<Self, D::Error> {
        wire.map(|wire| D::from_wire(wire, path)).transpose()
    }
}

/// An absent enum is sent as 0, its `Unspecified` value.
impl<D: WireField<i32, Error = DecodeError>> WireField<i32> for Option<D> {
    type Error = DecodeError;

    fn to_wire(&self) -> i32 {
        self.as_ref().map_or(0, D::to_wire)
    }

    fn from_wire(wire: i32, path: &dyn Display) -> Result<Self, DecodeError> {
        if wire == 0 {
            return Ok(None);
        }
        D::from_wire(wire, path).map(Some)
    }
}

impl<W, D: WireField<W>> WireField<Vec<W>> for Vec<D> {
    type Error = D::Error;

    fn to_wire(&self) -> Vec<W> {
        self.iter().map(D::to_wire).collect()
    }

    fn into_wire(self) -> Vec<W> {
        self.into_iter().map(D::into_wire).collect()
    }

    fn from_wire(wire: Vec<W>, path: &dyn Display) -> Result<Self, D::Error> {
        // `collect` would reuse the input's allocation, which has room for at least four items even if it holds one.
        let mut decoded = Vec::with_capacity(wire.len());
        for (i, item) in wire.into_iter().enumerate() {
            decoded.push(if D::REPORTS_INDEX {
                D::from_wire(item, &format_args!("{path}[{i}]"))?
            } else {
                D::from_wire(item, path)?
            });
        }
        Ok(decoded)
    }
}

impl<W, D: WireField<W>> WireField<Vec<W>> for Arc<[D]> {
    type Error = D::Error;

    fn to_wire(&self) -> Vec<W> {
        self.iter().map(D::to_wire).collect()
    }

    fn from_wire(wire: Vec<W>, path: &dyn Display) -> Result<Self, D::Error> {
        Vec::<D>::from_wire(wire, path).map(Self::from)
    }
}

impl<W, D: WireField<W>> WireField<W> for Arc<D> {
    type Error = D::Error;

    fn to_wire(&self) -> W {
        D::to_wire(self)
    }

    fn from_wire(wire: W, path: &dyn Display) -> Result<Self, D::Error> {
        D::from_wire(wire, path).map(Self::new)
    }
}

impl<W, D: WireField<W>> WireField<W> for berth_types::CopyOnWrite<D> {
    type Error = D::Error;

    fn to_wire(&self) -> W {
        D::to_wire(self)
    }

    fn from_wire(wire: W, path: &dyn Display) -> Result<Self, D::Error> {
        D::from_wire(wire, path).map(Self::from)
    }
}

impl<W, D: WireField<W>> WireField<W> for Box<D> {
    type Error = D::Error;

    fn to_wire(&self) -> W {
        D::to_wire(self)
    }

    fn from_wire(wire: W, path: &dyn Display) -> Result<Self, D::Error> {
        D::from_wire(wire, path).map(Self::new)
    }
}
