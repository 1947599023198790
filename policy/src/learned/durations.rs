//! How long jobs will run, with the uncertainty of that.
//!
//! Time is cut into spans that grow by the root of two. For each kind of job this counts how many have reached a span and how many
//! have ended in it: a life table (Kaplan and Meier, 1958), in which jobs that still run count, too. A kind of which little is known
//! leans on the next wider one: the same name, the same user, the same size, all jobs. Each of these
//! counts only jobs with a comparable time limit.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::LazyLock;

use berth_planner::policy::{Note, View};
use berth_planner::{Job, Notes};
use berth_types::RuntimeError;
use serde::{Deserialize, Serialize};

use crate::learned_state::{Memory, hash};
use crate::{duration, history};

/// The subject of its notes.
const DURATIONS: &str = "durations";
const ESTIMATES: &str = "estimates";
const ERRORS: &str = "errors";
/// Days for which the errors of predictions are kept, each in the place of the one so long before.
const ERROR_DAYS: u64 = 28;
const DAY_MS: u64 = 86_400_000;
/// Most ended jobs by which a user's estimates are judged; older ones fade.
const ESTIMATES_MEMORY: f32 = 20.0;
/// Time limits are comparable within bands of so many spans: a factor of four.
const LIMIT_SPANS: u8 = 4;

/// The last one ends after half a year.
const SPANS: usize = 49;
/// End of the first span.
const FIRST_S: f64 = 1.0;
/// No end comes cheaper than so many seconds: a start takes its time, too.
const LEAST_PER_END_S: f64 = 16.0;
/// A wider kind counts as much as so many jobs of the narrower one.
const LEAN: f32 = 4.0;
/// Most jobs that count for a span; older ones fade.
const MEMORY: f32 = 200.0;
/// Most kinds remembered.
const MAX_KINDS: usize = 16_384;
/// After so many ends, all forecasts are made anew. Those of a job's own kind are at each.
const STALE_AFTER: u64 = 32;
/// Standard deviation of the logarithm of a duration around what its submitter expects.
const EXPECTED_LOG_SD: f64 = 0.7;

/// What jobs have in common, as hashes, the widest first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Kind {
    levels: [u64; 5],
    user: u64,
    /// The span in which it is said to end, and how surely, in hundredths of the logarithm's deviation.
    expected: Option<(u8, u16)>,
    /// The span of its time limit.
    limit: Option<u8>,
}

/// Jobs that have reached each span, and those that have ended in it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Table {
    /// Up to the last span that was reached.
    spans: Vec<(f32, f32)>,
}

/// What may be expected of a job, by the span that it is in.
#[derive(Clone, Debug)]
pub(super) struct Forecast {
    /// Worked out when first asked for, since few spans ever are.
    left: [OnceCell<Left>; SPANS],
    /// The chance that a job ends in each span, once it has reached that.
    hazard: [f32; SPANS],
    /// By [`ForecastBasis`]: enough jobs have ended in this span or later.
    evidence_until: [Option<u8>; 2],
}

/// Which finished jobs a forecast must rest on.
#[derive(Clone, Copy, Debug)]
pub(super) enum ForecastBasis {
    /// Anybody's with a comparable time limit. That is right on average, and enough for scheduling.
    Comparable,
    /// The same user's with a comparable limit, or without one the same name. People plan by what rests on these.
    Similar,
}

/// Two measures of what is left of a job, as logarithms of seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Left {
    /// The mean.
    pub(super) mean: f64,
    /// The time that one end takes if jobs like it are given up at the best moment: the inverse of the Gittins index.
    pub(super) per_end: f64,
}

impl Left {
    /// Of a job that ends in so many seconds.
    pub(super) fn known(left_s: f64) -> Self {
        let left = left_s.max(LEAST_PER_END_S).ln();
        Self {
            mean: left,
            per_end: left,
        }
    }
}

/// What is known of all kinds.
#[derive(Clone, Debug, Default)]
pub(super) struct Durations {
    tables: Memory<Table, MAX_KINDS>,
    forecasts: BTreeMap<Kind, Box<Forecast>>,
    /// By user, whatever their jobs are called: how many have ended with an `expected`, and by how many spans they have overrun it in all.
    overruns: Memory<(f32, f32), MAX_KINDS>,
    /// The day's number, the jobs that ended on it, and the sum of the absolute logarithms of their prediction errors.
    errors: Memory<(u64, u32, f64), 64>,
    ends: u64,
}

/// The span of a job that has run for so long.
pub(super) fn span(ms: u64) -> u8 {
    if ms == 0 {
        return 0;
    }
    let doublings = (ms as f64 / 1000.0 / FIRST_S).log2();
    (2.0 * doublings + 1.0).clamp(0.0, (SPANS - 1) as f64) as u8
}

