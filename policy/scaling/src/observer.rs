//! Tracks a service's load and forecast at each tick, independently of any scaling decision.

use std::collections::VecDeque;

use crate::forecast::{LoadForecast, LoadForecaster, MIN_HISTORY_MINUTES};
use crate::history::RequestHistory;
use crate::{MINUTES_PER_DAY, TICKS_PER_MINUTE};

/// Windows, in ticks, for the mean and the peak load.
const MEAN_WINDOWS: [usize; 3] = [1, 3, TICKS_PER_MINUTE];
const PEAK_WINDOWS: [usize; 2] = [3 * TICKS_PER_MINUTE, RETAINED_TICKS];
const RETAINED_TICKS: usize = 10 * TICKS_PER_MINUTE;
/// Windows, in minutes, for the busiest minute.
const BUSIEST_WINDOWS: [usize; 4] = [30, 120, 360, MINUTES_PER_DAY];
/// Cap on the start-up time that the forecast assumes.
const MAX_LEAD_MINUTES: usize = 40;

/// A service's recent load. Like the forecast, loads are square roots of requests per minute.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct LoadObservation {
    /// Means over the last tick, half minute and minute.
    pub means: [f32; 3],
    /// The busiest tick of the last 3 and 10 minutes.
    pub peaks: [f32; 2],
    /// The busiest minute of the last half hour, 2 hours, 6 hours and day.
    pub busiest: [f32; 4],
    pub day_mean: f32,
    /// Ticks since the last request, or since the first tick.
    pub idle_ticks: u32,
    /// `None` while the history is too short.
    pub forecast: Option<LoadForecast>,
}

/// Counts the requests of one service.
#[derive(Clone, Debug, Default)]
pub struct LoadObserver {
    history: RequestHistory,
    forecaster: Option<LoadForecaster>,
    next_fit_minute: u64,
    /// Recent ticks' loads in requests per minute, newest first.
    ticks: VecDeque<f32>,
    current: MinuteCount,
    observed: LoadObservation,
}

/// The totals of the minute that is being counted.
#[derive(Clone, Debug, Default)]
struct MinuteCount {
    minute: u64,
    requests: f32,
    ticks: u32,
}

impl LoadObserver {
    /// Resumes from a stored `history`.
    pub fn new(history: RequestHistory) -> Self {
        Self {
            history,
            ..Self::default()
        }
    }

    pub fn history(&self) -> &RequestHistory {
        &self.history
    }

    /// Records the requests of `tick`, which counts from the Unix epoch. A replica's `startup_s` sets how far the
    /// forecast looks ahead.
    pub fn record_tick(&mut self, tick: u64, requests: f32, startup_s: f64) -> LoadObservation {
        let minute = tick / TICKS_PER_MINUTE as u64;
        // The previous minute is still open if its last tick was skipped.
        if minute != self.current.minute {
            self.close_minute(startup_s);
        }
        self.current.minute = minute;
        self.current.requests += requests;
        self.current.ticks += 1;
        if (tick + 1).is_multiple_of(TICKS_PER_MINUTE as u64) {
            self.close_minute(startup_s);
        }

        self.ticks.push_front(requests * TICKS_PER_MINUTE as f32);
        self.ticks.truncate(RETAINED_TICKS);
        let newest = |count: usize| self.ticks.iter().copied().take(count);
        let mean = |count: usize| newest(count).sum::<f32>() / count.min(self.ticks.len()) as f32;
        self.observed.means = MEAN_WINDOWS.map(|count| mean(count).sqrt());
        self.observed.peaks = PEAK_WINDOWS.map(|count| newest(count).fold(0.0, f32::max).sqrt());
        self.observed.idle_ticks = if requests > 0.0 {
            0
        } else {
            self.observed.idle_ticks.saturating_add(1)
        };
        self.observed
    }

    /// Appends the current minute to the history, and updates the long-term loads and the forecast.
    fn close_minute(&mut self, startup_s: f64) {
        let closed = std::mem::take(&mut self.current);
        if closed.ticks == 0 {
            return;
        }
        // A minute with skipped ticks is scaled up to a full one.
        let rate = closed.requests * TICKS_PER_MINUTE as f32 / closed.ticks as f32;
        self.history.push(closed.minute, rate);

        let counts = self.history.counts();
        let newest = |minutes: usize| counts.iter().rev().take(minutes).copied();
        self.observed.busiest =
            BUSIEST_WINDOWS.map(|minutes| newest(minutes).fold(0.0, f32::max).sqrt());
        let day_total: f32 = newest(MINUTES_PER_DAY).sum();
        self.observed.day_mean = (day_total / counts.len().clamp(1, MINUTES_PER_DAY) as f32).sqrt();
        self.update_forecast(closed.minute, startup_s);
    }

    /// Refits first if the history has grown by a third or a day, or the start-up time has changed by over a quarter.
    fn update_forecast(&mut self, minute: u64, startup_s: f64) {
        let lead = ((startup_s / 60.0).ceil() as usize).clamp(1, MAX_LEAD_MINUTES);
        let roots = self.history.roots();
        let has_stale_lead =
            |forecaster: &LoadForecaster| forecaster.lead().abs_diff(lead) > lead / 4;
        if roots.len() < MIN_HISTORY_MINUTES {
            self.forecaster = None;
        } else if minute >= self.next_fit_minute
            || self.forecaster.as_ref().is_none_or(has_stale_lead)
        {
            self.forecaster = LoadForecaster::fit(roots, lead);
            self.next_fit_minute = minute + (roots.len() / 3).min(MINUTES_PER_DAY) as u64;
        }
        self.observed.forecast = self.forecaster.as_mut().map(|fitted| fitted.predict(roots));
    }
}
