//! Progress of what takes long: a line on standard error, after two seconds and only at a terminal.

use std::io::{IsTerminal, stderr};
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

/// What takes less time than this needs no line.
const PATIENCE: Duration = Duration::from_secs(2);
/// How often the line of a program that runs is renewed.
const TICK: Duration = Duration::from_millis(100);

/// The line. It goes when this is dropped.
pub struct Progress {
    begun: Instant,
    bar: ProgressBar,
}

impl Progress {
    /// Bytes out of a total. `what` is done with them.
    pub(crate) fn of_bytes(what: &'static str) -> Self {
        Self::new(
            what,
            "{msg} {bar:40} {bytes}/{total_bytes}, {elapsed} so far, {eta} to go",
        )
    }

    fn new(what: &'static str, style: &str) -> Self {
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
        let bar = match ProgressStyle::with_template(style) {
            Ok(style) => bar.with_style(style),
            Err(_) => bar,
        };
        Self {
            begun: Instant::now(),
            bar: bar.with_message(what),
        }
    }

    /// So far.
    pub fn at(&self, done: u64, total: u64) {
        self.bar.set_length(total);
        self.bar.set_position(done);
        self.show_if_long();
    }

    fn show_if_long(&self) {
        if self.bar.is_hidden() && self.begun.elapsed() >= PATIENCE && stderr().is_terminal() {
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// Waits for a program that tells nothing of its own progress.
pub fn wait(child: &mut Child, what: &'static str) -> std::io::Result<ExitStatus> {
    let progress = Progress::new(what, "{spinner} {msg}, {elapsed} so far");
    loop {
        if let Some(status) = child.try_wait()? {
            return Ok(status);
        }
        progress.show_if_long();
        progress.bar.tick();
        std::thread::sleep(TICK);
    }
}
