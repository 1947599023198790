//! From a job as it was written to what its tasks run.
//!
//! A leader calls [`fill`] for each attempt: parameters and the job's variables go into commands, `env` and paths, and the
//! launcher's template is put around the commands. Whoever takes a job in calls [`faults`], which also judges what would result.
//!
//! PURE. Must not know: any framework, job files, the log. `apply` never calls it, so its rules need no cluster version.

mod job;
mod launcher;
pub mod placeholder;
mod prefix;
mod resume;
pub mod roles;
mod shell;
mod typos;
mod validation;
mod values;
mod workflow;

pub use job::{Filled, Instance, PORT, fill, fill_view, pasted, with_port};
pub use shell::{is_shell_text, shell_text};
pub use validation::{faults, needs_filling, unsplit, url_fault};
pub use values::{JOB_VARIABLES, MAX_FILLED_BYTES};
pub use workflow::workflow_faults;
