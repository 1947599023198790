//! Decides when a slowdown is worth mitigating, as a ski-rental problem.
//!
//! Waiting loses time on every step, while a mitigation costs a one-off pause. The slowdown's duration is unknown, so
//! the gang waits until the lost time equals the cost of the cheapest useful mitigation, and then applies it. This
//! costs at most twice the offline optimum (Karlin, Manasse, Rudolph and Sleator, "Competitive snoopy caching",
//! Algorithmica 3, 1988).

use super::{DetectedSlowdown, SlowdownCause};

/// A response to a slowdown, from the cheapest to the most expensive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mitigation {
    /// Split each batch among the ranks by their speed.
    Rebalance,
    /// Resume from the checkpoint, with the slow rank on another node.
    Move,
    /// Resume from the checkpoint, with all ranks on other nodes.
    Restart,
}

impl Mitigation {
    /// Whether this mitigation addresses the slowdown's cause.
    pub fn helps(self, slow: &DetectedSlowdown) -> bool {
        match (self, slow.rank.is_some()) {
            // Fewer samples do not speed up communication.
            (Mitigation::Rebalance, true) => slow.cause != SlowdownCause::Network,
            // A rank's data moves with it.
            (Mitigation::Move, true) => slow.cause != SlowdownCause::Data,
            // If all ranks compute for longer at once, the work itself has grown.
            (Mitigation::Restart, false) => {
                matches!(slow.cause, SlowdownCause::Network | SlowdownCause::Input)
            }
            (Mitigation::Rebalance | Mitigation::Move, false) | (Mitigation::Restart, true) => {
                false
            }
        }
    }
}

/// A mitigation that is available now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MitigationOption {
    pub mitigation: Mitigation,
    /// The training time that the mitigation costs.
    pub cost_ms: u64,
}

/// The cheapest useful mitigation, once `lost_ms` has reached its cost.
pub fn choose_mitigation(
    slow: &DetectedSlowdown,
    lost_ms: u64,
    options: &[MitigationOption],
) -> Option<MitigationOption> {
    let applicable = options
        .iter()
        .filter(|option| option.mitigation.helps(slow));
    let cheapest = applicable.min_by_key(|option| (option.cost_ms, option.mitigation));
    cheapest.filter(|option| option.cost_ms <= lost_ms).copied()
}

#[cfg(test)]
mod tests {
    use super::{DetectedSlowdown, Mitigation, MitigationOption, SlowdownCause, choose_mitigation};
    use crate::stragglers::StepCost;

    #[test]
    fn cheapest_useful_mitigation_is_chosen_at_break_even() {
        let slow = |rank, cause| DetectedSlowdown {
            rank,
            cause,
            cost: StepCost::default(),
            baseline: StepCost::default(),
        };
        let option = |mitigation, cost_ms| MitigationOption {
            mitigation,
            cost_ms,
        };
        let options = [
            option(Mitigation::Move, 900),
            option(Mitigation::Rebalance, 100),
            option(Mitigation::Restart, 900),
        ];
        let cases = [
            (Some(3), SlowdownCause::Compute, 99, None),
            (
                Some(3),
                SlowdownCause::Compute,
                100,
                Some(Mitigation::Rebalance),
            ),
            (Some(3), SlowdownCause::Network, 899, None),
            (Some(3), SlowdownCause::Network, 900, Some(Mitigation::Move)),
            (
                Some(3),
                SlowdownCause::Data,
                5_000,
                Some(Mitigation::Rebalance),
            ),
            (
                None,
                SlowdownCause::Network,
                5_000,
                Some(Mitigation::Restart),
            ),
            (None, SlowdownCause::Data, 5_000, None),
        ];
        for (rank, cause, lost_ms, mitigation) in cases {
            let chosen = choose_mitigation(&slow(rank, cause), lost_ms, &options);
            assert_eq!(
                chosen.map(|option| option.mitigation),
                mitigation,
                "{rank:?} {cause} {lost_ms}"
            );
        }
    }
}
