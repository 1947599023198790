//! Renders the goodput ledger, which breaks allocated GPU time down by what it was spent on.

use std::cmp::Reverse;

use berth_job::json::usage_value;
use berth_types::{GoodputLedger, GoodputReport, JobLedger, MeasuredUsage, TimeClass};
use serde_json::{Map, Value, json};

use super::printer::{CommandOutput, OutputPrinter};
use super::service::{key_table, key_usage_json};
use super::time::{bytes_text, rfc3339};
use super::usage;

/// One GPU-second in the ledger's unit, milli-GPU-milliseconds.
const GPU_SECOND: f64 = 1e6;
/// The number of loss classes in a report row. Wide output shows all of them.
const MAX_LOSSES_SHOWN: usize = 3;

fn description(class: TimeClass) -> &'static str {
    match class {
        TimeClass::Assembly => "waiting for all ranks to start",
        TimeClass::Startup => "initialising, before the first step",
        TimeClass::Productive => "useful work (goodput)",
        TimeClass::Checkpoint => "saving checkpoints",
        TimeClass::Rework => "work that had to be done again",
        TimeClass::Straggling => "waiting for a straggler",
        TimeClass::Hung => "no rank made progress",
        TimeClass::Idle => "allocated, with nothing running",
        TimeClass::Failed => "work lost when the job failed",
    }
}

/// Renders `berth job ID --ledger`.
pub fn for_job(printer: &OutputPrinter, ledger: &JobLedger) -> CommandOutput {
    let allocated = ledger.classes.total();
    let rows = ledger.classes.classes().map(|(class, time)| {
        let hours = hours(time);
        let share = percent(time, allocated);
        vec![
            class.as_str().into(),
            hours,
            share,
            description(class).into(),
        ]
    });
    let total_row = vec![
        "held".into(),
        hours(allocated),
        percent(allocated, allocated),
        String::new(),
    ];
    let mut text = printer.table(
        &["CLASS", "GPU-HOURS", "SHARE", "WHAT"],
        rows.chain([total_row]),
        &["GPU-HOURS", "SHARE"],
    );
    if ledger.borrowed > 0 {
        let borrowed = hours(ledger.borrowed);
        text.push_str(&format!(
            "\n{borrowed} GPU-hours were borrowed, and do not count towards quota or fair share\n"
        ));
    }
    if ledger.unsaved > 0 {
        let unsaved = hours(ledger.unsaved);
        text.push_str(&format!(
            "\n{unsaved} GPU-hours are not checkpointed yet: stopping the job now would lose them\n"
        ));
    }
    CommandOutput {
        text,
        json: json!({
            "job": ledger.job.to_string(),
            "held_gpu_seconds": gpu_seconds(allocated),
            "gpu_seconds": by_class(&ledger.classes),
            "lent_gpu_seconds": gpu_seconds(ledger.borrowed),
            "unsaved_gpu_seconds": gpu_seconds(ledger.unsaved),
        }),
        names: vec![ledger.job.to_string()],
    }
}

