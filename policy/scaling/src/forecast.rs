//! What the next minutes will bring, and how far that may be off: ridge regressions on a service's own past.
//!
//! All values are square roots of requests in a minute. In those, chance is about as large at night as by day, and one burst does not
//! decide the fit.

use crate::DAY;
use crate::ridge::{Ridge, dot, expectile};

/// Minutes that the first fit needs.
pub const LEAST_MINUTES: usize = 360;
/// The newest so many minutes are fitted.
const MOST_ROWS: usize = 14 * DAY;
const PENALTY: f64 = 3e-4;
/// [`Outlook::soon`] looks so many minutes beyond a start.
const SOON: usize = 10;
/// Minutes over which the past is averaged, and its peak is taken.
const MEANS: [usize; 6] = [1, 2, 5, 15, 60, 240];
const PEAKS: [usize; 3] = [5, 15, 60];
/// Hour, the service's own period, day and week, each with the cycles that are averaged.
const CYCLES: usize = 6;
const COLUMNS: usize = 2 + MEANS.len() + PEAKS.len() + 4 * CYCLES;
/// How much more a bound that is too low counts than one that is too high, for each level of bounds.
const ODDS: [f32; LEVELS] = [1.0, 4.0, 16.0, 64.0, 300.0, 2_000.0];
/// Levels of bounds.
pub const LEVELS: usize = 6;
/// Bounds are fitted to: a constant, the forecast, the last errors, and how restless the load was and will be.
const ERROR_COLUMNS: usize = 8;
/// What the newest error counts in each of the running means of errors.
const RECENT: [f32; 3] = [0.3, 0.05, 0.005];

/// One forecast: what is expected, then bounds that are passed ever more seldom.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Estimate(pub [f32; LEVELS]);

impl Estimate {
    /// What is expected.
    pub fn mean(&self) -> f32 {
        self.0[0]
    }

    /// About its standard deviation.
    pub fn error(&self) -> f32 {
        self.0[2] - self.0[0]
    }

    /// The bound of any level, also between two and beyond all.
    pub fn at(&self, level: f32) -> f32 {
        let within = level.clamp(0.0, (LEVELS - 1) as f32);
        let below = (within as usize).min(LEVELS - 2);
        let step = self.0[below + 1] - self.0[below];
        (self.0[below] + (within - below as f32) * step) * (1.0 + 0.06 * (level - within))
    }
}

/// The forecasts of a minute.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Outlook {
    /// The minute in which a replica is ready that starts now.
    pub ahead: Estimate,
    /// The expected peak up to then.
    pub until: f32,
    /// The peak up to ten minutes later.
    pub soon: Estimate,
}

/// Fitted to one service.
#[derive(Clone, Debug)]
pub struct Forecast {
    shape: Shape,
    means: [[f32; COLUMNS]; 3],
    /// Beyond the means of `ahead` and `soon`.
    bounds: [[[f32; ERROR_COLUMNS]; LEVELS]; 2],
    recent: [f32; 3],
    /// The last forecast of the very next minute's peak, to be held against what came.
    next: [f32; COLUMNS],
}

#[derive(Clone, Copy, Debug)]
struct Shape {
    /// Minutes that a start takes.
    lead: usize,
    period: usize,
}

fn mean(values: &[f32]) -> f32 {
    values.iter().sum::<f32>() / values.len().max(1) as f32
}

fn peak(values: &[f32]) -> f32 {
    values.iter().copied().fold(0.0, f32::max)
}

fn last(past: &[f32], minutes: usize) -> &[f32] {
    &past[past.len().saturating_sub(minutes)..]
}

/// The lag at which changes repeat most, for load that comes by a timer.
fn period(past: &[f32]) -> usize {
    let past = last(past, 4 * DAY);
    let changes = Vec::from_iter(past.windows(3).map(|three| three[2] - three[0]));
    let alike = |lag: usize| dot(&changes, &changes[lag..]) / (changes.len() - lag) as f32;
    let lags = (3..=(DAY / 2).min(changes.len() / 4)).map(|lag| (alike(lag), lag));
    let best = lags.max_by(|one, other| one.0.total_cmp(&other.0).then(other.1.cmp(&one.1)));
    best.map_or(30, |(_, lag)| lag)
}

impl Shape {
    /// What is forecast, of the minutes from now on.
    fn targets(self, next: &[f32]) -> [f32; 3] {
        let until = peak(&next[..=self.lead]);
        let later = peak(&next[self.lead..=self.lead + SOON]);
        [next[self.lead], until, until.max(later)]
    }

    /// The minute before and the targets, as they were in earlier cycles; without any, the present level.
    fn earlier(self, past: &[f32], period: usize, cycles: usize) -> [f32; 4] {
        let step = period * (self.lead + SOON + 1).div_ceil(period);
        let starts = (1..=cycles).map_while(|back| past.len().checked_sub(back * step + 2));
        let (mut sums, mut count) = ([0.0; 4], 0.0);
        for from in starts {
            let [ahead, until, soon] = self.targets(&past[from + 2..]);
            let values = [mean(&past[from..from + 2]), ahead, until, soon];
            (0..4).for_each(|at| sums[at] += values[at]);
            count += 1.0;
        }
        match count > 0.0 {
            true => sums.map(|sum| sum / count),
            false => [mean(last(past, 15)); 4],
        }
    }

