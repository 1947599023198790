//! How long jobs will run, with the uncertainty of that.
//!
//! Time is cut into spans that grow by the root of two. For each kind of job this counts how many have reached a span and how many
//! have ended in it: a life table (Kaplan and Meier, 1958), in which jobs that still run count, too. A kind of which little is known
//! leans on the next wider one: the same name, the same user, the same size, all jobs.

use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::View;

use crate::{duration, history};

/// The last one ends after half a year.
const SPANS: usize = 41;
/// End of the first span.
const FIRST_S: f64 = 16.0;
/// A wider kind counts as much as so many jobs of the narrower one.
const LEAN: f32 = 4.0;
/// Most jobs that count for a span; older ones fade.
const MEMORY: f32 = 200.0;
/// Most kinds remembered; the half that was not met for longest is forgotten then.
const MAX_KINDS: usize = 16_384;
/// After so many ends, all forecasts are made anew. Those of a job's own kind are at each.
const STALE_AFTER: u64 = 32;
/// Standard deviation of the logarithm of a duration around what its submitter expects.
const EXPECTED_LOG_SD: f64 = 0.7;

/// What jobs have in common, as hashes, the widest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Kind {
    levels: [u64; 5],
    /// The span in which it is said to end, and how surely, in hundredths of the logarithm's deviation.
    expected: Option<(u8, u16)>,
    /// The span of its time limit.
    limit: Option<u8>,
}

/// Jobs that have reached each span, and those that have ended in it.
#[derive(Clone, Debug)]
struct Table {
    reached: [f32; SPANS],
    ended: [f32; SPANS],
    met: u64,
}

/// What may be expected of a job, by the span that it is in.
#[derive(Clone, Debug)]
pub(super) struct Forecast {
    left: [Left; SPANS],
}

/// Two measures of what is left of a job, as logarithms of seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Left {
    /// The mean.
    pub(super) mean: f64,
    /// The time that one end takes if jobs like it are given up at the best moment: the inverse of the Gittins index.
    pub(super) per_end: f64,
}

/// What is known of all kinds.
#[derive(Clone, Debug, Default)]
pub(super) struct Durations {
    tables: BTreeMap<u64, Table>,
    forecasts: BTreeMap<Kind, Forecast>,
    ends: u64,
}

/// The span of a job that has run for so long.
pub(super) fn span(ms: u64) -> u8 {
    let doublings = (ms as f64 / 1000.0 / FIRST_S).log2();
    (2.0 * doublings + 1.0).clamp(0.0, (SPANS - 1) as f64) as u8
}

/// In seconds.
fn start_of(span: usize) -> f64 {
    match span {
        0 => 0.0,
        _ => FIRST_S * ((span - 1) as f64 / 2.0).exp2(),
    }
}

/// FNV-1a, which is the same in every build.
fn hash(from: u64, bytes: &[u8]) -> u64 {
    let bytes = bytes.iter().chain(&[0xff]);
    bytes.fold(from, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3)
    })
}

impl Kind {
    /// Of this job, by what is known when it is first seen.
    pub(super) fn of(job: &Job, view: &View) -> Self {
        let spec = &job.spec;
        let insight = view.insights.get(&job.id);
        let known = insight.and_then(|insight| insight.duration);
        let known = known.map(|known| (known.median_ms, known.log_sd));
        let said = (spec.expected_ms > 0).then_some((spec.expected_ms, EXPECTED_LOG_SD));
        let expected = known
            .or(said)
            .map(|(ms, log_sd)| (span(ms), (100.0 * log_sd) as u16));
        let is_final = spec.time_limit_ms > 0 && spec.restart.after_time_limit != Some(true);
        let limit = is_final.then(|| span(spec.time_limit_ms));
        let family = spec.labels.get("family").cloned();
        let family = family.unwrap_or_else(|| history::family(&spec.name));
        let size = duration::asked_milligpu(job).to_le_bytes();
        let any = hash(0xcbf2_9ce4_8422_2325, b"");
        let user = hash(hash(any, b"user"), spec.user.as_bytes());
        let name = hash(user, family.as_bytes());
        let said = [expected.map(|(span, _)| span), limit].map(|span| span.unwrap_or(u8::MAX));
        Self {
            levels: [
                any,
                hash(any, &size),
                user,
                name,
                hash(hash(name, &size), &said),
            ],
            expected,
            limit,
        }
    }
}

