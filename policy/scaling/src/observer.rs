//! What is known of a service's requests at each tick. It does not depend on what any scaler has decided.

use std::collections::VecDeque;

use crate::forecast::{Forecast, LEAST_MINUTES, Outlook};
use crate::history::History;
use crate::{DAY, MINUTE, TICK_S};

/// Ticks over which requests are averaged, and over which their peak is taken.
const MEANS: [usize; 3] = [1, 3, MINUTE];
const PEAKS: [usize; 2] = [3 * MINUTE, 10 * MINUTE];
/// Minutes over which the busiest one is taken.
const BUSIEST: [usize; 4] = [30, 120, 360, DAY];
/// No start is forecast for longer than so many minutes.
const MOST_LEAD: usize = 40;

/// All in square roots of requests a minute, as the forecast is.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Sight {
    /// Of the last tick, half minute and minute.
    pub means: [f32; 3],
    /// The busiest tick of the last 3 and 10 minutes.
    pub peaks: [f32; 2],
    /// The busiest minute of the last half hour, 2 hours, 6 hours and day.
    pub busiest: [f32; 4],
    /// The last day's mean.
    pub day: f32,
    /// Ticks since the last request, or since the first tick.
    pub idle: u32,
    /// None while the history is too short.
    pub outlook: Option<Outlook>,
}

/// Counts the requests of one service.
#[derive(Clone, Debug, Default)]
pub struct Observer {
    history: History,
    forecast: Option<Forecast>,
    /// The minute in which the next fit is due.
    fit_at: u64,
    /// Newest first, as requests a minute.
    ticks: VecDeque<f32>,
    /// The minute that is being counted, its requests, and its ticks.
    minute: (u64, f32, u32),
    sight: Sight,
}

impl Observer {
    /// Goes on from what an earlier one has counted.
    pub fn new(history: History) -> Self {
        Self {
            history,
            ..Self::default()
        }
    }

    /// What it has counted.
    pub fn history(&self) -> &History {
        &self.history
    }

    /// Takes the requests of a tick, which is counted since 1970.
    pub fn count(&mut self, tick: u64, requests: f32, start_s: f64) -> Sight {
        let minute = tick / MINUTE as u64;
        if minute != self.minute.0 {
            self.close_minute(start_s);
        }
        self.minute = (minute, self.minute.1 + requests, self.minute.2 + 1);
        if (tick + 1).is_multiple_of(60 / TICK_S) {
            self.close_minute(start_s);
        }
        self.ticks.push_front(requests * MINUTE as f32);
        self.ticks.truncate(PEAKS[1]);
        let newest = |count: usize| self.ticks.iter().copied().take(count);
        let mean = |count: usize| newest(count).sum::<f32>() / count.min(self.ticks.len()) as f32;
        self.sight.means = MEANS.map(|count| mean(count).sqrt());
        self.sight.peaks = PEAKS.map(|count| newest(count).fold(0.0, f32::max).sqrt());
        self.sight.idle = match requests > 0.0 {
            true => 0,
            false => self.sight.idle.saturating_add(1),
        };
        self.sight
    }

    fn close_minute(&mut self, start_s: f64) {
        let (minute, requests, ticks @ 1..) = std::mem::take(&mut self.minute) else {
            return;
        };
        (self.history).push(minute, requests * MINUTE as f32 / ticks as f32);
        let counts = self.history.counts();
        let newest = |minutes: usize| counts.iter().rev().take(minutes).copied();
        self.sight.busiest = BUSIEST.map(|minutes| newest(minutes).fold(0.0, f32::max).sqrt());
        self.sight.day = (newest(DAY).sum::<f32>() / counts.len().clamp(1, DAY) as f32).sqrt();
        let lead = ((start_s / 60.0).ceil() as usize).clamp(1, MOST_LEAD);
        let roots = self.history.roots();
        let is_off = |forecast: &Forecast| forecast.lead().abs_diff(lead) > lead / 4;
        if roots.len() < LEAST_MINUTES {
            self.forecast = None;
        } else if minute >= self.fit_at || self.forecast.as_ref().is_none_or(is_off) {
            self.forecast = Forecast::fit(roots, lead);
            self.fit_at = minute + (roots.len() / 3).min(DAY) as u64;
        }
        self.sight.outlook = self.forecast.as_mut().map(|fitted| fitted.outlook(roots));
    }
}
