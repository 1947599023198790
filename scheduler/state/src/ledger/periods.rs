//! Keeps years of allocated time by team and user. Old hourly rows are merged into days, and those into months.

use std::collections::BTreeMap;
use std::ops::Range;

use berth_types::CalendarPeriod;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::{HOUR_MS, MAX_ROWS};
use crate::records::persistent;

/// Thousandths of GPUs and of CPUs, or those times milliseconds.
type GpuCpuPair = [u64; 2];
/// The GPUs of a [`GpuCpuPair`], by model.
type GpusByModel = BTreeMap<String, u64>;

/// Rows keyed by the start of an hour, a day or a month, then by team and user.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct PeriodRows {
    #[serde(with = "persistent::map")]
    rows: OrdMap<(u64, String, String), GpuCpuPair>,
    /// The GPU time of the same rows by model. A list takes less memory than a map.
    #[serde(default, with = "persistent::map")]
    models: OrdMap<(u64, String, String), Vec<(String, u64)>>,
}

/// Allocated time at three resolutions: hours, days and months. No time is counted at two of them.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct UsageHistory {
    levels: [PeriodRows; 3],
    /// Months before this time have been dropped.
    kept_from_ms: u64,
}

fn bucket(level: usize, at_ms: u64) -> Range<u64> {
    match level {
        0 => at_ms - at_ms % HOUR_MS..(at_ms - at_ms % HOUR_MS).saturating_add(HOUR_MS),
        1 => CalendarPeriod::Day.containing(at_ms),
        _ => CalendarPeriod::Month.containing(at_ms),
    }
}

impl PeriodRows {
    fn within(
        &self,
        span: Range<u64>,
    ) -> impl Iterator<Item = (&(u64, String, String), &GpuCpuPair)> {
        let rows = self
            .rows
            .range((span.start, String::new(), String::new())..);
        rows.take_while(move |((start_ms, ..), _)| *start_ms < span.end)
    }
}

impl UsageHistory {
    /// Records that a user of a team had the allocation `rates` during `span`.
    pub(crate) fn record(
        &mut self,
        (team, user): (&str, &str),
        rates: GpuCpuPair,
        models: &GpusByModel,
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
        time: GpuCpuPair,
        mut by_model: GpusByModel,
        max_rows: usize,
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
        *sum = [0, 1].map(|index| sum[index].saturating_add(time[index]));
        if rows.len() > max_rows
            && let Some((oldest, time)) = rows.get_min().cloned()
        {
            rows.remove(&oldest);
            let by_model = models.remove(&oldest).into_iter().flatten().collect();
            self.add(level + 1, oldest, time, by_model, max_rows);
        }
    }

    /// Returns the smallest span around `span` that splits no row.
    pub fn align_to_rows(&self, span: Range<u64>) -> Range<u64> {
        let bucket_at = |at_ms: u64| {
            let is_kept = |level: &usize| {
                self.levels[*level]
                    .within(bucket(*level, at_ms))
                    .next()
                    .is_some()
            };
            bucket((1..self.levels.len()).rfind(is_kept).unwrap_or(0), at_ms)
        };
        bucket_at(span.start.max(self.kept_from_ms)).start
            ..bucket_at(span.end.saturating_sub(1)).end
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
    pub fn rows(&self, span: Range<u64>) -> impl Iterator<Item = (&str, &str, GpuCpuPair)> {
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
    fn aligned_spans_sum_to_their_exact_time() {
        let mut periods = UsageHistory::default();
        let hours = 24 * 2_000;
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
            let span = periods.align_to_rows(from * HOUR_MS..(from + length) * HOUR_MS);
            let sum: u64 = periods.rows(span.clone()).map(|(.., time)| time[0]).sum();
            let by_model = periods.model_rows(span.clone()).map(|(.., time)| time);
            assert_eq!(by_model.sum::<u64>(), sum);
            assert_eq!(sum, span.end.saturating_sub(span.start) / HOUR_MS, "{from}");
        }
        let last = (hours - 3) * HOUR_MS..hours * HOUR_MS;
        assert_eq!(periods.align_to_rows(last.clone()), last);
    }
}
