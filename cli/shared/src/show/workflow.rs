//! Renders a workflow: its jobs, their dependencies and the critical path.

use std::collections::{BTreeMap, BTreeSet};

use berth_job::json::summary;
use berth_job::summary::{display_id, run_time_ms, state_code};
use berth_types::{JobId, JobView};
use serde_json::{Value, json};

use super::printer::{CommandOutput, OutputPrinter};
use super::time::duration_text;

/// Returns the job's run time, or its expected run time if that is longer and the job has not ended.
fn duration_ms(job: &JobView, now_ms: u64) -> u64 {
    let elapsed_ms = run_time_ms(job, now_ms);
    if job.state.is_final() {
        elapsed_ms
    } else {
        elapsed_ms.max(job.spec.expected_ms)
    }
}

/// Returns the jobs on the critical path, in order, and its length in milliseconds.
fn critical_path(jobs: &[JobView], now_ms: u64) -> (Vec<JobId>, u64) {
    let mut ends: BTreeMap<JobId, (u64, Option<JobId>)> = BTreeMap::new();
    // A job has a larger id than its dependencies, so id order is a topological order.
    for job in jobs {
        let dependencies = job.spec.starts.after.iter();
        let dependencies = dependencies.filter_map(|d| Some((ends.get(&d.job)?.0, d.job)));
        let latest = dependencies.max();
        let start = latest.map_or(0, |(end, _)| end);
        let end = start + duration_ms(job, now_ms);
        ends.insert(job.id, (end, latest.map(|(_, job)| job)));
    }
    let last = ends.iter().max_by_key(|(_, (end, _))| *end);
    let total = last.map_or(0, |(_, (end, _))| *end);
    let mut path = Vec::new();
    let mut current = last.map(|(job, _)| *job);
    while let Some(job) = current {
        path.push(job);
        current = ends.get(&job).and_then(|(_, predecessor)| *predecessor);
    }
    path.reverse();
    (path, total)
}

/// `jobs` must be sorted by id.
pub fn render(printer: &OutputPrinter, jobs: &[JobView], now_ms: u64) -> CommandOutput {
    let (path, total_ms) = critical_path(jobs, now_ms);
    let on_path: BTreeSet<JobId> = path.iter().copied().collect();
    let name = |id: &JobId| {
        let index = jobs.binary_search_by_key(id, |job| job.id);
        index.map_or_else(|_| id.to_string(), |index| jobs[index].spec.name.clone())
    };
    let rows = jobs.iter().map(|job| {
        let after = job.spec.starts.after.iter();
        let after: Vec<String> = after
            .map(|d| format!("{}:{}", name(&d.job), d.when.name()))
            .collect();
        vec![
            display_id(job),
            job.spec.name.clone(),
            state_code(job.state).to_owned(),
            duration_text(run_time_ms(job, now_ms)),
            if on_path.contains(&job.id) { "*" } else { "" }.to_owned(),
            after.join(", "),
        ]
    });
    let headings = ["JOBID", "NAME", "ST", "TIME", "CRITICAL", "AFTER"];
    let mut text = printer.table(&headings, rows, &["JOBID", "TIME"]);
    let names: Vec<String> = path.iter().map(name).collect();
    text.push_str(&format!(
        "\ncritical path: {} ({})\n",
        names.join(" -> "),
        duration_text(total_ms)
    ));
    let items: Vec<Value> = jobs.iter().map(summary).collect();
    CommandOutput {
        text,
        json: json!({
            "jobs": items,
            "critical_path": path.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "critical_seconds": super::time::seconds(total_ms),
        }),
        names: jobs.iter().map(|job| job.id.to_string()).collect(),
    }
}
