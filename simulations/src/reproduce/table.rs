//! The report table: measured values, their references and the allowed tolerances.

use std::fmt;
use std::io::{self, Write};

use serde::Serialize;

use crate::output::table::markdown_header;

#[derive(Clone, Debug, Serialize)]
pub struct ReportRow {
    /// One of `openb`, `sia`, `queues`, `speed`, `preemption`, `datasets` and `conservation`.
    #[serde(rename = "of")]
    pub experiment: &'static str,
    /// A label with the workload, policy and quantity.
    #[serde(rename = "what")]
    pub metric: String,
    /// `None` if the measurement failed.
    pub measured: Option<f64>,
    /// The published value, or an upper bound.
    pub reference: Option<f64>,
    #[serde(rename = "band")]
    pub tolerance: MetricTolerance,
    /// The difference from the reference, in the unit of the tolerance.
    #[serde(rename = "off")]
    pub deviation: Option<f64>,
    pub verdict: RowVerdict,
    /// Why the values differ, or why the measurement failed.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remark: String,
}

/// The allowed difference between a measured value and its reference.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MetricTolerance {
    /// A difference in the metric's own unit.
    #[serde(rename = "points")]
    Absolute(f64),
    /// A fraction of the reference.
    #[serde(rename = "share")]
    Relative(f64),
    /// The reference is an upper bound.
    AtMost,
    /// The value is only informational.
    #[serde(rename = "told")]
    Unchecked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum RowVerdict {
    Pass,
    Fail,
    #[serde(rename = "told")]
    Unchecked,
}

impl ReportRow {
    /// Compares `measured` with `reference` and records the verdict.
    pub fn new(
        experiment: &'static str,
        metric: String,
        measured: f64,
        reference: Option<f64>,
        tolerance: MetricTolerance,
    ) -> Self {
        let deviation = reference.and_then(|reference| match tolerance {
            MetricTolerance::Absolute(_) | MetricTolerance::AtMost => Some(measured - reference),
            MetricTolerance::Relative(_) | MetricTolerance::Unchecked => {
                (reference != 0.0).then(|| measured / reference - 1.0)
            }
        });
        let verdict = match (tolerance, deviation) {
            (MetricTolerance::Unchecked, _) => RowVerdict::Unchecked,
            (_, Some(deviation)) if tolerance.allows(deviation) => RowVerdict::Pass,
            _ => RowVerdict::Fail,
        };
        Self {
            experiment,
            metric,
            measured: Some(measured),
            reference,
            tolerance,
            deviation,
            verdict,
            remark: String::new(),
        }
    }

    /// Creates a row that fails if `measured` exceeds `bound`.
    pub fn at_most(experiment: &'static str, metric: String, measured: f64, bound: f64) -> Self {
        Self::new(
            experiment,
            metric,
            measured,
            Some(bound),
            MetricTolerance::AtMost,
        )
    }

    /// Creates an informational row without a reference.
    pub fn unchecked(experiment: &'static str, metric: String, measured: f64) -> Self {
        Self::new(
            experiment,
            metric,
            measured,
            None,
            MetricTolerance::Unchecked,
        )
    }

    /// Creates a failing row for a measurement that could not be made.
    pub fn failed(experiment: &'static str, metric: String, error: String) -> Self {
        Self {
            experiment,
            metric,
            measured: None,
            reference: None,
            tolerance: MetricTolerance::Unchecked,
            deviation: None,
            verdict: RowVerdict::Fail,
            remark: error,
        }
    }

    #[must_use]
    pub fn with_remark(mut self, remark: &str) -> Self {
        remark.clone_into(&mut self.remark);
        self
    }
}

impl MetricTolerance {
    fn allows(self, deviation: f64) -> bool {
        match self {
            MetricTolerance::Absolute(max) | MetricTolerance::Relative(max) => {
                deviation.abs() <= max
            }
            MetricTolerance::AtMost => deviation <= 0.0,
            MetricTolerance::Unchecked => true,
        }
    }
}

impl fmt::Display for MetricTolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MetricTolerance::Absolute(max) => write!(f, "± {max}"),
            MetricTolerance::Relative(max) => write!(f, "± {:.0} %", max * 100.0),
            MetricTolerance::AtMost => f.write_str("at most"),
            MetricTolerance::Unchecked => f.write_str("-"),
        }
    }
}

pub fn write_markdown(rows: &[ReportRow], out: &mut dyn Write) -> io::Result<()> {
    let number = |value: Option<f64>| match value {
        None => "-".to_owned(),
        Some(value) if value.abs() >= 1_000.0 => format!("{value:.0}"),
        Some(value) => format!("{value:.3}"),
    };
    let header = markdown_header(&[
        "experiment",
        "metric",
        "measured",
        "reference",
        "tolerance",
        "deviation",
        "",
    ]);
    write!(out, "{header}")?;
    for row in rows {
        let deviation = match (row.tolerance, row.deviation) {
            (_, None) => "-".to_owned(),
            (MetricTolerance::Relative(_) | MetricTolerance::Unchecked, Some(deviation)) => {
                format!("{:+.1} %", deviation * 100.0)
            }
            (_, Some(deviation)) => format!("{deviation:+.3}"),
        };
        let verdict = match row.verdict {
            RowVerdict::Pass => "pass",
            RowVerdict::Fail => "FAIL",
            RowVerdict::Unchecked => "",
        };
        let needs_separator = !verdict.is_empty() && !row.remark.is_empty();
        let separator = if needs_separator { ": " } else { "" };
        writeln!(
            out,
            "| {} | {} | {} | {} | {} | {deviation} | {verdict}{separator}{} |",
            row.experiment,
            row.metric,
            number(row.measured),
            number(row.reference),
            row.tolerance,
            row.remark,
        )?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn verdict_follows_tolerance() {
        use MetricTolerance::{Absolute, AtMost, Relative, Unchecked};
        for (measured, reference, tolerance, verdict) in [
            (95.1, Some(95.0), Absolute(0.2), RowVerdict::Pass),
            (95.3, Some(95.0), Absolute(0.2), RowVerdict::Fail),
            (0.95, Some(1.0), Relative(0.051), RowVerdict::Pass),
            (0.90, Some(1.0), Relative(0.05), RowVerdict::Fail),
            (1.0, Some(1.1), AtMost, RowVerdict::Pass),
            (1.2, Some(1.1), AtMost, RowVerdict::Fail),
            // A checked value fails without a reference.
            (1.0, None, Absolute(1.0), RowVerdict::Fail),
            (1.0, None, Unchecked, RowVerdict::Unchecked),
        ] {
            let row = ReportRow::new("x", String::new(), measured, reference, tolerance);
            assert_eq!(row.verdict, verdict, "{row:?}");
        }
    }
}
