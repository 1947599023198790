//! Loads a request-rate series from an exported table: rows of time and count, counts alone, or one row per request.

use std::cmp::Ordering;
use std::path::Path;
use std::sync::Arc;

use berth_scaling::TICK_S;
use berth_types::units::approx_duration;

use super::date::unix_seconds;
use super::decimal_mark::{
    has_decimal_comma, parse_comma_decimal, parse_point_decimal, with_decimal_comma,
};
use crate::input::{InputError, InputLocation, InputSource, SNIFF_BYTES};

const MAX_BYTES: u64 = 512 << 20;
const MAX_DAYS: f64 = 400.0;
const MIN_SPAN_S: f64 = 3_600.0;
const MAX_COUNT: f64 = 1e15;
/// Longer cells are truncated in errors.
const MAX_SHOWN_CHARS: usize = 40;
/// Values that rise more than this many times as often as they fall are taken for a counter.
const COUNTER_RISES_PER_FALL: usize = 20;
/// Maximum number of lines before the data.
const MAX_HEADER_LINES: usize = 20;
const TIME_WORDS: [&str; 8] = [
    "time", "date", "start", "second", "minute", "stamp", "when", "epoch",
];
const COUNT_WORDS: [&str; 11] = [
    "requests",
    "count",
    "rate",
    "rps",
    "qps",
    "rpm",
    "invocation",
    "value",
    "hits",
    "sum",
    "load",
];
const MISSING_VALUES: [&str; 7] = ["", "nan", "null", "na", "n/a", "-", "undefined"];
const TIME_HINT: &str = "give seconds, or a date such as 2026-03-01 14:05";
const COUNT_HINT: &str = "give plain numbers from 0 on (in Grafana: export without `Formatted data`), \
                          or name another column with --column";

/// Request counts in equal time steps.
#[derive(Clone, Debug, PartialEq)]
pub struct RequestSeries {
    /// Oldest first.
    pub counts: Vec<f64>,
    pub step_s: f64,
    /// The assumptions made while reading, to show to the user.
    pub notes: Vec<String>,
}

struct SeriesRow {
    at_s: f64,
    count: f64,
}

fn split_cells(line: &str, delimiter: u8) -> Vec<String> {
    let cell = |cell: &str| cell.trim().to_owned();
    if !line.contains('"') {
        return line.split(char::from(delimiter)).map(cell).collect();
    }
    let mut reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .delimiter(delimiter)
        .from_reader(line.as_bytes());
    let record = reader
        .records()
        .next()
        .and_then(Result::ok)
        .unwrap_or_default();
    record.iter().map(cell).collect()
}

/// Accepts a comma as the decimal mark or as the thousands separator.
fn parse_number(text: &str) -> Option<f64> {
    let value: f64 = text.parse().ok().or_else(|| parse_formatted(text))?;
    value.is_finite().then_some(value)
}

fn parse_formatted(text: &str) -> Option<f64> {
    let text = text.replace([' ', '\u{a0}', '\u{202f}', '\'', '_'], "");
    let is_in_threes = text.split(',').skip(1).all(|digits| digits.len() == 3);
    let is_comma_decimal = match (text.rfind(','), text.rfind('.')) {
        (Some(comma), Some(point)) => comma > point,
        (Some(_), None) => !is_in_threes || text.starts_with("0,"),
        (None, _) => false,
    };
    if is_comma_decimal {
        parse_comma_decimal(&text)
    } else {
        parse_point_decimal(&text)
    }
}

/// Converts a Unix time in seconds, milliseconds, microseconds or nanoseconds to seconds.
fn normalise_timestamp(value: f64) -> f64 {
    [1e9, 1e6, 1e3]
        .into_iter()
        .find(|unit| value > 1e8 * unit)
        .map_or(value, |unit| value / unit)
}

fn parse_time(text: &str) -> Option<f64> {
    let text = text.trim_end_matches(" UTC");
    parse_number(text)
        .map(normalise_timestamp)
        .or_else(|| Some(unix_seconds(text)? as f64))
}

/// Returns the delimiter and the number of cells per row. Uses a line from the middle, because a title may contain
/// anything.
fn detect_delimiter(lines: &[&str]) -> (u8, usize) {
    let has_digit = |line: &&str| line.contains(|c: char| c.is_ascii_digit());
    let Some(sample) = lines[lines.len() / 2..].iter().copied().find(has_digit) else {
        return (b',', 0);
    };
    for delimiter in *b"\t;|," {
        let width = split_cells(sample, delimiter).len();
        if width > 1 {
            return (delimiter, width);
        }
    }
    let words = split_cells(sample, b' ');
    if words.iter().all(|word| parse_number(word).is_some()) {
        (b' ', words.len())
    } else {
        (b',', 1)
    }
}

/// True if `name` contains `word` at the end of a word, so that `GeneratedTokens` does not match `rate`, nor `country`
/// `count`.
fn has_word(name: &str, word: &str) -> bool {
    name.split(word).skip(1).any(|rest| {
        let after_plural = rest.trim_start_matches('s');
        !after_plural.starts_with(char::is_alphabetic)
    })
}