/// In seconds.
pub(super) fn start_of(span: usize) -> f64 {
    static STARTS: LazyLock<[f64; SPANS + 1]> = LazyLock::new(|| {
        std::array::from_fn(|span| match span {
            0 => 0.0,
            _ => FIRST_S * ((span - 1) as f64 / 2.0).exp2(),
        })
    });
    STARTS[span]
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
        let of_user = |wider| hash(hash(wider, b"user"), spec.user.as_bytes());
        let any = hash(0, limit.map(|span| span / LIMIT_SPANS).as_slice());
        let user = of_user(hash(0, b""));
        let name = hash(user, family.as_bytes());
        let said = [expected.map(|(span, _)| span), limit].map(|span| span.unwrap_or(u8::MAX));
        Self {
            levels: [
                any,
                hash(any, &size),
                of_user(any),
                limit.map_or(name, |span| hash(name, &[span])),
                hash(hash(name, &size), &said),
            ],
            user,
            expected,
            limit,
        }
    }
}

impl Durations {
    /// A job has run through these spans.
    pub(super) fn passed(&mut self, kind: &Kind, spans: std::ops::Range<u8>) {
        if !spans.is_empty() {
            self.count(kind, spans, 0.0);
        }
    }

    /// A job has ended in this span.
    pub(super) fn ended(&mut self, kind: &Kind, span: u8) {
        self.ends += 1;
        self.count(kind, span..span + 1, 1.0);
        if let Some((expected, _)) = kind.expected {
            let before = self.overrun(kind);
            let (jobs, spans) = self.overruns.change(kind.user);
            let kept = ESTIMATES_MEMORY / jobs.max(ESTIMATES_MEMORY);
            (*jobs, *spans) = (
                *jobs * kept + 1.0,
                *spans * kept + f32::from(span) - f32::from(expected),
            );
            if self.overrun(kind) != before {
                self.forecasts.retain(|other, _| other.user != kind.user);
            }
        }
        self.forecasts.remove(kind);
        if self.ends.is_multiple_of(STALE_AFTER) || self.ends < STALE_AFTER {
            self.forecasts.clear();
        }
    }

    /// A job has ended whose median runtime was predicted before it started.
    pub(super) fn judge(&mut self, predicted_s: f64, ran_ms: u64, now_ms: u64) {
        let today = now_ms / DAY_MS;
        let errors = self.errors.change(today % ERROR_DAYS);
        if errors.0 != today {
            *errors = (today, 0, 0.0);
        }
        errors.1 += 1;
        errors.2 += (predicted_s.max(FIRST_S) / (ran_ms as f64 / 1000.0).max(FIRST_S))
            .ln()
            .abs();
    }

    /// How far predictions were off on the last days on which jobs ended.
    pub(super) fn errors(&self) -> Vec<RuntimeError> {
        let mut days = Vec::from_iter(self.errors.values().map(|&(day, jobs, sum)| RuntimeError {
            day_ms: day * DAY_MS,
            jobs,
            factor: (sum / f64::from(jobs.max(1))).exp(),
        }));
        days.sort_by_key(|day| day.day_ms);
        days
    }

    /// By how many spans the jobs of this kind's user outlast their `expected`. Early ends earn nothing: many are crashes.
    fn overrun(&self, kind: &Kind) -> u8 {
        self.overruns
            .get(kind.user)
            .map_or(0, |(jobs, spans)| (spans / (jobs + 0.5)).round() as u8)
    }

    fn count(&mut self, kind: &Kind, spans: std::ops::Range<u8>, ends: f32) {
        let spans = usize::from(spans.start)..usize::from(spans.end);
        for level in kind.levels {
            let table = &mut self.tables.change(level).spans;
            table.resize(table.len().max(spans.end), (0.0, 0.0));
            for (reached, ended) in &mut table[spans.clone()] {
                let kept = MEMORY / reached.max(MEMORY);
                (*reached, *ended) = (*reached * kept + 1.0, *ended * kept + ends);
            }
        }
    }

    pub(super) fn note(&mut self, news: &mut Vec<Note>) {
        self.tables.note(DURATIONS, news);
        self.overruns.note(ESTIMATES, news);
        self.errors.note(ERRORS, news);
    }

    pub(super) fn recall(&mut self, notes: &Notes) {
        self.tables.recall(DURATIONS, notes);
        self.overruns.recall(ESTIMATES, notes);
        self.errors.recall(ERRORS, notes);
        self.forecasts.clear();
    }

    /// Which jobs the forecast of a kind mostly rests on, and about how many of them.
    pub(super) fn basis(&self, kind: &Kind) -> Option<(&'static str, u32)> {
        let names = [
            "across the cluster",
            "of this size",
            "of this user",
            "of this user and name",
        ];
        names
            .into_iter()
            .zip(kind.levels)
            .rev()
            .find_map(|(name, level)| {
                let ended: f32 = self
                    .tables
                    .get(level)?
                    .spans
                    .iter()
                    .map(|(_, ended)| ended)
                    .sum();
                (ended >= LEAN / 2.0).then_some((name, ended.round() as u32))
            })
    }

