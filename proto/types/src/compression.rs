//! Gradient compression methods for data-parallel training.

use serde::{Deserialize, Serialize};

/// One of PyTorch's communication hooks for `DistributedDataParallel`. Stored in the log, so variants are append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GradientCompression {
    /// Half precision.
    Fp16,
    /// Half precision with the range of single precision.
    Bf16,
    /// Low-rank approximation (Vogels et al., 2019).
    PowerSgd,
}

impl GradientCompression {
    /// All methods with their names.
    pub const ALL: [(&'static str, Self); 3] = [
        (Self::Fp16.name(), Self::Fp16),
        (Self::Bf16.name(), Self::Bf16),
        (Self::PowerSgd.name(), Self::PowerSgd),
    ];

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find_map(|(candidate, method)| (candidate == name).then_some(method))
    }

    /// The name used in job files.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Fp16 => "fp16",
            Self::Bf16 => "bf16",
            Self::PowerSgd => "powersgd",
        }
    }
}
