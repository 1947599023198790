//! What the fields of a row say.

use std::borrow::Cow;

use super::columns::Columns;
use super::layout::Layout;
use super::resources::Held;
use crate::input::{InputError, Place, clip};
use crate::load::date::{Moment, moment};

/// Latest time that is believed, in seconds.
const LATEST_S: i64 = 1 << 40;
/// Earliest time that is believed where it is a bare number: a spreadsheet's days since 1900 are smaller.
const EARLIEST_S: i64 = 100_000_000;
/// What an hour that comes twice can hide.
const HOUR_S: i64 = 3_600;
/// Longest value that is shown in full.
const SHOWN: usize = 60;

/// What is wrong with a row.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) column: Option<usize>,
    pub(super) what: String,
    pub(super) hint: Cow<'static, str>,
    /// Whether the row ends before its last column.
    pub(super) is_short: bool,
}

impl Fault {
    pub(super) fn new(column: usize, what: impl Into<String>, hint: &'static str) -> Self {
        Self {
            column: Some(column),
            what: what.into(),
            hint: hint.into(),
            is_short: false,
        }
    }

    pub(super) fn at(self, place: Place, layout: &Layout) -> InputError {
        let names = &layout.columns.names;
        let place = match self.column.and_then(|index| names.get(index)) {
            Some(name) => place.column(name),
            None => place,
        };
        place.error(self.what, self.hint)
    }
}

/// A value, as it can be shown.
pub(super) fn shown(text: &str) -> String {
    let plain: String = text
        .chars()
        .flat_map(|c| match c.is_control() {
            true => c.escape_default().collect::<Vec<_>>(),
            false => vec![c],
        })
        .collect();
    format!("`{}`", clip(&plain, SHOWN))
}

/// The fields of a row.
pub(super) struct Row<'r> {
    pub(super) columns: &'r Columns,
    pub(super) fields: &'r [Cow<'r, str>],
}

impl<'r> Row<'r> {
    pub(super) fn text(&self, column: usize) -> &'r str {
        self.fields.get(column).map_or("", |field| field)
    }

    /// `None` if there is no such time.
    pub(super) fn time(&self, column: usize) -> Result<Option<Moment>, Fault> {
        let text = self.text(column);
        if matches!(text, "" | "Unknown" | "None" | "N/A") {
            return Ok(None);
        }
        let found = match text.parse::<i64>() {
            Ok(unix_s) => (unix_s >= EARLIEST_S).then_some(Moment {
                unix_s,
                ahead_s: None,
            }),
            Err(_) => moment(text),
        };
        match found.filter(|at| (0..LATEST_S).contains(&at.unix_s)) {
            Some(moment) => Ok(Some(moment)),
            None => {
                let what = format!("{} is not a date", shown(text));
                Err(Fault::new(
                    column,
                    what,
                    "such as 2026-01-31T23:59:59, which sacct writes with SLURM_TIME_FORMAT=standard",
                ))
            }
        }
    }

    /// How long the job ran. What Slurm counted goes before the difference of two clocks, which knows neither of
    /// suspensions nor of summer time.
    pub(super) fn run_s(&self, submit: Moment, start: Moment, end: Moment) -> Result<u64, Fault> {
        let columns = self.columns;
        for (column, before, after) in [(columns.start, submit, start), (columns.end, start, end)] {
            if after.unix_s < before.unix_s && !was_put_back(before, after) {
                let what = format!("{} is out of order", shown(self.text(column)));
                let hint = "a job is submitted, starts and ends in this order; correct or drop it";
                return Err(Fault::new(column, what, hint));
            }
        }
        let mut counted = columns.elapsed.iter().flatten();
        if let Some(seconds) = counted.find_map(|column| elapsed_s(self.text(*column))) {
            return Ok(seconds);
        }
        let put_back_s = if end.unix_s < start.unix_s { HOUR_S } else { 0 };
        let between = (end.unix_s - start.unix_s + put_back_s).unsigned_abs();
        let suspended = columns
            .suspended
            .and_then(|column| elapsed_s(self.text(column)));
        Ok(between.saturating_sub(suspended.unwrap_or(0)))
    }

    /// What the user said; 0 if that is not told.
    pub(super) fn limit_s(&self) -> Result<u64, Fault> {
        let Some(column) = self.columns.limit else {
            let minutes = self.columns.limit_minutes.map(|column| self.text(column));
            let minutes = minutes.and_then(|text| text.parse::<u32>().ok());
            return Ok(u64::from(minutes.unwrap_or(0)) * 60);
        };
        let text = self.text(column);
        if matches!(text, "" | "UNLIMITED" | "Partition_Limit" | "INVALID") || text.ends_with('+') {
            return Ok(0);
        }
        elapsed_s(text).ok_or_else(|| {
            let what = format!("{} is not a duration", shown(text));
            Fault::new(
                column,
                what,
                "such as 2-12:00:00 (days-hours:minutes:seconds)",
            )
        })
    }

    /// What was allocated, or asked for where that is not told.
    pub(super) fn held(&self) -> Result<Held, Fault> {
        let columns = self.columns;
        let [allocated, requested] = columns.tres;
        let [gres, requested_gres] = columns.gres;
        let mut held = self.tres(allocated)?;
        let count = |column: Option<usize>| {
            column.map_or(0, |column| self.text(column).parse().unwrap_or(0))
        };
        held.complete(Held {
            cpus: count(columns.cpus),
            nodes: count(columns.nodes),
            ..Held::default()
        });
        if let Some(column) = gres {
            held.complete(Held::of_gres(self.whole(column)?, 1));
        }
        held.complete(self.tres(requested)?);
        if let Some(column) = requested_gres {
            // They are asked for by node.
            held.complete(Held::of_gres(self.whole(column)?, held.nodes.max(1)));
        }
        Ok(held)
    }

    fn tres(&self, column: Option<usize>) -> Result<Held, Fault> {
        let Some(column) = column else {
            return Ok(Held::default());
        };
        let text = self.whole(column)?;
        Held::of_tres(text).ok_or_else(|| {
            let what = format!("{} is not a list of resources", shown(text));
            Fault::new(column, what, "such as cpu=8,mem=64G,node=1,gres/gpu=4")
        })
    }

    /// A text that is not cut off.
    fn whole(&self, column: usize) -> Result<&'r str, Fault> {
        let text = self.text(column);
        match text.ends_with('+') {
            true => {
                let what = format!("{} is cut off", shown(text));
                Err(Fault::new(
                    column,
                    what,
                    "add -P to the command of sacct: without it columns are cut",
                ))
            }
            false => Ok(text),
        }
    }
}

