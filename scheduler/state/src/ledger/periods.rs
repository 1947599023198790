//! Allocated time by team and user, for years: by hour while there is room, then by day, then by month.

use std::collections::BTreeMap;
use std::ops::Range;

use berth_types::Period;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{HOUR_MS, MAX_ROWS};
use crate::records::persistent;

/// Thousandths of GPUs and of CPUs, or those times milliseconds.
type Pair = [u64; 2];
/// The GPUs of a [`Pair`], by model.
type ByModel = BTreeMap<String, u64>;

/// By the start of an hour, a day or a month, then team and user.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct PeriodRows {
    #[serde(with = "persistent::map")]
    rows: OrdMap<(u64, String, String), Pair>,
    /// The GPU time of the same rows by model. A list takes less memory than a map.
    #[serde(default, with = "persistent::map")]
    models: OrdMap<(u64, String, String), Vec<(String, u64)>>,
}

/// Hours, days and months. No time is in two of them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Periods {
    levels: [PeriodRows; 3],
    /// Months before this time have been dropped.
    kept_from_ms: u64,
}

fn bucket(level: usize, at_ms: u64) -> Range<u64> {
    match level {
        0 => at_ms - at_ms % HOUR_MS..(at_ms - at_ms % HOUR_MS).saturating_add(HOUR_MS),
        1 => Period::Day.around(at_ms),
        _ => Period::Month.around(at_ms),
    }
}

impl PeriodRows {
    fn within(&self, span: Range<u64>) -> impl Iterator<Item = (&(u64, String, String), &Pair)> {
        let rows = self
            .rows
            .range((span.start, String::new(), String::new())..);
        rows.take_while(move |((start_ms, ..), _)| *start_ms < span.end)
    }
}

impl Periods {
    /// A user of a team has held so much during a span.
    pub(crate) fn book(
        &mut self,
        (team, user): (&str, &str),
        rates: Pair,
        models: &ByModel,
        mut span: Range<u64>,
    ) {
        // A span longer than all kept hours comes from a wrong clock.
        span.start = span
            .start
            .max(span.end.saturating_sub(MAX_ROWS as u64 * HOUR_MS));
        while rates != [0; 2] && !span.is_empty() {
            let end_ms = bucket(0, span.start).end.min(span.end);
            let time = rates.map(|rate| rate.saturating_mul(end_ms - span.start));
            let by_model = models
                .iter()
                .map(|(model, rate)| (model.clone(), rate.saturating_mul(end_ms - span.start)));
            self.add(
                0,
                (span.start, team.to_owned(), user.to_owned()),
                time,
                by_model.collect(),
                MAX_ROWS,
            );
            span.start = end_ms;
        }
    }

    fn add(
        &mut self,
        level: usize,
        (at_ms, team, user): (u64, String, String),
        time: Pair,
        mut by_model: ByModel,
        most: usize,
    ) {
        let span = bucket(level, at_ms);
        let Some(PeriodRows { rows, models }) = self.levels.get_mut(level) else {
            self.kept_from_ms = self.kept_from_ms.max(span.end);
            return;
        };
        let key = (span.start, team, user);
        if !by_model.is_empty() {
            for (model, earlier) in models.remove(&key).unwrap_or_default() {
                let sum = by_model.entry(model).or_default();
                *sum = sum.saturating_add(earlier);
            }
            models.insert(key.clone(), by_model.into_iter().collect());
        }
        let sum = rows.entry(key).or_default();
        *sum = [0, 1].map(|at| sum[at].saturating_add(time[at]));
        if rows.len() > most
            && let Some((oldest, time)) = rows.get_min().cloned()
        {
            rows.remove(&oldest);
            let by_model = models.remove(&oldest).into_iter().flatten().collect();
            self.add(level + 1, oldest, time, by_model, most);
        }
    }

    /// The least span around this one that splits no row.
    pub fn widened(&self, span: Range<u64>) -> Range<u64> {
        let around = |at_ms: u64| {
            let is_kept = |level: &usize| {
                self.levels[*level]
                    .within(bucket(*level, at_ms))
                    .next()
                    .is_some()
            };
            bucket((1..self.levels.len()).rfind(is_kept).unwrap_or(0), at_ms)
        };
        around(span.start.max(self.kept_from_ms)).start..around(span.end.saturating_sub(1)).end
    }

    /// Team, user, GPU model and GPU time within the same rows as [`rows`](Self::rows).
    pub fn model_rows(&self, span: Range<u64>) -> impl Iterator<Item = (&str, &str, &str, u64)> {
        let key = |at_ms| (at_ms, String::new(), String::new());
        let rows = self.levels.iter().flat_map(move |level| {
            level
                .models
                .range(key(span.start)..key(span.end.max(span.start)))
        });
        rows.flat_map(|((_, team, user), models)| {
            models
                .iter()
                .map(move |(model, time)| (&**team, &**user, &**model, *time))
        })
    }

    /// Team, user and time of each row that begins within a span.
    pub fn rows(&self, span: Range<u64>) -> impl Iterator<Item = (&str, &str, Pair)> {
        let rows = self
            .levels
            .iter()
            .flat_map(move |level| level.within(span.clone()));
        rows.map(|((_, team, user), time)| (team.as_str(), user.as_str(), *time))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_widened_span_has_exactly_its_time() {
        let (mut periods, hours) = (Periods::default(), 24 * 2_000);
        for hour in 0..hours {
            periods.add(
                0,
                (hour * HOUR_MS, "t".into(), "u".into()),
                [1, 2],
                [(format!("m{}", hour % 3), 1)].into(),
                50,
            );
        }
        assert!(periods.kept_from_ms > 0);
        for (from, length) in (0..hours - 900)
            .step_by(331)
            .zip([1, 30, 900].into_iter().cycle())
        {
            let span = periods.widened(from * HOUR_MS..(from + length) * HOUR_MS);
            let sum: u64 = periods.rows(span.clone()).map(|(.., time)| time[0]).sum();
            let by_model = periods.model_rows(span.clone()).map(|(.., time)| time);
            assert_eq!(by_model.sum::<u64>(), sum);
            assert_eq!(sum, span.end.saturating_sub(span.start) / HOUR_MS, "{from}");
        }
        let last = (hours - 3) * HOUR_MS..hours * HOUR_MS;
        assert_eq!(periods.widened(last.clone()), last);
    }
}
