//! Requests over time, as people export them: a time and a count in each row, counts alone, or a row for each request.

use std::path::Path;
use std::sync::Arc;

use berth_scaling::TICK_S;

use super::date::unix_seconds;
use super::decimal_mark::{has_decimal_comma, with_decimal_comma};
use crate::input::{HEAD, InputError, Place, Source};

const MOST_BYTES: u64 = 512 << 20;
const MOST_DAYS: f64 = 400.0;
const LEAST_S: f64 = 3_600.0;
/// Lines that may come before the figures.
const MOST_HEAD: usize = 20;
const TIMES: [&str; 8] = [
    "time", "date", "start", "second", "minute", "stamp", "when", "epoch",
];
const COUNTS: [&str; 11] = [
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
const MISSING: [&str; 7] = ["", "nan", "null", "na", "n/a", "-", "undefined"];

/// Counts of equal spans of time.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// Oldest first.
    pub counts: Vec<f64>,
    /// Of each.
    pub step_s: f64,
    /// What was assumed.
    pub notes: Vec<String>,
}

fn cells(line: &str, between: u8) -> Vec<String> {
    let cell = |cell: &str| cell.trim().to_owned();
    if !line.contains('"') {
        return line.split(char::from(between)).map(cell).collect();
    }
    let mut reader = csv::ReaderBuilder::new()
        .has_headers(false)
        .delimiter(between)
        .from_reader(line.as_bytes());
    let record = reader
        .records()
        .next()
        .and_then(Result::ok)
        .unwrap_or_default();
    record.iter().map(cell).collect()
}

/// With a comma for decimals, or between thousands.
fn number(text: &str) -> Option<f64> {
    text.parse()
        .ok()
        .or_else(|| {
            let text = text.replace([' ', '\u{a0}', '\u{202f}', '\'', '_'], "");
            let (comma, point) = (text.rfind(','), text.rfind('.'));
            let in_threes =
                text.split(',').skip(1).all(|digits| digits.len() == 3) && !text.starts_with("0,");
            match comma > point && (point.is_some() || !in_threes) {
                true => text.replace('.', "").replace(',', ".").parse().ok(),
                false => text.replace(',', "").parse().ok(),
            }
        })
        .filter(|value: &f64| value.is_finite())
}

/// Seconds, from a timestamp that may be in smaller units.
fn since_1970(value: f64) -> f64 {
    [1e9, 1e6, 1e3]
        .into_iter()
        .find(|unit| value > 1e8 * unit)
        .map_or(value, |unit| value / unit)
}

fn seconds(text: &str) -> Option<f64> {
    let text = text.trim_end_matches(" UTC");
    number(text)
        .map(since_1970)
        .or_else(|| Some(unix_seconds(text)? as f64))
}

/// What stands between cells, and how many a row has. A line from the middle tells, since a title may have anything.
fn separator(lines: &[&str]) -> (u8, usize) {
    let middle = lines
        .iter()
        .skip(lines.len() / 2)
        .find(|line| line.contains(|c: char| c.is_ascii_digit()));
    let between = b"\t;|,"
        .iter()
        .copied()
        .find(|between| middle.is_some_and(|line| cells(line, *between).len() > 1));
    let between = between.unwrap_or(
        if middle.is_some_and(|line| cells(line, b' ').iter().all(|cell| number(cell).is_some())) {
            b' '
        } else {
            b','
        },
    );
    let width = middle.map_or(0, |line| cells(line, between).len());
    (between, width)
}

/// It must end where a word does: `GeneratedTokens` has no rate, and `country` no count.
fn has_word(name: &str, word: &str) -> bool {
    let mut rests = name.split(word).skip(1);
    rests.any(|rest| {
        !rest
            .trim_start_matches('s')
            .starts_with(char::is_alphabetic)
    })
}

/// Which cells say what.
struct Layout {
    between: u8,
    time: Option<usize>,
    /// Seconds of a unit of `time`.
    unit_s: f64,
    /// Each row is one request if there is none.
    count: Option<usize>,
    /// Seconds that a figure of `count` is for, if its name says that it is a rate.
    per_s: Option<f64>,
    /// Index of the first line with figures.
    first: usize,
}

/// Prometheus' `rate` is for a second.
fn per_s(name: &str) -> Option<f64> {
    let has = |words: &[&str]| words.iter().any(|word| has_word(name, word));
    let name = name.replace('_', " ");
    match () {
        () if has(&["rpm"]) || name.contains("per min") || name.contains("/min") => Some(60.0),
        () if has(&["rate", "irate", "rps", "qps"]) || name.contains("per sec") => Some(1.0),
        () => name.ends_with("/s").then_some(1.0),
    }
}