/// Finds a column other than `except` whose name has one of `words`. Earlier words take precedence.
fn find_column(names: &[String], words: &[&str], except: Option<usize>) -> Option<usize> {
    words.iter().find_map(|word| {
        (0..names.len()).find(|&index| Some(index) != except && has_word(&names[index], word))
    })
}

/// Finds the time column by its name, or else takes the first of several `filled` columns that has no counts.
fn guess_time_column(names: &[String], filled: &[usize]) -> Option<usize> {
    let count = find_column(names, &COUNT_WORDS, None);
    match find_column(names, &TIME_WORDS, None) {
        Some(named) if Some(named) != count => Some(named),
        _ if filled.len() > 1 => filled.iter().copied().find(|&index| Some(index) != count),
        _ => None,
    }
}

/// Finds the count column by its name, or else takes the only `filled` column besides `time`.
fn guess_count_column(names: &[String], filled: &[usize], time: Option<usize>) -> Option<usize> {
    if let Some(named) = find_column(names, &COUNT_WORDS, time) {
        return Some(named);
    }
    let others = Vec::from_iter(filled.iter().copied().filter(|&index| Some(index) != time));
    match others[..] {
        [only] => Some(only),
        _ => None,
    }
}

/// The detected structure of a table.
struct SeriesLayout {
    delimiter: u8,
    time: Option<usize>,
    /// Seconds per unit of the `time` column.
    unit_s: f64,
    /// `None` if each row is one request.
    count: Option<usize>,
    /// The period of the `count` column, if its name suggests a rate.
    per_s: Option<f64>,
    /// Index of the first data line.
    first: usize,
}

/// The period of a column whose name suggests a rate. Prometheus' `rate` is per second.
fn rate_period_s(name: &str) -> Option<f64> {
    let has = |words: &[&str]| words.iter().any(|word| has_word(name, word));
    let spaced = name.replace('_', " ");
    if has(&["rpm"]) || spaced.contains("per min") || name.contains("/min") {
        return Some(60.0);
    }
    let is_per_second =
        has(&["rate", "irate", "rps", "qps"]) || spaced.contains("per sec") || name.ends_with("/s");
    is_per_second.then_some(1.0)
}

/// Seconds per unit of a time column, going by its name.
fn time_unit_s(name: &str) -> f64 {
    let units = [("min", 60.0), ("hour", 3_600.0)];
    let unit = units.into_iter().find(|(unit, _)| name.contains(unit));
    unit.map_or(1.0, |(_, seconds)| seconds)
}

impl SeriesLayout {
    fn detect(lines: &[&str], column: Option<&str>, file: &Arc<str>) -> Result<Self, InputError> {
        let (delimiter, width) = detect_delimiter(lines);
        let is_data = |line: &&str| {
            let cells = split_cells(line, delimiter);
            cells.len() == width && cells.iter().any(|cell| parse_time(cell).is_some())
        };
        let Some(first) = lines.iter().take(MAX_HEADER_LINES).position(is_data) else {
            return Err(InputLocation::file(file).error(
                "no rows with numbers",
                "give a table such as CSV, in which a row has a time and a number of requests: `60,141`",
            ));
        };
        // The header is the last line before the data that has as many cells.
        let names = lines[..first]
            .iter()
            .map(|line| split_cells(&line.to_lowercase(), delimiter))
            .rfind(|names| names.len() == width && names.iter().any(|name| !name.is_empty()))
            .unwrap_or_default();
        let name = |index: usize| names.get(index).map_or("", String::as_str);
        let row = split_cells(lines[first], delimiter);
        let filled: Vec<_> = (0..width)
            .filter(|&index| !row[index].is_empty() || !name(index).is_empty())
            .collect();

        let dated = row.iter().position(|cell| unix_seconds(cell).is_some());
        let time = dated.or_else(|| guess_time_column(&names, &filled));
        let count = match column {
            Some(column) => names.iter().position(|name| *name == column.to_lowercase()),
            None => guess_count_column(&names, &filled, time),
        };
        if let Some(column) = column
            && count.is_none()
        {
            let location = InputLocation::file(file).column(column);
            let hint = format!("the file has: {}", names.join(", "));
            return Err(location.error("this column is missing", hint));
        }
        Ok(Self {
            delimiter,
            time,
            unit_s: match time {
                Some(index) if dated.is_none() => time_unit_s(name(index)),
                _ => 1.0,
            },
            count,
            per_s: count.map(name).and_then(rate_period_s),
            first,
        })
    }

