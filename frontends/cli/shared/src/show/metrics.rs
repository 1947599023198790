//! Renders the metrics that jobs have reported. The API and the JSON keys call them figures.

use std::collections::{BTreeMap, BTreeSet};

use berth_proto::v1::{Curve, JobCurves};
use berth_types::JobView;
use serde_json::{Value, json};

use super::printer::{CommandOutput, OutputPrinter, or_empty};
use super::ranks;

/// The maximum number of metric columns in a job list, unless the output is wide.
const MAX_COLUMNS: usize = 6;

/// Formats a value with about four or five significant digits.
pub fn format_number(value: f64) -> String {
    match value.abs() {
        magnitude if !magnitude.is_finite() => "NaN".to_owned(),
        // Whole numbers are shown in full while an `f64` holds all of their digits.
        magnitude if magnitude < 1e15 && value.fract() == 0.0 => format!("{value}"),
        100.0..1e6 => format!("{value:.1}"),
        0.01..100.0 => format!("{value:.4}"),
        _ => format!("{value:.3e}"),
    }
}

/// Returns the names of the metrics that array elements have reported.
fn metric_names(jobs: &[JobView]) -> BTreeSet<&str> {
    let elements = jobs.iter().filter(|job| job.element.is_some());
    let names = elements.flat_map(|job| job.metrics.keys());
    names.map(String::as_str).collect()
}

/// Returns the names of the metrics that a job list shows.
pub(super) fn columns<'j>(printer: &OutputPrinter, jobs: &'j [JobView]) -> Vec<&'j str> {
    let mut names = Vec::from_iter(metric_names(jobs));
    if !printer.is_wide() {
        names.truncate(MAX_COLUMNS);
    }
    names
}

/// True if the job list omits some metrics.
pub fn has_hidden_metrics(printer: &OutputPrinter, jobs: &[JobView]) -> bool {
    !printer.is_wide() && metric_names(jobs).len() > MAX_COLUMNS
}

/// Returns all time series of a job as JSON.
pub fn to_json(job: &JobCurves) -> Value {
    let series_json = |series: &Curve| json!({ "steps": series.steps, "values": series.values });
    // A service's traffic and replicas, minute by minute.
    let minutes = job.minutes.iter().map(|minute| {
        json!({
            "at": berth_job::timestamp::rfc3339(minute.at_ms),
            "requests": minute.requests,
            "missed": minute.missed,
            "ready": minute.ready,
            "forecast": minute.forecast,
        })
    });
    json!({
        "figures": Value::from_iter(job.figures.iter().map(|series| (series.name.clone(), series_json(series)))),
        "gpu_use": job.gpu_use.as_ref().map(series_json),
        "ranks": ranks::to_json(job),
        "unobserved_reason": ranks::unobserved_reason(job),
        "disabled_hooks": job.disabled_hooks,
        "minutes": Vec::from_iter(minutes),
    })
}

/// Renders a job's metrics, one row per step.
pub fn table(printer: &OutputPrinter, job: &JobCurves) -> CommandOutput {
    let names = Vec::from_iter(job.figures.iter().map(|series| series.name.clone()));
    let mut by_step = BTreeMap::<u64, Vec<Option<f64>>>::new();
    let mut points = Vec::new();
    for (column, series) in job.figures.iter().enumerate() {
        for (&step, &value) in series.steps.iter().zip(&series.values) {
            let values = by_step
                .entry(step)
                .or_insert_with(|| vec![None; names.len()]);
            values[column] = Some(value);
            points.push(json!({ "figure": series.name, "step": step, "value": value }));
        }
    }

    let mut headings = vec!["STEP"];
    headings.extend(names.iter().map(String::as_str));
    let rows = by_step.into_iter().map(|(step, values)| {
        let mut row = vec![step.to_string()];
        for value in values {
            row.push(or_empty(value.map(format_number)));
        }
        row
    });
    CommandOutput {
        text: printer.table(&headings, rows, &headings),
        json: json!({ "points": points }),
        names,
    }
}