impl Layout {
    fn of(lines: &[&str], wanted: Option<&str>, file: &Arc<str>) -> Result<Self, InputError> {
        let (between, width) = separator(lines);
        let has_figures = |line: &&str| {
            let cells = cells(line, between);
            cells.len() == width && cells.iter().any(|cell| seconds(cell).is_some())
        };
        let Some(first) = lines.iter().take(MOST_HEAD).position(has_figures) else {
            return Err(Place::file(file).error(
                "no rows with numbers",
                "give a table such as CSV, in which a row has a time and a number of requests: `60,141`",
            ));
        };
        let head = lines[..first]
            .iter()
            .rev()
            .map(|line| cells(&line.to_lowercase(), between));
        let mut head =
            head.filter(|names| names.len() == width && names.iter().any(|name| !name.is_empty()));
        let (names, row) = (
            head.next().unwrap_or_default(),
            cells(lines[first], between),
        );
        let named = |words: &[&str], other: Option<usize>| {
            let find = |word: &&str| {
                (0..names.len()).find(|at| has_word(&names[*at], word) && Some(*at) != other)
            };
            words.iter().find_map(find)
        };
        let filled = Vec::from_iter((0..width).filter(|at| {
            !row[*at].is_empty() || names.get(*at).is_some_and(|name| !name.is_empty())
        }));
        let dated = row.iter().position(|cell| unix_seconds(cell).is_some());
        let is_count = |at: &usize| named(&COUNTS, None) == Some(*at);
        let time = dated.or(named(&TIMES, None).filter(|at| !is_count(at)));
        let time = time.or(filled
            .iter()
            .copied()
            .find(|at| filled.len() > 1 && !is_count(at)));
        let others = Vec::from_iter(filled.into_iter().filter(|at| Some(*at) != time));
        let count = match wanted {
            Some(wanted) => Some(
                names
                    .iter()
                    .position(|name| *name == wanted.to_lowercase())
                    .ok_or_else(|| {
                        Place::file(file).column(wanted).error(
                            "this column is missing",
                            format!("the file has: {}", names.join(", ")),
                        )
                    })?,
            ),
            None => named(&COUNTS, time).or(others.first().copied().filter(|_| others.len() == 1)),
        };
        let name = time
            .filter(|_| dated.is_none())
            .and_then(|at| names.get(at))
            .map_or("", String::as_str);
        let unit_s = [("min", 60.0), ("hour", 3_600.0)]
            .into_iter()
            .find(|(unit, _)| name.contains(unit));
        let unit_s = unit_s.map_or(1.0, |(_, seconds)| seconds);
        Ok(Self {
            between,
            time,
            unit_s,
            count,
            per_s: count.and_then(|at| per_s(names.get(at)?)),
            first,
        })
    }

    /// The columns in which `1.011` is 1011. Spreadsheets separate cells by semicolons where the comma is the decimal mark.
    fn decimal_commas(&self, lines: &[&str]) -> Vec<usize> {
        let rows = lines[self.first..]
            .iter()
            .filter(|line| !line.starts_with('#'));
        let has_comma = |at: &usize| {
            let column = rows
                .clone()
                .filter_map(|line| cells(line, self.between).into_iter().nth(*at));
            has_decimal_comma(column, self.between == b';')
        };
        self.time
            .into_iter()
            .chain(self.count)
            .filter(has_comma)
            .collect()
    }

    /// Times and counts, and how many rows had none.
    fn rows(
        &self,
        lines: &[&str],
        step_s: f64,
        file: &Arc<str>,
        notes: &mut Vec<String>,
    ) -> Result<(Vec<(f64, f64)>, usize), InputError> {
        let commas = self.decimal_commas(lines);
        notes.extend(commas.iter().map(|at| {
            format!(
                "column {} is read with `.` between thousands and `,` before decimals",
                at + 1
            )
        }));
        let (mut rows, mut empty) = (Vec::new(), 0);
        for (line, text) in (1..).zip(lines).skip(self.first) {
            let cells = cells(text, self.between);
            if cells.iter().all(String::is_empty) || text.starts_with('#') {
                continue;
            }
            let cell = |at: usize| cells.get(at).map_or("", String::as_str);
            let grouped = |at: usize| commas.contains(&at).then(|| with_decimal_comma(cell(at)))?;
            let wrong = |at: usize, what: &str, hint: &str| {
                let shown = String::from_iter(cell(at).chars().take(40));
                Place::line(file, line).error(format!("`{shown}` is not a {what}"), hint)
            };
            let at_s = match self.time {
                Some(at) => {
                    self.unit_s
                        * grouped(at)
                            .map(since_1970)
                            .or_else(|| seconds(cell(at)))
                            .ok_or_else(|| {
                                wrong(
                                    at,
                                    "time",
                                    "give seconds, or a date such as 2026-03-01 14:05",
                                )
                            })?
                }
                None => rows.len() as f64 * step_s,
            };
            let count = match self.count {
                Some(at) if MISSING.contains(&&*cell(at).to_lowercase()) => {
                    empty += 1;
                    0.0
                }
                Some(at) => (grouped(at).or_else(|| number(cell(at))))
                    .filter(|count| (0.0..1e15).contains(count))
                    .ok_or_else(|| {
                        wrong(
                            at,
                            "number of requests",
                            "give plain numbers from 0 on (in Grafana: export without `Formatted data`), or name another column with --column",
                        )
                    })?,
                None => 1.0,
            };
            rows.push((at_s, count));
        }
        Ok((rows, empty))
    }
}