impl Durations {
    /// A job has run through these spans.
    pub(super) fn passed(&mut self, kind: &Kind, spans: std::ops::Range<u8>) {
        spans.for_each(|span| self.count(kind, span, 0.0));
    }

    /// A job has ended in this span.
    pub(super) fn ended(&mut self, kind: &Kind, span: u8) {
        self.ends += 1;
        self.count(kind, span, 1.0);
        self.forecasts.remove(kind);
        if self.ends.is_multiple_of(STALE_AFTER) || self.ends < STALE_AFTER {
            self.forecasts.clear();
        }
    }

    fn count(&mut self, kind: &Kind, span: u8, ended: f32) {
        let span = usize::from(span);
        for level in kind.levels {
            let table = self.tables.entry(level).or_insert(Table {
                reached: [0.0; SPANS],
                ended: [0.0; SPANS],
                met: 0,
            });
            let kept = (MEMORY / table.reached[span].max(MEMORY)).min(1.0);
            table.reached[span] = table.reached[span] * kept + 1.0;
            table.ended[span] = table.ended[span] * kept + ended;
            table.met = self.ends;
        }
        if self.tables.len() > MAX_KINDS {
            let mut met: Vec<(u64, u64)> = self
                .tables
                .iter()
                .map(|(key, table)| (table.met, *key))
                .collect();
            let oldest = *met.select_nth_unstable(MAX_KINDS / 2).1;
            self.tables.retain(|key, table| (table.met, *key) > oldest);
        }
    }

    /// What may be expected of jobs of a kind.
    pub(super) fn forecast(&mut self, kind: &Kind) -> &Forecast {
        if self.forecasts.len() > MAX_KINDS {
            self.forecasts.clear();
        }
        let tables = &self.tables;
        let make = || Forecast::of(hazards(tables, kind));
        self.forecasts.entry(*kind).or_insert_with(make)
    }
}

fn hazards(tables: &BTreeMap<u64, Table>, kind: &Kind) -> [f64; SPANS] {
    // Before anything is known: half of all jobs end within five minutes, and a few run for days, as in published traces.
    let mut hazard: [f32; SPANS] = std::array::from_fn(|span| if span < 24 { 0.08 } else { 0.4 });
    for (at, level) in kind.levels.iter().enumerate() {
        if let Some((span, log_sd)) = kind.expected.filter(|_| at + 1 == kind.levels.len()) {
            hazard = around(span, f32::from(log_sd) / 100.0);
        }
        if let Some(table) = tables.get(level) {
            for (span, hazard) in hazard.iter_mut().enumerate() {
                *hazard = (table.ended[span] + LEAN * *hazard) / (table.reached[span] + LEAN);
            }
        }
    }
    hazard[kind.limit.map_or(SPANS - 1, usize::from)..].fill(1.0);
    hazard.map(f64::from)
}

/// The hazards of a log-logistic distribution with its median in this span. Its tail is heavy: who is late may be very late.
fn around(median: u8, log_sd: f32) -> [f32; SPANS] {
    let scale = (log_sd * 0.55).max(0.01) / 2f32.sqrt().ln();
    let log_beyond = |span: usize| {
        let off = (span as f32 - f32::from(median) - 0.5) / scale;
        -(off.max(0.0) + (-off.abs()).exp().ln_1p())
    };
    let before = |span| if span == 0 { 0.0 } else { log_beyond(span) };
    std::array::from_fn(|span| 1.0 - (log_beyond(span + 1) - before(span)).exp())
}

