//! Slurm 24.11's words: its options and scripts become Berth's jobs and steps, and Berth's views are printed in its formats.
//!
//! PURE: no I/O, no clock, no unseeded randomness, no threads, ordered containers only. Time is an argument.
//!
//! Must not know: the wire, processes, and where a job fits, which masters decide.
//!
//! Start reading at [`options`], then [`job`] and [`step`]; [`show`] has the formats, and [`import`] reads a site's files.

pub mod commands;
pub mod dependency;
pub mod environment;
pub mod error_messages;
pub mod import;
pub mod job;
pub mod options;
pub mod partition;
mod pbs_lsf;
pub mod script;
pub mod settings;
pub mod show;
pub mod signal;
pub mod step;
pub mod values;
pub mod verbose;
pub mod warnings;

/// The release that is followed.
pub const VERSION: &str = "24.11.5";

/// Why a command does nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// Each line goes behind `COMMAND: error: `, unless it is bare.
    pub text: String,
    /// The exit code.
    pub code: u8,
    /// Slurm prints this one as it is.
    pub is_bare: bool,
}

impl Refusal {
    /// Something cannot be done.
    pub fn new(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            code: 1,
            is_bare: false,
        }
    }

    /// An option has a value that cannot be read.
    pub fn invalid(option: &str) -> Self {
        Self::usage(format!("Invalid --{option} specification"))
    }

    /// The options are wrong.
    pub fn usage(text: impl Into<String>) -> Self {
        Self {
            code: 255,
            ..Self::new(text)
        }
    }

    /// A text without the command's name.
    pub fn bare(text: impl Into<String>) -> Self {
        Self {
            is_bare: true,
            ..Self::new(text)
        }
    }
}
