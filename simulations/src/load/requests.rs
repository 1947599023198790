//! Loads a request-rate series from an exported table: rows of time and count, counts alone, or one row per request.
//!
//! `layout` works out how the table is written and parses its rows. This module checks them and sums them into steps.

mod layout;

use std::cmp::Ordering;
use std::path::Path;
use std::sync::Arc;

use berth_scaling::TICK_S;
use berth_types::units::approx_duration;

use self::layout::{SeriesLayout, SeriesRow};
use crate::input::{InputError, InputLocation, InputSource, SNIFF_BYTES};

const MAX_BYTES: u64 = 512 << 20;
const MAX_DAYS: f64 = 400.0;
const MIN_SPAN_S: f64 = 3_600.0;
/// Values that rise more than this many times as often as they fall are taken for a counter.
const COUNTER_RISES_PER_FALL: usize = 20;

/// Request counts in equal time steps.
#[derive(Clone, Debug, PartialEq)]
pub struct RequestSeries {
    /// Oldest first.
    pub counts: Vec<f64>,
    pub step_s: f64,
    /// The assumptions made while reading, to show to the user.
    pub notes: Vec<String>,
}

/// Sums the rows into `steps` bins. Also returns the number of bins that have a row.
fn bin_rows(rows: &[SeriesRow], steps: usize, step_s: f64) -> (Vec<f64>, usize) {
    let mut counts = vec![0.0; steps];
    let mut seen = vec![false; steps];
    for row in rows {
        let index = (((row.at_s - rows[0].at_s) / step_s).round() as usize).min(steps - 1);
        counts[index] += row.count;
        seen[index] = true;
    }
    (counts, seen.iter().filter(|seen| **seen).count())
}

fn note_irregularities(gaps: usize, duplicates: usize, step_s: f64, notes: &mut Vec<String>) {
    if gaps > 0 {
        notes.push(format!(
            "{gaps} steps of {step_s} s have no value, and count as zero requests"
        ));
    }
    if duplicates > 0 {
        notes.push(format!(
            "{duplicates} rows share their step of {step_s} s with another, and are added to it"
        ));
    }
}

/// Returns the typical interval between sorted rows, and whether all intervals are equal. The lower quartile is taken
/// as typical, because missing rows lengthen some intervals.
fn spacing(rows: &[SeriesRow]) -> (f64, bool) {
    let steps = rows.windows(2).map(|pair| pair[1].at_s - pair[0].at_s);
    let mut steps = Vec::from_iter(steps.filter(|step| *step > 0.0));
    steps.sort_by(f64::total_cmp);
    let is_even = steps.len() + 1 == rows.len() && steps.first() == steps.last();
    (steps.get(steps.len() / 4).copied().unwrap_or(1.0), is_even)
}

/// Loads a series. `column` names the counts, which are otherwise detected. `step_s` applies if the file has no times.
///
/// # Errors
/// Fails if there are no requests, or the time span is too short or too long.
pub fn load(path: &Path, column: Option<&str>, step_s: f64) -> Result<RequestSeries, InputError> {
    let mut source = InputSource::open(path)?;
    let file = Arc::clone(source.name());
    if source.peek(SNIFF_BYTES)?.contains(&0) {
        return Err(InputLocation::file(&file).error("not a text file", "give a table such as CSV"));
    }
    read(&source.read_text(MAX_BYTES)?, &file, column, step_s)
}

/// Chooses the series' time step, and notes any assumption. Returns `None` if the counts cannot be identified.
fn choose_step_s(
    layout: &SeriesLayout,
    rows: &[SeriesRow],
    default_step_s: f64,
    notes: &mut Vec<String>,
) -> Option<f64> {
    let (typical_s, is_even) = spacing(rows);
    match (layout.time, layout.count) {
        // Single requests do not arrive evenly, so one of the columns must hold counts.
        (_, None) if is_even => None,
        (_, None) => {
            let note = "no column has counts, so each row is one request; --column names one";
            notes.push(note.to_owned());
            Some(TICK_S as f64)
        }
        (None, _) => {
            notes.push(format!(
                "the file has no times, so each row is {default_step_s} s; --step says otherwise"
            ));
            Some(default_step_s)
        }
        _ => Some(typical_s.round().max(1.0)),
    }
}

