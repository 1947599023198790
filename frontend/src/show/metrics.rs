//! Figures that jobs have reported.

use std::collections::{BTreeMap, BTreeSet};

use berth_proto::v1::{Curve, JobCurves};
use berth_types::JobView;
use serde_json::{Value, json};

use super::{Screen, View};

/// Figures that get a column in a list for people.
const MOST_COLUMNS: usize = 6;

/// With four or five digits that count.
pub fn number(value: f64) -> String {
    match value.abs() {
        size if !size.is_finite() => "NaN".to_owned(),
        size if size < 1e15 && value.fract() == 0.0 => format!("{value}"),
        100.0..1e6 => format!("{value:.1}"),
        0.01..100.0 => format!("{value:.4}"),
        _ => format!("{value:.3e}"),
    }
}

/// The names of the figures that a list shows.
pub(super) fn columns<'j>(screen: &Screen, jobs: &'j [JobView]) -> Vec<&'j str> {
    let elements = jobs.iter().filter(|job| job.element.is_some());
    let names = BTreeSet::from_iter(elements.flat_map(|job| job.figures.keys()));
    let most = if screen.wide() {
        usize::MAX
    } else {
        MOST_COLUMNS
    };
    names.into_iter().take(most).map(String::as_str).collect()
}

/// True if a list leaves figures out.
pub fn has_more(screen: &Screen, jobs: &[JobView]) -> bool {
    let (shown, elements) = (
        columns(screen, jobs),
        jobs.iter().filter(|job| job.element.is_some()),
    );
    let mut names = elements.flat_map(|job| job.figures.keys());
    names.any(|name| !shown.contains(&name.as_str()))
}

/// All that there is of a job over time.
pub fn value(job: &JobCurves) -> Value {
    let curve = |one: &Curve| json!({ "steps": one.steps, "values": one.values });
    let ranks = job.ranks.iter().map(|one| {
        let seconds = one.step_us.map(|us| us as f64 / 1e6);
        json!({ "rank": one.rank, "step": one.step, "step_seconds": seconds, "slow": one.slow })
    });
    let minutes = job.minutes.iter().map(|one| {
        let at = berth_job::timestamp::rfc3339(one.at_ms);
        json!({ "at": at, "requests": one.requests, "missed": one.missed, "ready": one.ready, "forecast": one.forecast })
    });
    json!({
        "figures": Value::from_iter(job.figures.iter().map(|one| (one.name.clone(), curve(one)))),
        "gpu_use": job.gpu_use.as_ref().map(curve),
        "ranks": Vec::from_iter(ranks),
        "minutes": Vec::from_iter(minutes),
    })
}

/// A row for each step.
pub fn table(screen: &Screen, job: &JobCurves) -> View {
    let mut steps = BTreeMap::<u64, Vec<Option<f64>>>::new();
    for (column, curve) in job.figures.iter().enumerate() {
        for (step, value) in curve.steps.iter().zip(&curve.values) {
            let row = steps.entry(*step);
            row.or_insert_with(|| vec![None; job.figures.len()])[column] = Some(*value);
        }
    }
    let names = Vec::from_iter(job.figures.iter().map(|curve| curve.name.clone()));
    let headings = Vec::from_iter(["STEP"].into_iter().chain(names.iter().map(String::as_str)));
    let rows = steps.iter().map(|(step, values)| {
        let cells = values
            .iter()
            .map(|value| value.map(number).unwrap_or_default());
        [step.to_string()].into_iter().chain(cells).collect()
    });
    let points = job.figures.iter().flat_map(|curve| {
        let all = curve.steps.iter().zip(&curve.values);
        all.map(|(step, value)| json!({ "figure": curve.name, "step": step, "value": value }))
    });
    View {
        text: screen.table(&headings, rows, &headings),
        value: json!({ "points": Vec::from_iter(points) }),
        names,
    }
}