/// Renders `berth report`.
pub fn report(printer: &OutputPrinter, report: &GoodputReport) -> CommandOutput {
    let mut total = report.others;
    report.rows.iter().for_each(|row| total.add(&row.classes));
    let mut used = MeasuredUsage::default();
    report.rows.iter().for_each(|row| used.add(&row.usage));
    let mut headings = vec!["QUEUE", "USER", "GPU-HOURS", "GOODPUT"];
    headings.extend(USAGE_HEADINGS);
    let classes = TimeClass::ALL.map(|class| class.as_str().to_uppercase());
    if printer.is_wide() {
        headings.extend(classes.iter().map(String::as_str));
    } else {
        headings.push("LOST TO");
    }
    let user_rows = report
        .rows
        .iter()
        .map(|row| (&*row.queue, &*row.user, &row.classes, row.usage));
    let others = (report.others.total() > 0).then_some((
        "(others)",
        "",
        &report.others,
        MeasuredUsage::default(),
    ));
    let rows = user_rows.chain(others).chain([("(all)", "", &total, used)]);
    let rows = rows.map(|(queue, user, time, used)| {
        let mut row = vec![queue.to_owned(), user.to_owned()];
        row.extend([
            hours(time.total()),
            percent(time[TimeClass::Productive], time.total()),
        ]);
        row.extend(usage_cells(&used));
        if printer.is_wide() {
            row.extend(time.classes().map(|(_, part)| percent(part, time.total())))
        } else {
            row.push(main_losses(time))
        }
        row
    });
    let right_aligned: Vec<&str> = headings[2..]
        .iter()
        .copied()
        .filter(|h| *h != "LOST TO")
        .collect();
    let table = printer.table(&headings, rows, &right_aligned);
    let from = rfc3339(report.from_ms);
    let to = rfc3339(report.to_ms);
    CommandOutput {
        text: format!(
            "from {from} to {to}\n\n{table}{}",
            key_table(printer, &report.keys)
        ),
        json: json!({
            "from": from,
            "to": to,
            "held_gpu_seconds": gpu_seconds(total.total()),
            "goodput": goodput(&total),
            "gpu_seconds": by_class(&total),
            "usage": usage_value(Some(&used)),
            "rows": report.rows.iter().map(|row| json!({
                "queue": row.queue,
                "user": row.user,
                "held_gpu_seconds": gpu_seconds(row.classes.total()),
                "goodput": goodput(&row.classes),
                "gpu_seconds": by_class(&row.classes),
                "usage": usage_value(Some(&row.usage)),
            })).collect::<Vec<_>>(),
            "keys": Vec::from_iter(report.keys.iter().map(key_usage_json)),
        }),
        names: report.rows.iter().map(|row| row.user.clone()).collect(),
    }
}

const USAGE_HEADINGS: [&str; 5] = ["GPU UTIL", "GPU MEMORY", "ENERGY", "CPU-HOURS", "CPU UTIL"];

fn usage_cells(used: &MeasuredUsage) -> [String; 5] {
    let cpu_hours = (used.task_ms > 0).then(|| format!("{:.3}", used.held_cpu_ms as f64 / 3.6e6));
    [
        usage::percent(used.utilisation()),
        used.gpu_mem_mean_bytes().map_or("-".to_owned(), bytes_text),
        usage::energy(used.energy_mj),
        cpu_hours.unwrap_or("-".to_owned()),
        usage::percent(used.cpu_utilisation()),
    ]
}

/// Formats the largest losses, such as `rework 4.0%, startup 1.2%`.
fn main_losses(ledger: &GoodputLedger) -> String {
    let is_loss = |(class, time): &(TimeClass, u64)| *class != TimeClass::Productive && *time > 0;
    let mut losses: Vec<(TimeClass, u64)> = ledger.classes().filter(is_loss).collect();
    losses.sort_by_key(|(_, time)| Reverse(*time));
    let largest = losses.iter().take(MAX_LOSSES_SHOWN);
    let parts = largest.map(|(class, time)| {
        let share = percent(*time, ledger.total());
        format!("{} {share}", class.as_str())
    });
    parts.collect::<Vec<_>>().join(", ")
}

fn by_class(ledger: &GoodputLedger) -> Value {
    let classes = ledger.classes();
    let entries =
        classes.map(|(class, time)| (class.as_str().to_owned(), json!(gpu_seconds(time))));
    Value::Object(Map::from_iter(entries))
}

/// Returns the productive fraction of the allocated time, or `None` if nothing was allocated.
fn goodput(ledger: &GoodputLedger) -> Option<f64> {
    let allocated = ledger.total();
    (allocated > 0).then(|| ledger[TimeClass::Productive] as f64 / allocated as f64)
}

fn gpu_seconds(time: u64) -> f64 {
    time as f64 / GPU_SECOND
}

fn hours(time: u64) -> String {
    format!("{:.3}", gpu_seconds(time) / 3_600.0)
}

fn percent(part: u64, whole: u64) -> String {
    match whole {
        0 => "-".into(),
        _ => format!("{:.1}%", 100.0 * part as f64 / whole as f64),
    }
}
