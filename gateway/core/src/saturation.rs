//! How many pending requests keep a replica busy. A request is pending from being sent until its first token or response.
//!
//! With `n` pending requests that each wait `w`, a replica finishes one every `w / n` (Little's law). That interval shrinks as `n`
//! grows, until the replica is saturated. From this knee on, further requests only queue inside the replica, and are better kept at the
//! gateway, where another replica can take them. A limit that is too low would cost throughput, so one is set only on significant
//! evidence, at twice the knee, and twice that is tried regularly.

/// Levels of concurrency: 1, 2, up to 4, up to 8, and so on.
const LEVELS: usize = 13;
/// Samples that a level needs, and the number of newest samples that count.
const SAMPLES: (f64, f64) = (4.0, 200.0);
/// A level is saturated if it has this share of the throughput of a higher one.
const SATURATED: f64 = 0.7;
/// A higher level that is slower than by this factor had dearer requests, and says nothing about saturation.
const DEARER: f64 = 2.0;
/// Saturation counts once so many pending requests were measured.
const LEAST_MEASURED: u32 = 8;
/// Standard errors by which that must hold.
const CONFIDENCE: f64 = 1.5;
/// Relative variance that is assumed on top of the measured one, since few samples can agree by chance.
const PRIOR_VARIANCE: f64 = 0.02;

#[derive(Clone, Copy, Debug, Default)]
struct Level {
    samples: f64,
    /// Means: of the pending requests, of the interval in seconds, and of its square.
    pending: f64,
    interval: f64,
    square: f64,
}

impl Level {
    fn error(&self) -> f64 {
        let variance = (self.square - self.interval.powi(2)).max(0.0);
        ((variance + PRIOR_VARIANCE * self.interval.powi(2)) / self.samples).sqrt()
    }

    fn is_slower_than(&self, higher: &Self) -> bool {
        SATURATED * self.interval > higher.interval + higher.error()
    }

    fn keeps_up_with(&self, higher: &Self) -> bool {
        higher.pending >= 1.5 * self.pending
            && higher.interval <= DEARER * self.interval
            && SATURATED * (self.interval + CONFIDENCE * self.error())
                <= higher.interval - CONFIDENCE * higher.error()
    }
}

/// Where a replica is saturated.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Knee {
    /// Pending requests.
    pub(crate) pending: u32,
    /// Seconds between two responses from there on.
    pub(crate) interval: f64,
}

/// Throughput by concurrency, for one kind of request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Curve([Level; LEVELS]);

impl Curve {
    /// A request was one of so many pending ones when it was sent, and waited so long for its response.
    pub(crate) fn sample(&mut self, pending: u32, seconds: f64) {
        let index = pending.max(1).next_power_of_two().ilog2() as usize;
        let (level, interval) = (
            &mut self.0[index.min(LEVELS - 1)],
            seconds / f64::from(pending.max(1)),
        );
        level.samples = (level.samples + 1.0).min(SAMPLES.1);
        level.pending += (f64::from(pending) - level.pending) / level.samples;
        level.interval += (interval - level.interval) / level.samples;
        level.square += (interval.powi(2) - level.square) / level.samples;
    }

    fn measured(&self, from: usize) -> impl DoubleEndedIterator<Item = (usize, &Level)> {
        let levels = self.0.iter().enumerate().skip(from);
        levels.filter(|(_, level)| level.samples >= SAMPLES.0)
    }

    /// The most pending requests that were measured; 0 before any.
    pub(crate) fn highest(&self) -> u32 {
        self.measured(0).next_back().map_or(0, |(at, _)| 1 << at)
    }

    /// `None` unless saturation was seen.
    pub(crate) fn knee(&self) -> Option<Knee> {
        let mut knee = None;
        for (at, level) in self.measured(0).rev() {
            let higher = || self.measured(at + 1).map(|(_, higher)| higher);
            if higher().any(|higher| level.is_slower_than(higher)) {
                break;
            }
            if let Some(higher) = higher().find(|higher| level.keeps_up_with(higher)) {
                knee = Some(Knee {
                    pending: 1 << at,
                    interval: higher.interval,
                });
            }
        }
        knee.filter(|_| self.highest() >= LEAST_MEASURED)
    }
}
