//! How far each side can be pressed, by more load or fewer nodes, until jobs take too long.

use super::trials::{Side, Trial};

/// Too long is so many times the plain side's mean completion time on the workload as recorded.
pub(super) const TOLERANCE: f64 = 1.1;
const HALVINGS: u32 = 6;

/// What is changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pressure {
    Load,
    Nodes,
}

/// What a search has found.
#[derive(Debug)]
pub(super) struct Limit {
    /// In percent of what was recorded; none if every run has passed, or none.
    pub(super) percent: Option<u32>,
    /// Percent and mean completion time of its runs, in order.
    pub(super) points: Vec<(f64, f64)>,
}

impl Pressure {
    /// The percentages between which a limit is looked for, the mildest first.
    pub(super) fn range(self) -> (u32, u32) {
        match self {
            Self::Load => (80, 800),
            Self::Nodes => (105, 15),
        }
    }

    /// By halving. `completion` makes a run, and has no answer unless all its jobs have ended.
    pub(super) fn limit(
        self,
        side: Side,
        most: f64,
        completion: impl Fn(Trial) -> anyhow::Result<Option<f64>>,
    ) -> anyhow::Result<Limit> {
        let ((mut good, mut bad), mut points) = (self.range(), Vec::new());
        for _ in 0..HALVINGS {
            let percent = f64::from(good * bad).sqrt().round() as u32;
            let found = completion(match self {
                Self::Load => Trial::Load(side, percent),
                Self::Nodes => Trial::Nodes(side, percent),
            })?;
            points.extend(found.map(|hours| (f64::from(percent), hours)));
            match found.is_some_and(|hours| hours <= most) {
                true => good = percent,
                false => bad = percent,
            }
        }
        points.sort_by(|a, b| a.0.total_cmp(&b.0));
        let percent = (good != self.range().0 && bad != self.range().1).then_some(good);
        Ok(Limit { percent, points })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_found_within_four_percent_or_not_at_all() {
        let limit = |most| {
            let hours = |trial| match trial {
                Trial::Load(_, percent) => Ok(Some(f64::from(percent))),
                _ => Ok(None),
            };
            Pressure::Load
                .limit(Side::Plain, most, hours)
                .unwrap()
                .percent
        };
        assert!(matches!(limit(200.0), Some(192..=200)));
        assert_eq!((limit(10.0), limit(10_000.0)), (None, None));
    }
}
