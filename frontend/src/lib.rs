//! What the front ends in the `berth` binary share: its own commands, Slurm's commands and the web UI's server.
//!
//! Owns: the global flags and the cluster that they name ([`context`]), errors and exit codes ([`failure`]), tables and JSON ([`show`]),
//! the driver of [`step`]s, the [`pmi`] and [`pmix`] servers, and what job files may read of this host ([`submitter`]).
//! Must not know: which commands there are; how masters decide, store or replicate anything.
//!
//! Start reading at [`context::Context`].

pub mod backup;
pub mod console;
pub mod context;
pub mod failure;
pub mod pmi;
pub mod pmix;
pub mod process;
pub mod reservation;
pub mod show;
pub mod step;
pub mod submitter;
pub mod upload;
pub mod values;
pub mod whatif;
