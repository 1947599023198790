//! Forecasts a service's load, with upper bounds, by ridge regression on its own history.
//!
//! All values are square roots of requests per minute. On that scale, noise is about as large at night as by day, and
//! one burst does not dominate the fit.

use crate::MINUTES_PER_DAY;
use crate::ridge::{RidgeSolver, dot, expectile};

pub const MIN_HISTORY_MINUTES: usize = 360;
/// Only this many of the newest minutes are fitted.
const MAX_FIT_MINUTES: usize = 14 * MINUTES_PER_DAY;
/// The oldest minutes are not fitted, because their features would have too little history behind them.
const WARM_UP_MINUTES: usize = 60;
const RIDGE_PENALTY: f64 = 3e-4;
const BOUND_PENALTY: f64 = 10.0 * RIDGE_PENALTY;
/// The period assumed if the history is too short to detect one.
const DEFAULT_PERIOD_MINUTES: usize = 30;
/// Indexes of the three regression targets, which are the fields of [`LoadForecast`].
const AT_READY: usize = 0;
const STARTUP_PEAK: usize = 1;
const HORIZON_PEAK: usize = 2;
const TARGETS: [usize; 3] = [AT_READY, STARTUP_PEAK, HORIZON_PEAK];
/// How far [`LoadForecast::horizon_peak`] looks beyond a replica's start-up.
const HORIZON_MINUTES: usize = 10;
/// Windows, in minutes, for the mean and the peak features.
const MEAN_WINDOWS: [usize; 6] = [1, 2, 5, 15, 60, 240];
const PEAK_WINDOWS: [usize; 3] = [5, 15, 60];
/// Number of seasonal feature sets, which cover the hour, the service's own period, the day and the week.
const CYCLES: usize = 6;
/// Features for the means: a constant, the current load, the windows, and four values per cycle.
const COLUMNS: usize = 2 + MEAN_WINDOWS.len() + PEAK_WINDOWS.len() + 4 * CYCLES;
const CURRENT_LOAD_COLUMN: usize = 1;
/// The column for the last of the `PEAK_WINDOWS`.
const HOUR_PEAK_COLUMN: usize = CURRENT_LOAD_COLUMN + MEAN_WINDOWS.len() + PEAK_WINDOWS.len();
/// Number of confidence levels in a `LoadEstimate`. Level 0 is the mean.
pub const LEVELS: usize = 6;
/// For each level, how much more an underestimate weighs than an overestimate.
const EXPECTILE_ODDS: [f32; LEVELS] = [1.0, 4.0, 16.0, 64.0, 300.0, 2_000.0];
/// With normally distributed errors, this level's bound is about one standard deviation above the mean.
const ONE_SIGMA_LEVEL: usize = 2;
/// The relative change of a bound for each level beyond the fitted ones.
const EXTRAPOLATION_RATE: f32 = 0.06;
/// Features for the bounds: a constant, the forecast, recent errors, and the load's past and expected volatility.
const ERROR_COLUMNS: usize = 8;
/// Weight of the newest error in the fast, medium and slow moving averages.
const ERROR_SMOOTHING: [f32; 3] = [0.3, 0.05, 0.005];

/// The expected load, followed by upper bounds that are exceeded ever more rarely.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LoadEstimate(pub [f32; LEVELS]);

impl LoadEstimate {
    pub fn mean(&self) -> f32 {
        self.0[0]
    }

    /// Approximates the forecast's standard deviation.
    pub fn std_error(&self) -> f32 {
        self.0[ONE_SIGMA_LEVEL] - self.mean()
    }

    /// Returns the bound at `level`, interpolating between levels and extrapolating beyond them.
    pub fn bound_at(&self, level: f32) -> f32 {
        let clamped = level.clamp(0.0, (LEVELS - 1) as f32);
        let below = (clamped as usize).min(LEVELS - 2);
        let step = self.0[below + 1] - self.0[below];
        let interpolated = self.0[below] + (clamped - below as f32) * step;
        interpolated * (1.0 + EXTRAPOLATION_RATE * (level - clamped))
    }
}

/// The forecasts made in one minute.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LoadForecast {
    /// The load in the minute in which a replica started now would be ready.
    pub at_ready: LoadEstimate,
    /// The expected peak from now until a new replica is ready.
    pub startup_peak: f32,
    /// The peak from now until `HORIZON_MINUTES` after a new replica is ready.
    pub horizon_peak: LoadEstimate,
}

/// The regressions fitted to one service.
#[derive(Clone, Debug)]
pub struct LoadForecaster {
    layout: FeatureLayout,
    mean_weights: [[f32; COLUMNS]; TARGETS.len()],
    /// Weights for the bounds' distance above the means of `at_ready` and `horizon_peak`.
    bound_weights: [[[f32; ERROR_COLUMNS]; LEVELS]; 2],
    recent_errors: [f32; ERROR_SMOOTHING.len()],
    /// Weights of a one-minute-ahead forecast, whose errors feed `recent_errors`.
    next_weights: [f32; COLUMNS],
}

