//! How gradients are made smaller before ranks exchange them.

use serde::{Deserialize, Serialize};

/// One of PyTorch's hooks for `DistributedDataParallel`. Written to the log: the list is append-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compression {
    /// Half precision.
    Fp16,
    /// Half precision with the range of single precision.
    Bf16,
    /// Factors of low rank (Vogels et al., 2019).
    PowerSgd,
}

impl Compression {
    /// With their names.
    pub const ALL: [(&'static str, Compression); 3] = [
        ("fp16", Compression::Fp16),
        ("bf16", Compression::Bf16),
        ("powersgd", Compression::PowerSgd),
    ];

    /// The one of this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find_map(|(own, found)| (own == name).then_some(found))
    }

    /// As written in job files.
    pub fn name(self) -> &'static str {
        let found = Self::ALL.into_iter().find(|(_, own)| *own == self);
        found.map_or("", |(name, _)| name)
    }
}