    /// What may be expected of jobs of a kind.
    pub(super) fn forecast(&mut self, kind: &Kind) -> &Forecast {
        if self.forecasts.len() > MAX_KINDS {
            self.forecasts.clear();
        }
        let expected = kind
            .expected
            .map(|(span, log_sd)| (span.saturating_add(self.overrun(kind)), log_sd));
        let make = || {
            Box::new(Forecast {
                left: [const { OnceCell::new() }; SPANS],
                hazard: hazards(&self.tables, &Kind { expected, ..*kind }),
                evidence_until: [0, if kind.limit.is_some() { 2 } else { 3 }].map(|widest| {
                    // Of jobs with a time limit, learned state from before 0.5.0 has only the narrowest level.
                    let levels = [kind.levels[widest], kind.levels[4]].into_iter();
                    levels
                        .filter_map(|level| self.tables.get(level)?.evidence_until())
                        .max()
                }),
            })
        };
        self.forecasts.entry(*kind).or_insert_with(make)
    }
}

fn hazards(tables: &Memory<Table, MAX_KINDS>, kind: &Kind) -> [f32; SPANS] {
    // Before anything is known: half of all jobs end within five minutes, and a few run for days, as in published traces.
    let mut hazard: [f32; SPANS] = std::array::from_fn(|span| match span {
        ..9 => 0.01,
        9..32 => 0.08,
        _ => 0.4,
    });
    for (at, level) in kind.levels.iter().enumerate() {
        if let Some((span, log_sd)) = kind.expected.filter(|_| at + 1 == kind.levels.len()) {
            hazard = around(span, f32::from(log_sd) / 100.0);
        }
        let spans = tables
            .get(*level)
            .into_iter()
            .flat_map(|table| &table.spans);
        for (hazard, (reached, ended)) in hazard.iter_mut().zip(spans) {
            *hazard = (ended + LEAN * *hazard) / (reached + LEAN);
        }
    }
    hazard[kind.limit.map_or(SPANS - 1, usize::from)..].fill(1.0);
    hazard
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

impl Table {
    fn evidence_until(&self) -> Option<u8> {
        let mut later = 0.0;
        let span = self.spans.iter().rposition(|(_, ended)| {
            later += ended;
            later >= LEAN / 2.0
        });
        span.map(|span| span as u8)
    }
}

impl Forecast {
    /// True if enough comparable jobs have finished after running at least this long. Otherwise this is only the built-in prior.
    pub(super) fn has_evidence(&self, worked_ms: u64, evidence: ForecastBasis) -> bool {
        self.evidence_until[evidence as usize] >= Some(span(worked_ms))
    }

    /// The seconds within which this share of the jobs end that have run for so long.
    pub(super) fn quantile_s(&self, worked_ms: u64, share: f64) -> f64 {
        let (worked_s, mut alive) = (worked_ms as f64 / 1000.0, 1.0);
        for span in usize::from(span(worked_ms))..SPANS {
            let (from_s, to_s) = (start_of(span).max(worked_s), start_of(span + 1));
            let ends = alive * f64::from(self.hazard[span]);
            if ends > 0.0 && alive - ends <= 1.0 - share {
                return from_s - worked_s + (to_s - from_s).max(0.0) * (alive - 1.0 + share) / ends;
            }
            alive -= ends;
        }
        start_of(SPANS)
    }

    /// Of a job in this span.
    pub(super) fn left(&self, span: u8) -> Left {
        *self.left[usize::from(span)].get_or_init(|| {
            let (mut alive, mut time_s, mut rate) = (1.0, 0.0, 0.0_f64);
            for span in usize::from(span)..SPANS {
                let hazard = f64::from(self.hazard[span]);
                time_s += alive * ((start_of(span + 1) - start_of(span)) * (1.0 - hazard / 2.0));
                alive *= 1.0 - hazard;
                rate = rate.max((1.0 - alive) / time_s);
            }
            Left {
                mean: f64::ln(time_s),
                per_end: (1.0 / rate).max(LEAST_PER_END_S).ln(),
            }
        })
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
            user,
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
    fn four_of_five_jobs_end_between_the_quantiles() {
        let (mut durations, kind) = (Durations::default(), kind(1, 1));
        for minutes in 1..=100 {
            learn(&mut durations, &kind, minutes * MINUTE_MS, 1);
        }
        let forecast = durations.forecast(&kind);
        let [low, middle, high] = [0.1, 0.5, 0.9].map(|share| forecast.quantile_s(0, share) / 60.0);
        assert!(
            (8.0..12.0).contains(&low)
                && (45.0..56.0).contains(&middle)
                && (85.0..115.0).contains(&high),
            "{low} {middle} {high}"
        );
        assert!(forecast.quantile_s(80 * MINUTE_MS, 0.5) < 25.0 * 60.0);
    }
}
