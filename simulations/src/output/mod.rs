//! Output helpers: atomic file writes, progress bars and Ctrl-C handling.

mod atomic;
mod interrupt;
mod progress;

pub use atomic::{OutputError, check_writable, write};
pub(crate) use atomic::{check_report_path, write_plot};
pub use interrupt::{EXIT_INTERRUPTED, InterruptFlag, until_interrupted};
pub use progress::ProgressReporter;