#[derive(Clone, Copy, Debug)]
struct FeatureLayout {
    /// A replica's start-up time in minutes.
    lead: usize,
    /// The service's own load cycle in minutes, from [`dominant_period`].
    period: usize,
}

fn mean(values: &[f32]) -> f32 {
    values.iter().sum::<f32>() / values.len().max(1) as f32
}

fn peak(values: &[f32]) -> f32 {
    values.iter().copied().fold(0.0, f32::max)
}

fn tail(past: &[f32], minutes: usize) -> &[f32] {
    &past[past.len().saturating_sub(minutes)..]
}

/// Returns the lag with the highest autocorrelation of load changes, which detects timer-driven load.
fn dominant_period(past: &[f32]) -> usize {
    let past = tail(past, 4 * MINUTES_PER_DAY);
    let changes: Vec<_> = past
        .windows(3)
        .map(|window| window[2] - window[0])
        .collect();
    let autocorrelation =
        |lag: usize| dot(&changes, &changes[lag..]) / (changes.len() - lag) as f32;
    let lags =
        (3..=(MINUTES_PER_DAY / 2).min(changes.len() / 4)).map(|lag| (autocorrelation(lag), lag));
    // Ties go to the shorter lag.
    let best = lags.max_by(|(a, lag_a), (b, lag_b)| a.total_cmp(b).then(lag_b.cmp(lag_a)));
    best.map_or(DEFAULT_PERIOD_MINUTES, |(_, lag)| lag)
}

impl FeatureLayout {
    /// Extracts the three regression targets from the minutes in `future`.
    fn targets(self, future: &[f32]) -> [f32; 3] {
        let startup_peak = peak(&future[..=self.lead]);
        let later = peak(&future[self.lead..=self.lead + HORIZON_MINUTES]);
        [future[self.lead], startup_peak, startup_peak.max(later)]
    }

    /// Averages the preceding two minutes' load and the targets over earlier cycles. Without any, all four
    /// values are the recent load.
    fn seasonal(self, past: &[f32], period: usize, cycles: usize) -> [f32; 4] {
        // Go back by enough whole periods that all targets lie in the past.
        let step = period * (self.lead + HORIZON_MINUTES + 1).div_ceil(period);
        let starts = (1..=cycles).map_while(|back| past.len().checked_sub(back * step + 2));
        let mut sums = [0.0; 4];
        let mut count = 0.0;
        for from in starts {
            let [at_ready, startup_peak, horizon_peak] = self.targets(&past[from + 2..]);
            let preceding = mean(&past[from..from + 2]);
            let values = [preceding, at_ready, startup_peak, horizon_peak];
            for (sum, value) in sums.iter_mut().zip(values) {
                *sum += value;
            }
            count += 1.0;
        }
        if count > 0.0 {
            sums.map(|sum| sum / count)
        } else {
            [mean(tail(past, 15)); 4]
        }
    }

    /// Returns the features for a forecast made at the end of `past`.
    fn row(self, past: &[f32]) -> [f32; COLUMNS] {
        // The period in minutes, and the number of cycles averaged.
        let cycles: [_; CYCLES] = [
            (60, 12),
            (self.period, 1),
            (self.period, 6),
            (MINUTES_PER_DAY, 1),
            (MINUTES_PER_DAY, 7),
            (7 * MINUTES_PER_DAY, 2),
        ];
        let seasonal = cycles.map(|(period, cycles)| self.seasonal(past, period, cycles));
        // Features are relative to the current load, so that the penalty pulls towards no change.
        let current_load = mean(tail(past, 5));
        let means = MEAN_WINDOWS.map(|minutes| mean(tail(past, minutes)));
        let peaks = PEAK_WINDOWS.map(|minutes| peak(tail(past, minutes)));
        let values = means.iter().chain(&peaks).chain(seasonal.as_flattened());
        let mut row = [1.0; COLUMNS];
        row[CURRENT_LOAD_COLUMN] = current_load;
        for (column, value) in row[CURRENT_LOAD_COLUMN + 1..].iter_mut().zip(values) {
            *column = value - current_load;
        }
        row
    }
}

/// Returns the features from which the bounds are predicted.
fn error_row(row: &[f32; COLUMNS], means: [f32; 3], recent: [f32; 3]) -> [f32; ERROR_COLUMNS] {
    let [at_ready, _, horizon_peak] = means;
    let [fast, middle, slow] = recent;
    let hour_peak = row[HOUR_PEAK_COLUMN];
    let expected_change = (at_ready - row[CURRENT_LOAD_COLUMN]).abs();
    [
        1.0,
        at_ready,
        fast,
        middle,
        slow,
        horizon_peak - at_ready,
        expected_change,
        hour_peak,
    ]
}

fn track_error(recent: &mut [f32; 3], error: f32) {
    for (mean, share) in recent.iter_mut().zip(ERROR_SMOOTHING) {
        *mean += share * (error.abs() - *mean);
    }
}

