//! The job as its user writes and reads it, for every front end. PURE: files come in through [`Files`]; variables and the
//! clock through [`jobfile::Submitter`].
//!
//! Owns: job files ([`jobfile`]), [`launchers`], the [`site`] file, times as people write them ([`timestamp`]), and what scripts see of specs and
//! jobs ([`json`], [`yaml`]).
//! Must not know: the wire, masters, terminals, or which front end asks.
//!
//! Start reading at [`jobfile::read`].

mod files;
pub mod jobfile;
pub mod json;
pub mod launchers;
pub mod site;
pub mod summary;
pub mod timestamp;
pub mod usage;
pub mod yaml;

pub use files::{Files, NoFiles};