/// The requests of so many steps, and in how many of them a row lies.
fn binned(rows: &[(f64, f64)], steps: usize, step_s: f64) -> (Vec<f64>, usize) {
    let (mut counts, mut seen) = (vec![0.0; steps], vec![false; steps]);
    for (at_s, count) in rows {
        let at = (((at_s - rows[0].0) / step_s).round() as usize).min(steps - 1);
        (counts[at], seen[at]) = (counts[at] + count, true);
    }
    (counts, seen.iter().filter(|seen| **seen).count())
}

fn oddities(gaps: usize, doubles: usize, step_s: f64) -> impl Iterator<Item = String> {
    [
        (
            gaps,
            format!("steps of {step_s} s have no value, and count as zero requests"),
        ),
        (
            doubles,
            format!("rows share their step of {step_s} s with another, and are added to it"),
        ),
    ]
    .into_iter()
    .filter(|(count, _)| *count > 0)
    .map(|(count, what)| format!("{count} {what}"))
}

/// The usual time between rows that are sorted, and whether it is always the same.
fn spacing(rows: &[(f64, f64)]) -> (f64, bool) {
    let steps = rows.windows(2).map(|two| two[1].0 - two[0].0);
    let mut steps = Vec::from_iter(steps.filter(|step| *step > 0.0));
    steps.sort_by(f64::total_cmp);
    let is_even = steps.len() + 1 == rows.len() && steps.first() == steps.last();
    (steps.get(steps.len() / 4).copied().unwrap_or(1.0), is_even)
}

/// Reads a file. `step_s` is for one without times.
///
/// # Errors
/// If it has no requests, or too short or too long a time.
pub fn load(path: &Path, column: Option<&str>, step_s: f64) -> Result<Series, InputError> {
    let mut source = Source::open(path)?;
    let file = Arc::clone(source.name());
    if source.head(HEAD)?.contains(&0) {
        return Err(Place::file(&file).error("not a text file", "give a table such as CSV"));
    }
    read(&source.text(MOST_BYTES)?, &file, column, step_s)
}

fn read(
    text: &str,
    file: &Arc<str>,
    column: Option<&str>,
    step_s: f64,
) -> Result<Series, InputError> {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
    let lines = Vec::from_iter(text.split(['\n', '\r']));
    let layout = Layout::of(&lines, column, file)?;
    let mut notes = Vec::new();
    let (mut rows, empty) = layout.rows(&lines, step_s, file, &mut notes)?;
    rows.sort_by(|one, other| one.0.total_cmp(&other.0));
    let refuse = |what: String, hint: &str| Err(Place::file(file).error(what, hint));
    let (first_s, (usual_s, is_even)) = (rows.first().map_or(0.0, |row| row.0), spacing(&rows));
    let step_s = match (layout.time, layout.count) {
        (_, None) if is_even => {
            let what = "it is not clear which column has the requests";
            return refuse(what.into(), "name it with --column");
        }
        (_, None) => {
            notes.push(
                "no column has counts, so each row is one request; --column names one".to_owned(),
            );
            TICK_S as f64
        }
        (None, _) => {
            notes.push(format!(
                "the file has no times, so each row is {step_s} s; --step says otherwise"
            ));
            step_s
        }
        _ => usual_s.round().max(1.0),
    };
    let span_s = rows.last().map_or(0.0, |row| row.0 - first_s) + step_s;
    if !(LEAST_S..=MOST_DAYS * 86_400.0).contains(&span_s) {
        let what = format!(
            "its times span {}",
            berth_types::units::duration((span_s * 1e3) as u64)
        );
        return refuse(
            what,
            &format!("give from an hour to {MOST_DAYS} days, with times in seconds or as dates"),
        );
    }
    if layout.count.is_some() && only_grows(&rows) {
        let what = "its counts only grow, as a counter's do";
        return refuse(what.into(), "export the increase of each step instead");
    }
    let (mut counts, filled) = binned(&rows, (span_s / step_s).round() as usize, step_s);
    let per_s = layout.per_s;
    notes.extend(per_s.map(|per_s| from_rates(&mut counts, per_s, step_s)));
    if layout.count.is_some() {
        notes.extend(oddities(
            counts.len() - filled + empty,
            rows.len() - filled,
            step_s,
        ));
    }
    if counts[counts.len() / 2..].iter().all(|count| *count == 0.0) {
        let what = "there is no request in its second half, which is used for evaluation";
        let hint = "cut off the end, or name another column with --column";
        return refuse(what.into(), hint);
    }
    Ok(Series {
        counts,
        step_s,
        notes,
    })
}