    fn row(self, past: &[f32]) -> [f32; COLUMNS] {
        let cycles: [_; CYCLES] = [
            (60, 12),
            (self.period, 1),
            (self.period, 6),
            (DAY, 1),
            (DAY, 7),
            (7 * DAY, 2),
        ];
        let earlier = cycles.map(|(period, cycles)| self.earlier(past, period, cycles));
        // Against the present level, so that the penalty pulls towards "as it is now".
        let level = mean(last(past, 5));
        let values = (MEANS.iter().map(|minutes| mean(last(past, *minutes))))
            .chain(PEAKS.iter().map(|minutes| peak(last(past, *minutes))))
            .chain(earlier.into_iter().flatten());
        let mut row = [1.0; COLUMNS];
        row[1] = level;
        for (column, value) in row[2..].iter_mut().zip(values) {
            *column = value - level;
        }
        row
    }
}

fn error_row(row: &[f32; COLUMNS], means: [f32; 3], recent: [f32; 3]) -> [f32; ERROR_COLUMNS] {
    let [ahead, _, soon] = means;
    let [fast, middle, slow] = recent;
    let hour_peak = row[1 + MEANS.len() + PEAKS.len()];
    let rise = (ahead - row[1]).abs();
    [
        1.0,
        ahead,
        fast,
        middle,
        slow,
        soon - ahead,
        rise,
        hour_peak,
    ]
}

fn remember(recent: &mut [f32; 3], error: f32) {
    for (mean, share) in recent.iter_mut().zip(RECENT) {
        *mean += share * (error.abs() - *mean);
    }
}

impl Forecast {
    /// `None` if the past is too short. A start takes `lead` minutes.
    pub fn fit(past: &[f32], lead: usize) -> Option<Self> {
        let minutes =
            past.len().saturating_sub(MOST_ROWS).max(60)..past.len().checked_sub(lead + SOON)?;
        if past.len() < LEAST_MINUTES || minutes.len() < LEAST_MINUTES / 2 {
            return None;
        }
        let shape = Shape {
            lead,
            period: period(past),
        };
        let rows = Vec::from_iter(minutes.clone().map(|now| shape.row(&past[..now])));
        let targets = Vec::from_iter(minutes.clone().map(|now| shape.targets(&past[now..])));
        let ridge = Ridge::of(&rows, PENALTY);
        let column = |of: &[[f32; 3]], at: usize| Vec::from_iter(of.iter().map(|three| three[at]));
        let means = [0, 1, 2].map(|at| ridge.solve(&rows, &column(&targets, at)));
        let next = ridge.solve(&rows, &past[minutes.clone()]);
        let (mut recent, mut error_rows, mut off) = ([0.0; 3], Vec::new(), Vec::new());
        for ((row, target), came) in rows.iter().zip(&targets).zip(&past[minutes]) {
            let expected = means.map(|weights| dot(&weights, row).max(0.0));
            error_rows.push(error_row(row, expected, recent));
            off.push([0, 1, 2].map(|at| target[at] - expected[at]));
            remember(&mut recent, came - dot(&next, row));
        }
        let bounds = [0, 2].map(|at| {
            let (off, mut weights) = (column(&off, at), [0.0; ERROR_COLUMNS]);
            ODDS.map(|odds| {
                if odds > 1.0 {
                    weights = expectile(&error_rows, &off, (odds, 10.0 * PENALTY), weights);
                }
                weights
            })
        });
        Some(Self {
            shape,
            means,
            bounds,
            recent,
            next,
        })
    }

    /// Minutes that a start takes, as it was fitted.
    pub fn lead(&self) -> usize {
        self.shape.lead
    }

    /// To be called once for each minute that `past` has grown by.
    pub fn outlook(&mut self, past: &[f32]) -> Outlook {
        if let Some((came, before)) = past.split_last() {
            let expected = dot(&self.next, &self.shape.row(before));
            remember(&mut self.recent, came - expected);
        }
        let row = self.shape.row(past);
        let means = self.means.map(|weights| dot(&weights, &row).max(0.0));
        let errors = error_row(&row, means, self.recent);
        let [ahead, soon] = [0, 1].map(|at| {
            let mut bound = 0.0f32;
            Estimate(self.bounds[at].map(|weights| {
                bound = bound.max(means[2 * at] + dot(&weights, &errors));
                bound
            }))
        });
        let until = means[1];
        Outlook { ahead, until, soon }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_by_a_timer_is_seen_before_it_comes() {
        let load = |minute: usize| if minute.is_multiple_of(47) { 30.0 } else { 2.0 };
        let past = Vec::from_iter((0..47 * 60).map(load));
        assert!(Forecast::fit(&past[..LEAST_MINUTES - 1], 2).is_none());
        let mut forecast = Forecast::fit(&past[..47 * 50], 2).unwrap();
        for now in 47 * 55..47 * 56 {
            let ahead = forecast.outlook(&past[..now]).ahead;
            assert!(
                (ahead.mean() - load(now + 2)).abs() < 1.5,
                "{now}: {ahead:?}"
            );
        }
    }
}