impl Forecast {
    /// From the chance that a job ends in each span, once it has reached that.
    fn of(hazard: [f64; SPANS]) -> Self {
        let spent: [f64; SPANS] = std::array::from_fn(|span| {
            (start_of(span + 1) - start_of(span)) * (1.0 - hazard[span] / 2.0)
        });
        let left = std::array::from_fn(|from| {
            let (mut alive, mut time_s, mut rate) = (1.0, 0.0, 0.0_f64);
            for span in from..SPANS {
                time_s += alive * spent[span];
                alive *= 1.0 - hazard[span];
                rate = rate.max((1.0 - alive) / time_s);
            }
            Left {
                mean: f64::ln(time_s),
                per_end: -rate.ln(),
            }
        });
        Self { left }
    }

    /// Of a job in this span.
    pub(super) fn left(&self, span: u8) -> Left {
        self.left[usize::from(span)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    /// Of one size; those of one user have the same second level.
    fn kind(user: u64, name: u64) -> Kind {
        Kind {
            levels: [0, 1, 10 + user, 100 * user + name, 10_000 * user + name],
            expected: None,
            limit: None,
        }
    }

    fn learn(durations: &mut Durations, kind: &Kind, ms: u64, times: usize) {
        for _ in 0..times {
            durations.passed(kind, 0..span(ms));
            durations.ended(kind, span(ms));
        }
    }

    fn mean_minutes(durations: &mut Durations, kind: &Kind, after_ms: u64) -> f64 {
        durations.forecast(kind).left(span(after_ms)).mean.exp() / 60.0
    }

    #[test]
    fn a_new_name_leans_on_its_user() {
        let mut durations = Durations::default();
        learn(&mut durations, &kind(1, 1), 10 * MINUTE_MS, 100);
        learn(&mut durations, &kind(2, 1), 600 * MINUTE_MS, 100);
        assert!((8.0..13.0).contains(&mean_minutes(&mut durations, &kind(1, 1), 0)));
        assert!((480.0..780.0).contains(&mean_minutes(&mut durations, &kind(2, 1), 0)));
        let [short, long] = [1, 2].map(|user| mean_minutes(&mut durations, &kind(user, 2), 0));
        assert!(10.0 * short < long, "{short} {long}");
    }

    #[test]
    fn a_job_that_outlives_the_short_ones_is_taken_for_a_long_one() {
        let (mut durations, kind) = (Durations::default(), kind(1, 1));
        for _ in 0..30 {
            learn(&mut durations, &kind, MINUTE_MS, 4);
            learn(&mut durations, &kind, 600 * MINUTE_MS, 1);
        }
        let left = |durations: &mut Durations, ms| {
            durations.forecast(&kind).left(span(ms)).per_end.exp() / 60.0
        };
        assert!(left(&mut durations, 0) < 2.0);
        assert!(left(&mut durations, 10 * MINUTE_MS) > 400.0);
    }

    #[test]
    fn what_is_said_counts_until_jobs_show_otherwise_and_a_limit_always() {
        let mut durations = Durations::default();
        let said = Kind {
            expected: Some((span(5 * MINUTE_MS), 70)),
            ..kind(1, 1)
        };
        assert!(mean_minutes(&mut durations, &said, 0) < 10.0);
        learn(&mut durations, &said, 600 * MINUTE_MS, 200);
        assert!(mean_minutes(&mut durations, &said, 0) > 300.0);
        let limited = Kind {
            limit: Some(span(20 * MINUTE_MS)),
            ..kind(1, 2)
        };
        assert!(mean_minutes(&mut durations, &limited, 0) < 25.0);
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let mut durations = Durations::default();
        (1..20_000).for_each(|name| durations.ended(&kind(name, name), 0));
        assert!(durations.tables.len() <= MAX_KINDS && durations.tables.contains_key(&0));
    }
}
