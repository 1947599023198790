//! Steps: programs that `berth run` and `srun` start in a running job. `docs/design/steps.md` has the design.
//!
//! ```text
//! caller: engine::Step --- link::Link ==(masters, agent: may break)== host::Host --- program
//!                      '-- link::Link ================================ host::Host --- program
//! ```
//!
//! PURE. Must not know the wire, processes, or which command has started a step.

pub mod engine;
pub mod host;
pub mod link;

/// Between SIGTERM and SIGKILL: Slurm's `KillWait`.
pub const GRACE_MS: u64 = 30_000;
/// SIGTERM.
pub const TERM: u32 = 15;
/// SIGKILL.
pub const KILL: u32 = 9;

/// Drops what the receiver already has of `data`, which starts at `offset`: a new connection repeats what may have been lost.
fn unseen(mut data: Vec<u8>, offset: u64, seen_bytes: u64) -> Vec<u8> {
    let seen = usize::try_from(seen_bytes.saturating_sub(offset)).unwrap_or(usize::MAX);
    data.drain(..seen.min(data.len()));
    data
}
