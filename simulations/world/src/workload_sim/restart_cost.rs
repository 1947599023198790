//! What a change costs a job that runs, by the way in which it is made and the size of the job's state.
//!
//! The figures are those of `make restarts` (docs/benchmarks.md), rounded up. They were measured on CPUs, over loopback.

use berth_planner::estimate::Change;

/// The state of a job of which nothing is known: 100 million parameters with Adam.
pub const USUAL_STATE_BYTES: u64 = 1_200_000_000;
/// Of a cold start, what is left with a standby.
const STANDBY_SHARE: f64 = 0.2;
/// State on its way through a checkpoint, and from one worker to another.
const BYTES_PER_MS: (u64, u64) = (200_000, 300_000);
/// Ending one group and forming another.
const REGROUP_MS: u64 = 200;

/// How jobs get other GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mechanism {
    /// Their processes end, and new ones start from nothing.
    #[default]
    Cold,
    /// New ones have imported their libraries beforehand.
    Standby,
    /// They regroup where some stay, and have standbys otherwise.
    InPlace,
}

/// How an attempt follows on the one before, if it does so at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Succession {
    /// What the job can do.
    pub mechanism: Mechanism,
    /// Workers before and after.
    pub workers: (u32, u32),
    /// It had some of the same nodes before.
    pub stays: bool,
    /// It has nodes that it had not, and so no standby there yet.
    pub spreads: bool,
    /// It could train on until its new nodes were ready: no job that waited needed its GPUs, and no node had failed.
    pub has_time: bool,
}

impl Succession {
    /// For a job whose cold start takes so long.
    pub fn change(self, cold_ms: u64, state_bytes: u64, at_ms: u64) -> Change {
        let (before, after) = self.workers;
        let warm_ms = (cold_ms as f64 * STANDBY_SHARE) as u64;
        // Those that it had work on while the new ones start.
        let new_share = f64::from(after.saturating_sub(before)) / f64::from(after.max(1));
        let idle_ms = |start_ms: u64| (new_share * start_ms as f64) as u64;
        let ms = match self.mechanism {
            Mechanism::InPlace if self.stays && after < before => REGROUP_MS,
            Mechanism::InPlace if self.stays && after > before => {
                let start_ms = if self.spreads { cold_ms } else { warm_ms };
                REGROUP_MS + state_bytes / BYTES_PER_MS.1 + idle_ms(start_ms)
            }
            Mechanism::Standby | Mechanism::InPlace if self.has_time || !self.spreads => {
                let fetch_ms = if self.spreads { idle_ms(cold_ms) } else { 0 };
                warm_ms.max(state_bytes / BYTES_PER_MS.0) + fetch_ms
            }
            _ => cold_ms,
        };
        Change {
            direction: after.cmp(&before),
            ms: ms.min(cold_ms),
            at_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_has_its_price_and_state_adds_to_it() {
        let ms = |mechanism, workers, spreads, has_time, bytes| {
            let succession = Succession {
                mechanism,
                workers,
                stays: true,
                spreads,
                has_time,
            };
            succession.change(30_000, bytes, 0).ms
        };
        assert_eq!(ms(Mechanism::InPlace, (4, 2), false, false, 0), 200);
        assert_eq!(ms(Mechanism::InPlace, (2, 4), false, true, 0), 200 + 3_000);
        assert_eq!(
            ms(Mechanism::InPlace, (2, 4), true, true, 300_000_000),
            200 + 1_000 + 15_000
        );
        assert_eq!(ms(Mechanism::Standby, (4, 2), false, false, 0), 6_000);
        assert_eq!(
            ms(Mechanism::Standby, (4, 2), false, false, 2_000_000_000),
            10_000
        );
        assert_eq!(
            ms(Mechanism::Standby, (2, 2), true, false, 0),
            30_000,
            "no time for imports"
        );
        assert_eq!(
            ms(Mechanism::Standby, (2, 2), true, true, u64::MAX / 2),
            30_000
        );
    }
}