fn read(
    text: &str,
    file: &Arc<str>,
    column: Option<&str>,
    default_step_s: f64,
) -> Result<RequestSeries, InputError> {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let lines: Vec<_> = text.split(['\n', '\r']).collect();
    let layout = SeriesLayout::detect(&lines, column, file)?;
    let mut notes = Vec::new();
    let (mut rows, empty) = layout.parse_rows(&lines, default_step_s, file, &mut notes)?;
    rows.sort_by(|a, b| a.at_s.total_cmp(&b.at_s));

    let reject = |message: &str, hint: &str| Err(InputLocation::file(file).error(message, hint));
    let Some(step_s) = choose_step_s(&layout, &rows, default_step_s, &mut notes) else {
        let message = "it is not clear which column has the requests";
        return reject(message, "name it with --column");
    };
    let span_s = rows.last().map_or(0.0, |last| last.at_s - rows[0].at_s) + step_s;
    if !(MIN_SPAN_S..=MAX_DAYS * 86_400.0).contains(&span_s) {
        let message = format!("its times span {}", approx_duration((span_s * 1e3) as u64));
        let hint =
            format!("give from an hour to {MAX_DAYS} days, with times in seconds or as dates");
        return reject(&message, &hint);
    }
    if layout.count.is_some() && is_counter(&rows) {
        let message = "its counts only grow, as a counter's do";
        return reject(message, "export the increase of each step instead");
    }

    let (mut counts, filled) = bin_rows(&rows, (span_s / step_s).round() as usize, step_s);
    if let Some(period_s) = layout.rate_period_s {
        let note = rates_to_counts(&mut counts, period_s, step_s);
        notes.push(note);
    }
    if layout.count.is_some() {
        let gaps = counts.len() - filled + empty;
        note_irregularities(gaps, rows.len() - filled, step_s, &mut notes);
    }
    if counts[counts.len() / 2..].iter().all(|count| *count == 0.0) {
        let message = "there is no request in its second half, which is used for evaluation";
        let hint = "cut off the end, or name another column with --column";
        return reject(message, hint);
    }
    Ok(RequestSeries {
        counts,
        step_s,
        notes,
    })
}

/// Returns a note for the user about the conversion.
fn rates_to_counts(counts: &mut [f64], period_s: f64, step_s: f64) -> String {
    for count in counts {
        *count *= step_s / period_s;
    }
    format!(
        "by its name, the column has requests in {period_s} s; rename it if it has a count for each row"
    )
}