    /// The columns in which `1.011` is 1011. Spreadsheets separate cells by semicolons where the comma is the decimal
    /// mark.
    fn decimal_commas(&self, lines: &[&str]) -> Vec<usize> {
        let rows = lines[self.first..]
            .iter()
            .filter(|line| !line.starts_with('#'));
        let has_comma = |index: &usize| {
            let column = rows
                .clone()
                .filter_map(|line| split_cells(line, self.delimiter).into_iter().nth(*index));
            has_decimal_comma(column, self.delimiter == b';')
        };
        let used = [self.time, self.count].into_iter().flatten();
        used.filter(has_comma).collect()
    }

    /// Returns the rows, and how many of them lack their count.
    fn parse_rows(
        &self,
        lines: &[&str],
        step_s: f64,
        file: &Arc<str>,
        notes: &mut Vec<String>,
    ) -> Result<(Vec<SeriesRow>, usize), InputError> {
        let commas = self.decimal_commas(lines);
        notes.extend(commas.iter().map(|index| {
            format!(
                "column {} is read with `.` between thousands and `,` before decimals",
                index + 1
            )
        }));

        let mut rows = Vec::new();
        let mut empty = 0;
        for (line, text) in (1..).zip(lines).skip(self.first) {
            let cells = split_cells(text, self.delimiter);
            if cells.iter().all(String::is_empty) || text.starts_with('#') {
                continue;
            }
            let cell = |index: usize| cells.get(index).map_or("", String::as_str);
            let grouped = |index: usize| {
                if !commas.contains(&index) {
                    return None;
                }
                with_decimal_comma(cell(index))
            };
            let invalid = |index: usize, kind: &str, hint: &str| {
                let shown = String::from_iter(cell(index).chars().take(MAX_SHOWN_CHARS));
                InputLocation::line(file, line).error(format!("`{shown}` is not a {kind}"), hint)
            };
            let at_s = match self.time {
                Some(index) => {
                    let time = match grouped(index) {
                        Some(number) => Some(normalise_timestamp(number)),
                        None => parse_time(cell(index)),
                    };
                    self.unit_s * time.ok_or_else(|| invalid(index, "time", TIME_HINT))?
                }
                None => rows.len() as f64 * step_s,
            };
            let count = match self.count {
                Some(index) if MISSING_VALUES.contains(&cell(index).to_lowercase().as_str()) => {
                    empty += 1;
                    0.0
                }
                Some(index) => grouped(index)
                    .or_else(|| parse_number(cell(index)))
                    .filter(|count| (0.0..MAX_COUNT).contains(count))
                    .ok_or_else(|| invalid(index, "number of requests", COUNT_HINT))?,
                None => 1.0,
            };
            rows.push(SeriesRow { at_s, count });
        }
        Ok((rows, empty))
    }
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

/// Returns the lower quartile of the intervals between sorted rows, and whether all intervals are equal.
fn spacing(rows: &[SeriesRow]) -> (f64, bool) {
    let steps = rows.windows(2).map(|pair| pair[1].at_s - pair[0].at_s);
    let mut steps = Vec::from_iter(steps.filter(|step| *step > 0.0));
    steps.sort_by(f64::total_cmp);
    let is_even = steps.len() + 1 == rows.len() && steps.first() == steps.last();
    (steps.get(steps.len() / 4).copied().unwrap_or(1.0), is_even)
}

/// Loads a series. `step_s` applies only if the file has no times.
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
    let (typical_s, is_even) = spacing(&rows);
    let step_s = match (layout.time, layout.count) {
        (_, None) if is_even => {
            let message = "it is not clear which column has the requests";
            return reject(message, "name it with --column");
        }
        (_, None) => {
            let note = "no column has counts, so each row is one request; --column names one";
            notes.push(note.to_owned());
            TICK_S as f64
        }
        (None, _) => {
            notes.push(format!(
                "the file has no times, so each row is {default_step_s} s; --step says otherwise"
            ));
            default_step_s
        }
        _ => typical_s.round().max(1.0),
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
    if let Some(per_s) = layout.per_s {
        let note = rates_to_counts(&mut counts, per_s, step_s);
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
fn rates_to_counts(counts: &mut [f64], per_s: f64, step_s: f64) -> String {
    for count in counts {
        *count *= step_s / per_s;
    }
    format!(
        "by its name, the column has requests in {per_s} s; rename it if it has those of each row"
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

        let rate = read_generated("time,sum(rate(x[5m]))\n", |m, n| {
            format!("{},{n}\n", 60 * m)
        });
        assert_eq!(rate.unwrap().counts[1], 60.0 * clean.counts[1]);

        let log = read_generated("TIMESTAMP,ContextTokens,GeneratedTokens\n", |m, n| {
            let clock = format!("{:02}:{:02}:{:02}", m / 60, m % 60, n % 60);
            format!("2023-11-16 {clock}.97,4,1\n")
        })
        .unwrap();
        assert_eq!((log.counts.iter().sum::<f64>(), log.step_s), (120.0, 10.0));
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
        assert_eq!((series.counts.len(), series.notes.len()), (120, 2));
    }

    #[test]
    fn huge_file_is_rejected() {
        let file = tempfile::NamedTempFile::new().unwrap();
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
