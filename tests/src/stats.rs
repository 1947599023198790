//! Latency statistics and table formatting.

use std::time::Duration;

use comfy_table::{CellAlignment, Table, presets};
use serde::Serialize;

/// Durations of a repeated operation.
#[derive(Clone, Debug, Default)]
pub struct LatencySamples {
    sorted: Vec<Duration>,
}

/// Percentiles of [`LatencySamples`], rounded to 0.1 ms.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct LatencySummary {
    pub count: usize,
    pub p50_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

impl LatencySamples {
    pub fn add(&mut self, time: Duration) {
        let index = self.sorted.partition_point(|other| *other <= time);
        self.sorted.insert(index, time);
    }

    /// Returns the nearest-rank quantile, or zero if there are no samples. `fraction` is between 0 and 1.
    pub fn quantile(&self, fraction: f64) -> Duration {
        let rank = (fraction * self.sorted.len() as f64).ceil() as usize;
        let index = rank.saturating_sub(1);
        self.sorted.get(index).copied().unwrap_or_default()
    }

    pub fn summary(&self) -> LatencySummary {
        let ms = |time: Duration| (time.as_secs_f64() * 10_000.0).round() / 10.0;
        LatencySummary {
            count: self.sorted.len(),
            p50_ms: ms(self.quantile(0.5)),
            p99_ms: ms(self.quantile(0.99)),
            max_ms: ms(self.sorted.last().copied().unwrap_or_default()),
        }
    }
}

/// Renders a Markdown table with right-aligned numeric columns.
pub fn format_table(heading: &[&str], rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::ASCII_MARKDOWN)
        .set_header(heading);
    for row in rows {
        table.add_row(row);
    }
    for (index, column) in table.column_iter_mut().enumerate() {
        let mut cells = rows.iter().filter_map(|row| row.get(index));
        if cells.all(|cell| cell.starts_with(|c: char| c.is_ascii_digit())) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.to_string()
}

pub fn format_seconds(time: Duration) -> String {
    format!("{:.2} s", time.as_secs_f64())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_use_nearest_rank() {
        let mut samples = LatencySamples::default();
        assert_eq!(samples.summary().max_ms, 0.0);
        for ms in (1..=100).rev() {
            samples.add(Duration::from_millis(ms));
        }
        let expected = LatencySummary {
            count: 100,
            p50_ms: 50.0,
            p99_ms: 99.0,
            max_ms: 100.0,
        };
        assert_eq!(samples.summary(), expected);
    }
}
