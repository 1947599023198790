//! Renders where the ranks of a running training job spend their time.

use berth_proto::v1::{JobCurves, RankPace, StepBreakdown};
use serde_json::{Value, json};

use super::printer::{OutputPrinter, or_dash};
use crate::console::printable;

/// More ranks are shown only in wide output.
const MAX_ROWS: usize = 16;
const HEADINGS: [&str; 8] = [
    "RANK",
    "NODE",
    "GPU",
    "STEP",
    "COMPUTE",
    "INPUT",
    "WAITING",
    "STRAGGLER",
];
const NUMBERS: [&str; 6] = ["RANK", "GPU", "STEP", "COMPUTE", "INPUT", "WAITING"];

pub fn to_json(job: &JobCurves) -> Value {
    let seconds = |us: u64| us as f64 / 1e6;
    let rank_json = |rank: &RankPace| {
        let part = |part: fn(StepBreakdown) -> u64| rank.breakdown.map(part).map(seconds);
        json!({
            "rank": rank.rank,
            "task": rank.task.unwrap_or(rank.rank),
            "node": Some(&rank.node).filter(|name| !name.is_empty()),
            "gpu": rank.gpu,
            "step": rank.step,
            "step_seconds": rank.step_us.map(seconds),
            "compute_seconds": part(|parts| parts.compute_us),
            "input_seconds": part(|parts| parts.input_us),
            "wait_seconds": part(|parts| parts.wait_us),
            "slow": rank.slow,
        })
    };
    job.ranks.iter().map(rank_json).collect()
}

pub fn unobserved_reason(job: &JobCurves) -> Option<&str> {
    Some(job.unobserved_reason.as_str()).filter(|reason| !reason.is_empty())
}

/// A section for the end of `berth job`; empty if there is nothing to say.
pub fn text(printer: &OutputPrinter, job: &JobCurves) -> String {
    let mut text = String::new();
    for hook in &job.disabled_hooks {
        text += &format!("\nA Python hook is off: {}\n", printable(hook));
    }
    if let Some(reason) = unobserved_reason(job) {
        text += &format!(
            "\nBerth cannot find stragglers in this job: {}\n",
            printable(reason)
        );
    }
    let mut timed = Vec::from_iter(
        job.ranks
            .iter()
            .filter_map(|rank| Some((rank, rank.breakdown?))),
    );
    let count = timed.len();
    if count > MAX_ROWS && !printer.is_wide() {
        timed.sort_by_key(|(rank, _)| rank.slow.is_empty());
        timed.truncate(MAX_ROWS);
    }
    if timed.is_empty() {
        return text;
    }
    let ms = |us: u64| format!("{:.1} ms", us as f64 / 1000.0);
    let rows = timed.iter().map(|(rank, parts)| {
        vec![
            rank.rank.to_string(),
            rank.node.clone(),
            or_dash(rank.gpu.map(|gpu| gpu.to_string())),
            rank.step.to_string(),
            ms(parts.compute_us),
            ms(parts.input_us),
            ms(parts.wait_us),
            rank.slow.clone(),
        ]
    });
    text += "\n";
    text += &printer.table(&HEADINGS, rows, &NUMBERS);
    if timed.len() < count {
        text += &format!(
            "{} of {count} ranks, stragglers first; -o wide shows all\n",
            timed.len()
        );
    }
    text
}