/// Fits each level's expectile, starting from the weights of the level below. The first level is the mean itself.
fn fit_bounds(rows: &[[f32; ERROR_COLUMNS]], residuals: &[f32]) -> [[f32; ERROR_COLUMNS]; LEVELS] {
    let mut weights = [[0.0; ERROR_COLUMNS]; LEVELS];
    for (level, odds) in EXPECTILE_ODDS.into_iter().enumerate().skip(1) {
        weights[level] = expectile(rows, residuals, odds, BOUND_PENALTY, weights[level - 1]);
    }
    weights
}

impl LoadForecaster {
    /// Fits for a start-up time of `lead` minutes. Returns `None` if the history is too short.
    pub fn fit(past: &[f32], lead: usize) -> Option<Self> {
        // The newest minutes cannot be fitted, because their targets still lie in the future.
        let end = past.len().checked_sub(lead + HORIZON_MINUTES)?;
        let oldest = past.len().saturating_sub(MAX_FIT_MINUTES);
        let minutes = oldest.max(WARM_UP_MINUTES)..end;
        if past.len() < MIN_HISTORY_MINUTES || minutes.len() < MIN_HISTORY_MINUTES / 2 {
            return None;
        }

        let layout = FeatureLayout {
            lead,
            period: dominant_period(past),
        };
        let rows = Vec::from_iter(minutes.clone().map(|now| layout.row(&past[..now])));
        let targets = Vec::from_iter(minutes.clone().map(|now| layout.targets(&past[now..])));
        let ridge = RidgeSolver::new(&rows, RIDGE_PENALTY);
        let column = |table: &[[f32; 3]], index: usize| {
            table.iter().map(|row| row[index]).collect::<Vec<_>>()
        };
        let mean_weights = TARGETS.map(|index| ridge.solve(&rows, &column(&targets, index)));
        let next_weights = ridge.solve(&rows, &past[minutes.clone()]);

        // Replay the history to fit the bounds to the errors of those means.
        let mut recent_errors = [0.0; 3];
        let mut error_rows = Vec::new();
        let mut residuals = Vec::new();
        for ((row, target), actual) in rows.iter().zip(&targets).zip(&past[minutes]) {
            let expected = mean_weights.map(|weights| dot(&weights, row).max(0.0));
            error_rows.push(error_row(row, expected, recent_errors));
            residuals.push(TARGETS.map(|index| target[index] - expected[index]));
            track_error(&mut recent_errors, actual - dot(&next_weights, row));
        }
        let bound_weights = [AT_READY, HORIZON_PEAK]
            .map(|index| fit_bounds(&error_rows, &column(&residuals, index)));
        Some(Self {
            layout,
            mean_weights,
            bound_weights,
            recent_errors,
            next_weights,
        })
    }

    /// Returns the start-up time, in minutes, that the fit assumed.
    pub fn lead(&self) -> usize {
        self.layout.lead
    }

    /// Call exactly once per new minute in `past`, since this also updates the recent errors.
    pub fn predict(&mut self, past: &[f32]) -> LoadForecast {
        if let Some((actual, before)) = past.split_last() {
            let expected = dot(&self.next_weights, &self.layout.row(before));
            track_error(&mut self.recent_errors, actual - expected);
        }
        let row = self.layout.row(past);
        let means = self
            .mean_weights
            .map(|weights| dot(&weights, &row).max(0.0));
        let errors = error_row(&row, means, self.recent_errors);
        let estimate = |mean: f32, levels: [[f32; ERROR_COLUMNS]; LEVELS]| {
            // A running maximum keeps the bounds ascending.
            let mut bound = 0.0f32;
            LoadEstimate(levels.map(|weights| {
                bound = bound.max(mean + dot(&weights, &errors));
                bound
            }))
        };
        let [at_ready_weights, horizon_weights] = self.bound_weights;
        LoadForecast {
            at_ready: estimate(means[AT_READY], at_ready_weights),
            startup_peak: means[STARTUP_PEAK],
            horizon_peak: estimate(means[HORIZON_PEAK], horizon_weights),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_history_is_not_fitted() {
        assert!(LoadForecaster::fit(&[2.0; MIN_HISTORY_MINUTES - 1], 2).is_none());
    }

    #[test]
    fn periodic_spike_is_forecast_in_advance() {
        // The period divides neither an hour nor a day, so it has to be detected.
        let period: usize = 47;
        let lead = 2;
        let load = |minute: usize| {
            if minute.is_multiple_of(period) {
                30.0
            } else {
                2.0
            }
        };
        let past: Vec<_> = (0..period * 60).map(load).collect();
        let mut forecaster = LoadForecaster::fit(&past[..period * 50], lead).unwrap();
        for now in period * 55..period * 56 {
            let at_ready = forecaster.predict(&past[..now]).at_ready;
            assert!(
                (at_ready.mean() - load(now + lead)).abs() < 1.5,
                "{now}: {at_ready:?}"
            );
        }
    }
}
