//! The goodput ledger: what GPU time was for.

use std::cmp::Reverse;

use berth_job::json::usage_value;
use berth_types::{JobLedger, Ledger, Report, TimeClass, Usage};
use serde_json::{Map, Value, json};

use super::printer::{Screen, View};
use super::service::{key_table, key_value};
use super::time::{bytes, rfc3339};
use super::usage;

/// Thousandths of a GPU times milliseconds in one GPU-second.
const GPU_SECOND: f64 = 1e6;
/// Losses that a row of a report names; wide output has them all.
const MAIN_LOSSES: usize = 3;

fn meaning(class: TimeClass) -> &'static str {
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

/// `berth job ID --ledger`.
pub fn of_job(screen: &Screen, ledger: &JobLedger) -> View {
    let held = ledger.classes.held();
    let rows = (ledger.classes.classes()).map(|(class, time)| {
        let (hours, share) = (hours(time), percent(time, held));
        vec![class.as_str().into(), hours, share, meaning(class).into()]
    });
    let sum = vec![
        "held".into(),
        hours(held),
        percent(held, held),
        String::new(),
    ];
    let mut text = screen.table(
        &["CLASS", "GPU-HOURS", "SHARE", "WHAT"],
        rows.chain([sum]),
        &["GPU-HOURS", "SHARE"],
    );
    if ledger.lent > 0 {
        let lent = hours(ledger.lent);
        text.push_str(&format!(
            "\n{lent} GPU-hours were borrowed, and do not count towards quota or fair share\n"
        ));
    }
    if ledger.unsaved > 0 {
        let unsaved = hours(ledger.unsaved);
        text.push_str(&format!(
            "\n{unsaved} GPU-hours are not checkpointed yet: stopping the job now would lose them\n"
        ));
    }
    View {
        text,
        value: json!({
            "job": ledger.job.to_string(),
            "held_gpu_seconds": gpu_seconds(held),
            "gpu_seconds": by_class(&ledger.classes),
            "lent_gpu_seconds": gpu_seconds(ledger.lent),
            "unsaved_gpu_seconds": gpu_seconds(ledger.unsaved),
        }),
        names: vec![ledger.job.to_string()],
    }
}

/// `berth report`.
pub fn report(screen: &Screen, report: &Report) -> View {
    let mut all = report.others;
    report.rows.iter().for_each(|row| all.add(&row.classes));
    let mut used = Usage::default();
    report.rows.iter().for_each(|row| used.add(&row.usage));
    let mut headings = vec!["QUEUE", "USER", "GPU-HOURS", "GOODPUT"];
    headings.extend(USED);
    let classes = TimeClass::ALL.map(|class| class.as_str().to_uppercase());
    if screen.wide() {
        headings.extend(classes.iter().map(String::as_str));
    } else {
        headings.push("LOST TO");
    }
    let named = report
        .rows
        .iter()
        .map(|row| (&*row.queue, &*row.user, &row.classes, row.usage));
    let others =
        (report.others.held() > 0).then_some(("(others)", "", &report.others, Usage::default()));
    let rows = named.chain(others).chain([("(all)", "", &all, used)]);
    let rows = rows.map(|(queue, user, time, used)| {
        let mut row = vec![queue.to_owned(), user.to_owned()];
        row.extend([
            hours(time.held()),
            percent(time[TimeClass::Productive], time.held()),
        ]);
        row.extend(used_cells(&used));
        match screen.wide() {
            true => row.extend(time.classes().map(|(_, part)| percent(part, time.held()))),
            false => row.push(main_losses(time)),
        }
        row
    });
    let right: Vec<&str> = headings[2..]
        .iter()
        .copied()
        .filter(|h| *h != "LOST TO")
        .collect();
    let table = screen.table(&headings, rows, &right);
    let (from, to) = (rfc3339(report.from_ms), rfc3339(report.to_ms));
    View {
        text: format!(
            "from {from} to {to}\n\n{table}{}",
            key_table(screen, &report.keys)
        ),
        value: json!({
            "from": from,
            "to": to,
            "held_gpu_seconds": gpu_seconds(all.held()),
            "goodput": goodput(&all),
            "gpu_seconds": by_class(&all),
            "usage": usage_value(Some(&used)),
            "rows": report.rows.iter().map(|row| json!({
                "queue": row.queue,
                "user": row.user,
                "held_gpu_seconds": gpu_seconds(row.classes.held()),
                "goodput": goodput(&row.classes),
                "gpu_seconds": by_class(&row.classes),
                "usage": usage_value(Some(&row.usage)),
            })).collect::<Vec<_>>(),
            "keys": Vec::from_iter(report.keys.iter().map(key_value)),
        }),
        names: report.rows.iter().map(|row| row.user.clone()).collect(),
    }
}

const USED: [&str; 5] = ["GPU UTIL", "GPU MEMORY", "ENERGY", "CPU-HOURS", "CPU UTIL"];

fn used_cells(used: &Usage) -> [String; 5] {
    let cpu_hours = (used.task_ms > 0).then(|| format!("{:.3}", used.held_cpu_ms as f64 / 3.6e6));
    [
        usage::percent(used.utilisation()),
        used.gpu_mem_mean_bytes().map_or("-".to_owned(), bytes),
        usage::energy(used.energy_mj),
        cpu_hours.unwrap_or("-".to_owned()),
        usage::percent(used.cpu_utilisation()),
    ]
}

/// Such as `rework 4.0%, startup 1.2%`.
fn main_losses(ledger: &Ledger) -> String {
    let lost = |(class, time): &(TimeClass, u64)| *class != TimeClass::Productive && *time > 0;
    let mut losses: Vec<(TimeClass, u64)> = ledger.classes().filter(lost).collect();
    losses.sort_by_key(|(_, time)| Reverse(*time));
    let told = losses.iter().take(MAIN_LOSSES);
    let told = told.map(|(class, time)| {
        let share = percent(*time, ledger.held());
        format!("{} {share}", class.as_str())
    });
    told.collect::<Vec<_>>().join(", ")
}

fn by_class(ledger: &Ledger) -> Value {
    let classes = ledger.classes();
    let named = classes.map(|(class, time)| (class.as_str().to_owned(), json!(gpu_seconds(time))));
    Value::Object(Map::from_iter(named))
}

/// Share of the time that was productive; none if nothing was held.
fn goodput(ledger: &Ledger) -> Option<f64> {
    let held = ledger.held();
    (held > 0).then(|| ledger[TimeClass::Productive] as f64 / held as f64)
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
