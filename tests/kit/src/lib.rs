//! Test helpers shared by all crates.
//!
//! Owns polling ([`wait`]), the seed count of randomised tests ([`seed_count`]), an S3 server ([`seaweed`]), a proxy
//! that injects faults ([`fault_proxy`]), and EC2 ([`moto`], [`metadata`]). Must not depend on other Berth crates.
//!
//! Start reading at [`wait::until`].

pub mod fault_proxy;
pub mod metadata;
pub mod moto;
pub mod seaweed;
pub mod wait;

/// Returns how many seeds a randomised test tries: `normal`, or `soak` under `make soak`.
pub fn seed_count(normal: u64, soak: u64) -> u64 {
    let is_soak = std::env::var_os("BERTH_SOAK").is_some();
    if is_soak { soak } else { normal }
}
