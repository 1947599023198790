//! Works out how an exported table of requests is written (delimiter, header, columns, units and decimal marks), and
//! parses its rows.

use std::sync::Arc;

use crate::input::{InputError, InputLocation};
use crate::load::date::unix_seconds;
use crate::load::decimal_mark::{
    has_decimal_comma, parse_comma_decimal, parse_point_decimal, with_decimal_comma,
};

const MAX_COUNT: f64 = 1e15;
/// Longer cells are truncated in errors.
const MAX_SHOWN_CHARS: usize = 40;
/// Maximum number of lines before the data.
const MAX_HEADER_LINES: usize = 20;
/// Words that identify a column by its name, in order of precedence.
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
const COUNT_HINT: &str = "give plain numbers, 0 or more (in Grafana: export without `Formatted data`), \
                          or name another column with --column";

pub(super) struct SeriesRow {
    pub(super) at_s: f64,
    pub(super) count: f64,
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

/// Parses a number with separators, such as `1 011,5` or `1'011.5`.
fn parse_formatted(text: &str) -> Option<f64> {
    let text = text.replace([' ', '\u{a0}', '\u{202f}', '\'', '_'], "");
    let is_in_threes = text.split(',').skip(1).all(|digits| digits.len() == 3);
    // If both marks occur, the last is the decimal mark. Commas alone separate thousands wherever they can.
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

/// Converts a Unix time in seconds, milliseconds, microseconds or nanoseconds to seconds. Takes the finest unit that
/// gives more than 10^8 s, a date in 1973.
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
    // Spaces are delimiters only between numbers, because a date and its time contain one too.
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
pub(super) struct SeriesLayout {
    delimiter: u8,
    /// The index of the time column; `None` if rows are simply consecutive steps.
    pub(super) time: Option<usize>,
    /// Seconds per unit of the `time` column.
    unit_s: f64,
    /// The index of the count column; `None` if each row is one request.
    pub(super) count: Option<usize>,
    /// The period of the `count` column, if its name suggests a rate.
    pub(super) rate_period_s: Option<f64>,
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
    /// `column` is the name of the count column, if the user gave one.
    pub(super) fn detect(
        lines: &[&str],
        column: Option<&str>,
        file: &Arc<str>,
    ) -> Result<Self, InputError> {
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
        // A column with neither a name nor a value comes from a stray delimiter.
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
            rate_period_s: count.map(name).and_then(rate_period_s),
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
    pub(super) fn parse_rows(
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
