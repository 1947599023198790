//! Requests by tick, with what an observer has seen at each.

use std::ops::Range;

use crate::observer::{Observer, Sight};
use crate::random::Random;
use crate::scaler::Terms;
use crate::{MINUTE, TICK_S};

/// What scalers are run on.
#[derive(Clone, Debug)]
pub struct Load {
    /// By tick.
    pub requests: Vec<f32>,
    /// After each tick.
    pub sights: Vec<Sight>,
    /// Of the service.
    pub terms: Terms,
    /// What a GPU is worth to jobs.
    pub worth: f64,
}

impl Load {
    /// Has an observer look at all ticks.
    pub fn new(requests: Vec<f32>, terms: Terms) -> Self {
        let mut observer = Observer::default();
        let ticks = (0..).zip(&requests);
        let sights = ticks.map(|(tick, count)| observer.count(tick, *count, terms.start_s));
        Self {
            sights: sights.collect(),
            requests,
            terms,
            worth: 1.0,
        }
    }

    /// A request takes as much work as keeps so many replicas busy on average.
    pub fn for_replicas(requests: Vec<f32>, replicas: f64, start_s: f64, budget: f64) -> Self {
        let all: f64 = requests.iter().copied().map(f64::from).sum();
        let a_minute = all * MINUTE as f64 / requests.len().max(1) as f64;
        let terms = Terms {
            least: 0,
            most: 100_000,
            budget,
            each: (a_minute / replicas).max(f64::MIN_POSITIVE),
            start_s,
        };
        Self::new(requests, terms)
    }

    /// The past, and what is judged.
    pub fn halves(&self) -> [Range<usize>; 2] {
        let all = self.requests.len();
        [0..all / 2, all / 2..all]
    }
}

/// Spreads counts of `step_s` each over ticks, as requests come that know nothing of each other.
pub fn spread(counts: &[f64], step_s: f64, seed: u64) -> Vec<f32> {
    let mut random = Random::new(seed, 2);
    let tick_s = TICK_S as f64;
    let mut ticks = vec![0.0; (counts.len() as f64 * step_s / tick_s).ceil() as usize];
    for (row, count) in counts.iter().enumerate() {
        let (mut at_s, end_s, mut left) = (row as f64 * step_s, (row + 1) as f64 * step_s, *count);
        while at_s < end_s {
            let tick = (at_s / tick_s) as usize;
            let until_s = end_s.min((tick + 1) as f64 * tick_s);
            let part = binomial(left, (until_s - at_s) / (end_s - at_s), &mut random);
            if let Some(sum) = ticks.get_mut(tick) {
                *sum += part as f32;
            }
            (at_s, left) = (until_s, left - part);
        }
    }
    ticks
}

fn binomial(count: f64, share: f64, random: &mut Random) -> f64 {
    if share >= 1.0 || count.fract() != 0.0 {
        count * share.min(1.0)
    } else if count < 50.0 {
        (0..count as u32).filter(|_| random.share() < share).count() as f64
    } else {
        let deviation = (count * share * (1.0 - share)).sqrt();
        (count * share + deviation * random.normal())
            .round()
            .clamp(0.0, count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_request_is_lost_or_moved_to_another_row() {
        let ticks = spread(&[7.0, 0.0, 12_345.0, 2.5], 60.0, 1);
        let minutes = Vec::from_iter(ticks.chunks(MINUTE).map(|ticks| ticks.iter().sum::<f32>()));
        assert_eq!(minutes[..3], [7.0, 0.0, 12_345.0]);
        assert!((minutes[3] - 2.5).abs() < 1e-5);
        assert_eq!(spread(&[1.0; 25], 1.0, 1), [10.0, 10.0, 5.0]);
    }
}