/// Returns a note on what it has done.
fn from_rates(counts: &mut [f64], per_s: f64, step_s: f64) -> String {
    counts.iter_mut().for_each(|count| *count *= step_s / per_s);
    format!(
        "by its name, the column has requests in {per_s} s; rename it if it has those of each row"
    )
}

/// A counter falls only when its server starts again.
fn only_grows(rows: &[(f64, f64)]) -> bool {
    let steps = |wanted| {
        let pairs = rows.windows(2);
        pairs
            .filter(|two| two[1].1.total_cmp(&two[0].1) == wanted)
            .count()
    };
    steps(std::cmp::Ordering::Greater) > 20 * steps(std::cmp::Ordering::Less)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(head: &str, row: impl Fn(u64, u64) -> String) -> Result<Series, InputError> {
        let rows = (0..120).map(|minute| row(minute, 1_000 + minute * 7 % 11));
        read(
            &(head.to_owned() + &String::from_iter(rows)),
            &"f".into(),
            None,
            60.0,
        )
    }

    #[test]
    fn the_same_requests_are_read_however_they_were_saved() {
        let clean = of("start_s,requests\n", |m, n| format!("{},{n}\n", 60 * m)).unwrap();
        assert_eq!(
            (
                clean.counts.len(),
                clean.step_s,
                clean.counts[1],
                clean.notes.len()
            ),
            (120, 60.0, 1_007.0, 0)
        );
        for other in [
            of("", |m, n| format!("{}\t{n}\r\n\r\n", 60 * m)),
            of("\u{feff}Requests of chat\n\nREQUESTS;Time\n", |m, n| {
                format!("{n},0;01.03.2026 {:02}:{:02}\n;\n", m / 60, m % 60)
            }),
            of("\"Time\",\"sum(increase(x[1m]))\"\n", |m, n| {
                format!(
                    "{},\"1,{:03}\"\r",
                    1_772_000_000_000 + 60_000 * m,
                    n - 1_000
                )
            }),
            of("minute,region,count\n", |m, n| format!("{m},eu,{n}\n")),
            of("requests\n", |_, n| format!("{n}\n")),
        ] {
            let other = other.unwrap();
            assert_eq!((other.counts, other.step_s), (clean.counts.clone(), 60.0));
        }
        let rate = of("time,sum(rate(x[5m]))\n", |m, n| {
            format!("{},{n}\n", 60 * m)
        });
        assert_eq!(rate.unwrap().counts[1], 60.0 * clean.counts[1]);
        let log = of("TIMESTAMP,ContextTokens,GeneratedTokens\n", |m, n| {
            format!(
                "2023-11-16 {:02}:{:02}:{:02}.97,4,1\n",
                m / 60,
                m % 60,
                n % 60
            )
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
        let series = of("time;requests\n", |m, n| {
            format!("{};{}\n", grouped(60 * m), grouped(n - 5))
        })
        .unwrap();
        assert_eq!(series.counts[..3], [995.0, 1_002.0, 998.0]);
        assert_eq!((series.counts.len(), series.notes.len()), (120, 2));
    }

    #[test]
    fn a_huge_file_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (rows, cause) in [(0, "not a text file"), (1_000, "longer than")] {
            std::fs::write(&file, "60,141\n".repeat(rows)).unwrap();
            file.as_file().set_len(8 << 30).unwrap();
            let error = load(file.path(), None, 60.0).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn what_cannot_be_meant_is_refused_with_its_cause() {
        for (read, cause) in [
            (
                of("t,a,b\n", |m, n| format!("{},{n},1\n", 60 * m)),
                "which column",
            ),
            (of("t,n\n", |m, _| format!("{},{m}\n", 60 * m)), "only grow"),
            (
                of("t,n\n", |m, _| format!("{},{}\n", 60 * m, m % 70)),
                "only grow",
            ),
            (of("t,n\n", |m, n| format!("{m},{n}\n")), "span"),
            (
                of("t,n\n", |m, n| format!("{},-{n}\n", 60 * m)),
                "not a number of requests",
            ),
            (
                of("t,n\n", |m, n| format!("3/1/2026 1:{m},{n}\n")),
                "not a time",
            ),
            (of("", |_, _| "words\n".to_owned()), "no rows"),
        ] {
            let error = read.unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
