//! Jobs that were submitted together: who waits for whom, and which of them decide when all is done.

use std::collections::{BTreeMap, BTreeSet};

use berth_job::json::summary;
use berth_job::summary::{label, run_time_ms, state_code};
use berth_types::{JobId, JobView};
use serde_json::{Value, json};

use super::printer::{Screen, View};
use super::time::span;

/// How long a job has taken, or will.
fn length_ms(job: &JobView, now_ms: u64) -> u64 {
    let so_far = run_time_ms(job, now_ms);
    match job.state.is_final() {
        true => so_far,
        false => so_far.max(job.spec.expected_ms),
    }
}

/// The jobs that all of it takes at least as long as, in their order.
fn critical(jobs: &[JobView], now_ms: u64) -> (Vec<JobId>, u64) {
    let mut ends: BTreeMap<JobId, (u64, Option<JobId>)> = BTreeMap::new();
    // Who comes after another one has a larger id.
    for job in jobs {
        let before = job.spec.starts.after.iter();
        let before = before.filter_map(|d| Some((ends.get(&d.job)?.0, d.job)));
        let latest = before.max();
        let begins = latest.map_or(0, |(end, _)| end);
        let end = begins + length_ms(job, now_ms);
        ends.insert(job.id, (end, latest.map(|(_, job)| job)));
    }
    let last = ends.iter().max_by_key(|(_, (end, _))| *end);
    let total = last.map_or(0, |(_, (end, _))| *end);
    let mut path = Vec::new();
    let mut at = last.map(|(job, _)| *job);
    while let Some(job) = at {
        path.push(job);
        at = ends.get(&job).and_then(|(_, before)| *before);
    }
    path.reverse();
    (path, total)
}

/// `jobs` in the order of their ids.
pub fn view(screen: &Screen, jobs: &[JobView], now_ms: u64) -> View {
    let (path, total_ms) = critical(jobs, now_ms);
    let on_path: BTreeSet<JobId> = path.iter().copied().collect();
    let name = |id: &JobId| {
        let at = jobs.binary_search_by_key(id, |job| job.id);
        at.map_or_else(|_| id.to_string(), |at| jobs[at].spec.name.clone())
    };
    let rows = jobs.iter().map(|job| {
        let after = job.spec.starts.after.iter();
        let after: Vec<String> = after
            .map(|d| format!("{}:{}", name(&d.job), d.when.name()))
            .collect();
        vec![
            label(job),
            job.spec.name.clone(),
            state_code(job.state).to_owned(),
            span(run_time_ms(job, now_ms)),
            if on_path.contains(&job.id) { "*" } else { "" }.to_owned(),
            after.join(", "),
        ]
    });
    let headings = ["JOBID", "NAME", "ST", "TIME", "CRITICAL", "AFTER"];
    let mut text = screen.table(&headings, rows, &["JOBID", "TIME"]);
    let names: Vec<String> = path.iter().map(name).collect();
    text.push_str(&format!(
        "\ncritical path: {} ({})\n",
        names.join(" -> "),
        span(total_ms)
    ));
    let items: Vec<Value> = jobs.iter().map(summary).collect();
    View {
        text,
        value: json!({
            "jobs": items,
            "critical_path": path.iter().map(ToString::to_string).collect::<Vec<_>>(),
            "critical_seconds": super::time::seconds(total_ms),
        }),
        names: jobs.iter().map(|job| job.id.to_string()).collect(),
    }
}
