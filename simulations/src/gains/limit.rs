//! Finds the highest load, or the fewest nodes, at which a scheduler still completes jobs in time.

use super::trials::{ComparedScheduler, GainsTrial};

/// The allowed mean completion time, as a multiple of the baseline's on the recorded workload.
pub(super) const TOLERANCE: f64 = 1.1;
const BISECTION_STEPS: u32 = 6;

/// The quantity that a search varies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StressAxis {
    Load,
    Nodes,
}

#[derive(Debug)]
pub(super) struct StressLimit {
    /// The limit in percent of the recorded value; `None` if all runs passed or all failed.
    pub(super) percent: Option<u32>,
    /// The percentage and mean completion time of each run, sorted by percentage.
    pub(super) points: Vec<(f64, f64)>,
}

impl StressAxis {
    /// The search range in percent, with the easier end first.
    pub(super) fn range(self) -> (u32, u32) {
        match self {
            Self::Load => (80, 800),
            Self::Nodes => (105, 15),
        }
    }

    /// Bisects the range geometrically. `completion` runs a trial, and returns `None` unless all its jobs ended.
    pub(super) fn find_limit(
        self,
        side: ComparedScheduler,
        max_hours: f64,
        completion: impl Fn(GainsTrial) -> anyhow::Result<Option<f64>>,
    ) -> anyhow::Result<StressLimit> {
        let (mut good, mut bad) = self.range();
        let mut points = Vec::new();
        for _ in 0..BISECTION_STEPS {
            let percent = f64::from(good * bad).sqrt().round() as u32;
            let mean_hours = completion(match self {
                Self::Load => GainsTrial::Load(side, percent),
                Self::Nodes => GainsTrial::Nodes(side, percent),
            })?;
            points.extend(mean_hours.map(|hours| (f64::from(percent), hours)));
            if mean_hours.is_some_and(|hours| hours <= max_hours) {
                good = percent
            } else {
                bad = percent
            }
        }
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        let percent = (good != self.range().0 && bad != self.range().1).then_some(good);
        Ok(StressLimit { percent, points })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_found_within_four_percent_or_not_at_all() {
        let limit = |max_hours| {
            let hours = |trial| match trial {
                GainsTrial::Load(_, percent) => Ok(Some(f64::from(percent))),
                _ => Ok(None),
            };
            StressAxis::Load
                .find_limit(ComparedScheduler::Plain, max_hours, hours)
                .unwrap()
                .percent
        };
        assert!(matches!(limit(200.0), Some(192..=200)));
        assert_eq!((limit(10.0), limit(10_000.0)), (None, None));
    }
}
