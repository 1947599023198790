//! Loads that are made up: days and weeks, drift, bursts, timers and chance, in every mixture.

use crate::DAY;
use crate::random::Random;

/// Something that comes on top of the usual load.
struct Bursts {
    /// Times the usual load.
    height: f64,
    minutes: f64,
    /// Minutes between two.
    gap: f64,
    is_timed: bool,
}

impl Bursts {
    fn drawn(random: &mut Random) -> Self {
        let is_timed = random.share() < 0.4;
        let periods = [
            5.0, 10.0, 15.0, 30.0, 60.0, 60.0, 120.0, 360.0, 1_440.0, 1_440.0,
        ];
        let gap = match is_timed {
            true => periods[random.index(periods.len())],
            false => random.magnitude(20.0, 1_500.0),
        };
        Self {
            height: random.magnitude(0.2, 30.0),
            minutes: random.magnitude(1.0, (gap / 4.0).min(90.0)),
            gap,
            is_timed,
        }
    }

    fn add_to(&self, load: &mut [f64], random: &mut Random) {
        let spread = if self.is_timed {
            random.magnitude(0.03, 0.5)
        } else {
            0.7
        };
        let mut at = self.gap * random.share();
        while (at as usize) < load.len() {
            let height = self.height * (spread * random.normal()).exp();
            let minutes = (self.minutes * (spread * random.normal()).exp()).ceil() as usize;
            for value in load.iter_mut().skip(at as usize).take(minutes) {
                *value += height * (0.3 * spread * random.normal()).exp();
            }
            at += match self.is_timed {
                true => self.gap,
                false => self.gap * (1.3 * random.normal() - 0.8).exp(),
            };
        }
    }
}

/// Requests in each minute of so many days.
pub fn minutes(days: usize, seed: u64) -> Vec<f64> {
    let mut random = Random::new(seed, 4);
    let (swing, phase, weekend) = (
        random.magnitude(0.05, 1.5),
        random.share(),
        random.magnitude(0.4, 1.0),
    );
    let (drift, chance) = (random.magnitude(0.02, 0.5), random.magnitude(0.005, 0.5));
    let (kept, mut level) = (1.0 - 1.0 / random.magnitude(3.0, 300.0), 0.0);
    let mut load = Vec::from_iter((0..days * DAY).map(|minute| {
        let angle = std::f64::consts::TAU * (minute as f64 / DAY as f64 + phase);
        level = kept * level + drift * (1.0 - kept * kept).sqrt() * random.normal();
        let day = if minute / DAY % 7 >= 5 { weekend } else { 1.0 };
        day * (swing * (angle.sin() + 0.3 * (2.0 * angle).cos()) + level + chance * random.normal())
            .exp()
    }));
    for _ in 0..random.index(3) {
        Bursts::drawn(&mut random).add_to(&mut load, &mut random);
    }
    let scale = random.magnitude(30.0, 100_000.0) * load.len() as f64 / load.iter().sum::<f64>();
    let counted = |mean: f64| (mean + mean.sqrt() * random.normal()).round().max(0.0);
    load.into_iter()
        .map(|value| value * scale)
        .map(counted)
        .collect()
}
