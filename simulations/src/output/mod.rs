//! Output helpers: atomic file writes, tables, progress bars and Ctrl-C handling.

mod atomic;
mod interrupt;
mod progress;
pub(crate) mod table;

use std::process::ExitCode;

pub use atomic::{OutputError, check_writable, write};
pub(crate) use atomic::{check_report_path, write_json, write_plot};
pub use interrupt::{EXIT_INTERRUPTED, InterruptFlag, until_interrupted};
pub use progress::ProgressReporter;

pub(crate) fn exit_code(has_passed: bool) -> ExitCode {
    if has_passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
