//! A progress bar that appears only for long-running work.

use std::fmt;
use std::io::{IsTerminal, Write, stderr};
use std::time::{Duration, Instant};

use indicatif::{HumanDuration, ProgressBar, ProgressDrawTarget, ProgressState, ProgressStyle};

const SHOW_DELAY: Duration = Duration::from_secs(2);
/// Interval between progress lines when standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(60);
/// Subdivides items, so that the bar also moves during a slow one.
const STEPS_PER_ITEM: u64 = 1_000;

/// Shows progress and the remaining time on standard error: a bar after two seconds, or a line per minute without a
/// terminal.
#[derive(Debug)]
pub struct ProgressReporter {
    started: Instant,
    bar: ProgressBar,
    total: u64,
    unit: String,
    shown: bool,
    lines_printed: u32,
}

impl ProgressReporter {
    /// Creates a hidden bar. `unit` names the items that are counted.
    pub fn new(total: u64, unit: &str) -> Self {
        let length = total.saturating_mul(STEPS_PER_ITEM);
        let bar = ProgressBar::with_draw_target(Some(length), ProgressDrawTarget::hidden());
        let template = format!(
            "{{bar:40}} {{done}}/{total} {unit}, {{elapsed}} so far, {{eta}} to go {{msg}}"
        );
        let done = |state: &ProgressState, out: &mut dyn fmt::Write| {
            // Progress output is best effort.
            let _ = write!(out, "{}", state.pos() / STEPS_PER_ITEM);
        };
        let bar = match ProgressStyle::with_template(&template) {
            Ok(style) => bar.with_style(style.with_key("done", done)),
            Err(_) => bar,
        };
        Self {
            started: Instant::now(),
            bar,
            total,
            unit: unit.to_owned(),
            shown: false,
            lines_printed: 0,
        }
    }

    /// Sets the number of finished items.
    pub fn set_done(&mut self, done: u64) {
        self.set_progress(done as f64);
    }

    /// Sets the progress in items, including fractions of unfinished ones.
    pub fn set_progress(&mut self, done: f64) {
        if !self.shown && self.started.elapsed() >= SHOW_DELAY {
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
            self.shown = true;
        }
        self.bar.set_position((done * STEPS_PER_ITEM as f64) as u64);
        let is_line_due = self.started.elapsed() >= LINE_INTERVAL * (self.lines_printed + 1);
        if is_line_due && !stderr().is_terminal() {
            self.print_line(done);
        }
    }

    fn print_line(&mut self, done: f64) {
        self.lines_printed += 1;
        let total = self.total;
        let elapsed = self.started.elapsed();
        let remaining_ratio = (total as f64 - done).max(0.0) / done;
        let eta = match Duration::try_from_secs_f64(elapsed.as_secs_f64() * remaining_ratio) {
            Ok(eta) => HumanDuration(eta).to_string(),
            // Without any progress, the ratio is not finite.
            Err(_) => "an unknown time".to_owned(),
        };
        let done = done as u64;
        let unit = &self.unit;
        let elapsed = HumanDuration(elapsed);
        // A closed pipe is not an error.
        let _ = writeln!(
            stderr(),
            "{done}/{total} {unit}, {elapsed} so far, {eta} to go"
        );
    }

    /// Sets the text shown after the bar.
    pub fn set_message(&self, message: String) {
        self.bar.set_message(message);
    }
}

impl Drop for ProgressReporter {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}
