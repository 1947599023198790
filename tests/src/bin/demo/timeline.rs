//! The demo's output: timestamped progress lines, and a final table of measurements.

use std::time::{Duration, Instant};

use berth_tests::stats;

#[derive(Debug)]
pub(crate) struct DemoTimeline {
    started: Instant,
    rows: Vec<Vec<String>>,
}

impl DemoTimeline {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            rows: Vec::new(),
        }
    }

    /// Prints a message with the time since the demo started.
    pub(crate) fn log(&self, message: &str) {
        println!("[{:>6.1} s] {message}", self.elapsed().as_secs_f64());
    }

    /// Adds a row to the final table.
    pub(crate) fn record(&mut self, label: &str, value: impl ToString) {
        self.rows.push(vec![label.to_owned(), value.to_string()]);
    }

    pub(crate) fn record_duration(&mut self, label: &str, time: Duration) {
        self.record(label, stats::format_seconds(time));
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Renders the measurements recorded so far.
    pub(crate) fn table(&self) -> String {
        stats::format_table(&["measured", "value"], &self.rows)
    }
}