/// True if the values look like a cumulative counter, which falls only when its server restarts.
fn is_counter(rows: &[SeriesRow]) -> bool {
    let steps = |order| {
        rows.windows(2)
            .filter(|pair| pair[1].count.total_cmp(&pair[0].count) == order)
            .count()
    };
    steps(Ordering::Greater) > COUNTER_RISES_PER_FALL * steps(Ordering::Less)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `head` and two hours of rows, which `row` formats from the minute `m` and the request count `n`.
    fn read_generated(
        head: &str,
        row: impl Fn(u64, u64) -> String,
    ) -> Result<RequestSeries, InputError> {
        // The counts rise and fall, so that they are not taken for a counter: 1,000, 1,007, 1,003, and so on.
        let rows = (0..120).map(|minute| row(minute, 1_000 + minute * 7 % 11));
        let text = head.to_owned() + &String::from_iter(rows);
        read(&text, &"f".into(), None, 60.0)
    }

    #[test]
    fn export_formats_give_the_same_series() {
        let clean =
            read_generated("start_s,requests\n", |m, n| format!("{},{n}\n", 60 * m)).unwrap();
        assert_eq!(clean.counts.len(), 120);
        assert_eq!(clean.counts[1], 1_007.0);
        assert_eq!(clean.step_s, 60.0);
        assert!(clean.notes.is_empty());

        for other in [
            read_generated("", |m, n| format!("{}\t{n}\r\n\r\n", 60 * m)),
            read_generated("\u{feff}Requests of chat\n\nREQUESTS;Time\n", |m, n| {
                format!("{n},0;01.03.2026 {:02}:{:02}\n;\n", m / 60, m % 60)
            }),
            read_generated("\"Time\",\"sum(increase(x[1m]))\"\n", |m, n| {
                let unix_ms = 1_772_000_000_000 + 60_000 * m;
                format!("{unix_ms},\"1,{:03}\"\r", n - 1_000)
            }),
            read_generated("minute,region,count\n", |m, n| format!("{m},eu,{n}\n")),
            read_generated("requests\n", |_, n| format!("{n}\n")),
        ] {
            let other = other.unwrap();
            assert_eq!((other.counts, other.step_s), (clean.counts.clone(), 60.0));
        }
    }

    #[test]
    fn rate_per_second_is_converted_to_counts() {
        let rate = read_generated("time,sum(rate(x[5m]))\n", |m, n| {
            format!("{},{n}\n", 60 * m)
        });
        assert_eq!(rate.unwrap().counts[1], 60.0 * 1_007.0);
    }

    #[test]
    fn log_of_single_requests_is_counted_per_tick() {
        let log = read_generated("TIMESTAMP,ContextTokens,GeneratedTokens\n", |m, n| {
            let clock = format!("{:02}:{:02}:{:02}", m / 60, m % 60, n % 60);
            format!("2023-11-16 {clock}.97,4,1\n")
        })
        .unwrap();
        assert_eq!(log.counts.iter().sum::<f64>(), 120.0);
        assert_eq!(log.step_s, TICK_S as f64);
    }

    #[test]
    fn points_between_thousands_are_read_with_a_note() {
        let grouped = |n: u64| match n {
            ..1_000 => n.to_string(),
            _ => format!("{}.{:03}", n / 1_000, n % 1_000),
        };
        let series = read_generated("time;requests\n", |m, n| {
            format!("{};{}\n", grouped(60 * m), grouped(n - 5))
        })
        .unwrap();
        assert_eq!(series.counts[..3], [995.0, 1_002.0, 998.0]);
        // Each of the two columns gets a note.
        assert_eq!((series.counts.len(), series.notes.len()), (120, 2));
    }

    #[test]
    fn huge_file_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
        // `set_len` pads with zero bytes, so the file looks like text only if it begins with enough rows.
        for (rows, cause) in [(0, "not a text file"), (1_000, "longer than")] {
            std::fs::write(&file, "60,141\n".repeat(rows)).unwrap();
            file.as_file().set_len(8 << 30).unwrap();
            let error = load(file.path(), None, 60.0).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn implausible_input_is_rejected_with_its_cause() {
        let check = |cause: &str, head: &str, row: fn(u64, u64) -> String| {
            let error = read_generated(head, row).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        };
        check("which column", "t,a,b\n", |m, n| {
            format!("{},{n},1\n", 60 * m)
        });
        check("only grow", "t,n\n", |m, _| format!("{},{m}\n", 60 * m));
        // A counter that is reset once.
        check("only grow", "t,n\n", |m, _| {
            format!("{},{}\n", 60 * m, m % 70)
        });
        check("span", "t,n\n", |m, n| format!("{m},{n}\n"));
        check("not a number of requests", "t,n\n", |m, n| {
            format!("{},-{n}\n", 60 * m)
        });
        check("not a time", "t,n\n", |m, n| {
            format!("3/1/2026 1:{m},{n}\n")
        });
        check("no rows", "", |_, _| "words\n".to_owned());
    }
}