/// Whether the later time only seems to be earlier, since clocks were put back an hour: on a Sunday night, in almost all
/// countries.
fn was_put_back(before: Moment, after: Moment) -> bool {
    const DAY_S: i64 = 24 * HOUR_S;
    // 1970 began on a Thursday.
    let is_sunday = (after.unix_s / DAY_S + 4) % 7 == 0;
    let is_night = after.unix_s % DAY_S < 4 * HOUR_S;
    after.ahead_s.is_none() && is_sunday && is_night && before.unix_s - after.unix_s <= HOUR_S
}

/// Seconds of `[days-]hours:minutes:seconds`, or of a bare number of them.
fn elapsed_s(text: &str) -> Option<u64> {
    if let Ok(seconds) = text.parse::<u64>() {
        return Some(seconds).filter(|seconds| *seconds < LATEST_S.unsigned_abs());
    }
    let (days, clock) = text.split_once('-').unwrap_or(("0", text));
    let mut seconds: u64 = days.parse().ok()?;
    let parts: Vec<&str> = clock.split(':').collect();
    if parts.len() > 3 {
        return None;
    }
    let missing = 3 - parts.len();
    for unit in 0..3 {
        let part = match unit {
            unit if unit < missing => 0,
            unit => {
                let part = parts.get(unit - missing)?;
                part.split('.').next()?.parse().ok()?
            }
        };
        let base = if unit == 0 { 24 } else { 60 };
        seconds = seconds.checked_mul(base)?.checked_add(part)?;
    }
    Some(seconds).filter(|seconds| *seconds < LATEST_S.unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_as_slurm_writes_them() {
        let cases = [
            ("00:00:10", Some(10)),
            ("1-02:03:04", Some(93_784)),
            ("05:00", Some(300)),
            ("12:00:00.123", Some(43_200)),
            ("7200", Some(7_200)),
            ("1:2:3:4", None),
            ("soon", None),
        ];
        for (text, wanted) in cases {
            assert_eq!(elapsed_s(text), wanted, "{text}");
        }
    }
}
