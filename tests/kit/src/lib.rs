//! What the tests of all crates share.
//!
//! Owns polling ([`wait`]) and the number of seeds of a run ([`seeds`]). Must not know: anything of Berth.
//!
//! Start reading at [`wait::until`].

pub mod wait;

/// How many seeds a randomised test tries: `usual`, or `soak` under `make soak`.
pub fn seeds(usual: u64, soak: u64) -> u64 {
    std::env::var_os("BERTH_SOAK").map_or(usual, |_| soak)
}
