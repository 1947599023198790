//! The id by which logs name a submission.

use std::fmt;
use std::hash::Hasher;

use serde::{Deserialize, Serialize};

/// A digest of a submission's idempotency key. The key itself stays out of logs, because launchers' secrets derive from
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId(pub u64);

impl RequestId {
    /// SipHash-2-4 of the empty message under `key`, which is one-way and far cheaper than SHA-256.
    #[allow(deprecated)] // The result of its successor may change between Rust versions.
    pub fn from_key(key: u128) -> Self {
        Self(std::hash::SipHasher::new_with_keys(key as u64, (key >> 64) as u64).finish())
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_id_matches_siphashs_reference_vector() {
        let id = RequestId::from_key(0x0f0e_0d0c_0b0a_0908_0706_0504_0302_0100);
        assert_eq!(id.to_string(), "726fdb47dd0e0e31");
    }
}
