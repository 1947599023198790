//! The cost of resizing or moving a running job, by restart mechanism and state size.
//!
//! The constants come from `make restarts`, on CPUs and over loopback. `STANDBY_SHARE` is optimistic, since a standby runs
//! only a script's initial imports.

use berth_planner::estimate::ResizeCost;

/// The assumed state size of a job: 100 million parameters with Adam.
pub const DEFAULT_STATE_BYTES: u64 = 1_200_000_000;
/// A start from a standby takes this fraction of a cold start.
const STANDBY_SHARE: f64 = 0.2;
/// Transfer rates for a job's state: through a checkpoint, and directly between workers.
const CHECKPOINT_BYTES_PER_MS: u64 = 200_000;
const DIRECT_BYTES_PER_MS: u64 = 300_000;
/// Time to destroy one process group and form another.
const REGROUP_MS: u64 = 200;

/// How a job moves to a new allocation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RestartMechanism {
    /// All processes exit, and new ones start from scratch.
    #[default]
    Cold,
    /// New processes come from standbys that have already imported their libraries.
    Standby,
    /// Remaining workers regroup in place. If none remain, standbys are used.
    InPlace,
}

/// The transition to an attempt that immediately follows the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AttemptHandover {
    pub mechanism: RestartMechanism,
    /// Workers before and after.
    pub workers: (u32, u32),
    /// The new attempt reuses some of the previous nodes.
    pub keeps_nodes: bool,
    /// The new attempt has additional nodes, which have no standby yet.
    pub adds_nodes: bool,
    /// The job could keep training until its new nodes were ready: no pending job needed its GPUs, and no node had
    /// failed.
    pub can_overlap: bool,
}

impl AttemptHandover {
    /// The time lost in this handover by a job whose cold start takes `cold_ms`.
    pub fn cost(self, cold_ms: u64, state_bytes: u64, at_ms: u64) -> ResizeCost {
        let (before, after) = self.workers;
        let warm_ms = (cold_ms as f64 * STANDBY_SHARE) as u64;
        // Existing workers keep training while the new ones start.
        let new_share = f64::from(after.saturating_sub(before)) / f64::from(after.max(1));
        let idle_ms = |start_ms: u64| (new_share * start_ms as f64) as u64;
        let has_standbys = self.can_overlap || !self.adds_nodes;
        let cost_ms = match self.mechanism {
            // When shrinking, the remaining workers already have the state.
            RestartMechanism::InPlace if self.keeps_nodes && after < before => REGROUP_MS,
            RestartMechanism::InPlace if self.keeps_nodes && after > before => {
                let start_ms = if self.adds_nodes { cold_ms } else { warm_ms };
                REGROUP_MS + state_bytes / DIRECT_BYTES_PER_MS + idle_ms(start_ms)
            }
            RestartMechanism::Standby | RestartMechanism::InPlace if has_standbys => {
                let preload_ms = if self.adds_nodes { idle_ms(cold_ms) } else { 0 };
                warm_ms.max(state_bytes / CHECKPOINT_BYTES_PER_MS) + preload_ms
            }
            _ => cold_ms,
        };
        ResizeCost {
            direction: after.cmp(&before),
            cost_ms: cost_ms.min(cold_ms),
            at_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::RestartMechanism::{InPlace, Standby};
    use super::*;

    #[test]
    fn cost_depends_on_mechanism_and_state_size() {
        const COLD_MS: u64 = 30_000;
        // (mechanism, workers before and after, adds nodes, can overlap, state bytes, expected cost)
        let cases = [
            (InPlace, (4, 2), false, false, 0, 200),
            // Half of the workers are new, and idle for a standby start of 6,000.
            (InPlace, (2, 4), false, true, 0, 200 + 3_000),
            // 200 to regroup, 1,000 for the transfer, and half a cold start.
            (InPlace, (2, 4), true, true, 300_000_000, 16_200),
            // The longer of a standby start and the checkpoint's transfer.
            (Standby, (4, 2), false, false, 0, 6_000),
            (Standby, (4, 2), false, false, 2_000_000_000, 10_000),
            // Without overlap, the new nodes have no time for imports.
            (Standby, (2, 2), true, false, 0, COLD_MS),
            // The cost never exceeds that of a cold start.
            (Standby, (2, 2), true, true, u64::MAX / 2, COLD_MS),
        ];
        for (mechanism, workers, adds_nodes, can_overlap, bytes, expected_ms) in cases {
            let handover = AttemptHandover {
                mechanism,
                workers,
                keeps_nodes: true,
                adds_nodes,
                can_overlap,
            };
            let cost_ms = handover.cost(COLD_MS, bytes, 0).cost_ms;
            assert_eq!(cost_ms, expected_ms, "{handover:?} with {bytes} bytes");
        }
    }
}
