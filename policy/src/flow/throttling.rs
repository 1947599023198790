//! Tracks thermally throttled GPUs, so that new allocations avoid them.

use std::collections::BTreeMap;

use berth_types::NodeId;

/// Relative speed below which a GPU counts as slow. A gang is as fast as its slowest GPU.
const SLOW_THRESHOLD: f64 = 0.8;
/// How long a GPU must be slow before it is avoided. A spike does not justify a restart.
const MIN_SLOW_MS: u64 = 10_000;
/// How long a GPU stays avoided after it was last slow. An idle GPU cools, but would overheat again under load.
const COOLDOWN_MS: u64 = 1_800_000;

type GpuKey = (NodeId, u16);

/// GPUs that have been slow lately.
#[derive(Clone, Debug, Default)]
pub(super) struct ThrottleTracker {
    periods: BTreeMap<GpuKey, SlowPeriod>,
}

#[derive(Clone, Copy, Debug)]
struct SlowPeriod {
    since_ms: u64,
    last_ms: u64,
}

impl SlowPeriod {
    fn is_sustained(&self) -> bool {
        self.last_ms.saturating_sub(self.since_ms) >= MIN_SLOW_MS
    }
}

impl ThrottleTracker {
    /// Records the current relative speeds of the throttled GPUs.
    pub(super) fn observe(&mut self, throttled: &BTreeMap<GpuKey, f64>, now_ms: u64) {
        for (&gpu, &speed) in throttled {
            if speed < SLOW_THRESHOLD {
                let period = self.periods.entry(gpu).or_insert(SlowPeriod {
                    since_ms: now_ms,
                    last_ms: now_ms,
                });
                period.last_ms = now_ms;
            }
        }
        // A spike is forgotten as soon as it ends, a sustained period only after the cooldown.
        self.periods.retain(|_, period| {
            let cool_ms = now_ms.saturating_sub(period.last_ms);
            cool_ms == 0 || (period.is_sustained() && cool_ms < COOLDOWN_MS)
        });
    }

    pub(super) fn gpus_to_avoid(&self) -> impl Iterator<Item = GpuKey> + '_ {
        self.periods
            .iter()
            .filter(|(_, period)| period.is_sustained())
            .map(|(gpu, _)| *gpu)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_is_avoided_from_sustained_throttling_until_cooldown() {
        let gpu = (NodeId(1), 3);
        let mut tracker = ThrottleTracker::default();
        let mut avoided = |now_ms, speed| {
            tracker.observe(&BTreeMap::from([(gpu, speed)]), now_ms);
            tracker.gpus_to_avoid().count()
        };
        assert_eq!(avoided(0, 0.5), 0);
        assert_eq!(avoided(9_999, 0.9), 0, "a short spike is ignored");
        assert_eq!(avoided(10_000, 0.5), 0);
        assert_eq!(avoided(20_000, 0.5), 1);
        assert_eq!(avoided(20_000 + COOLDOWN_MS - 1, 1.0), 1);
        assert_eq!(avoided(20_000 + COOLDOWN_MS, 1.0), 0);
    }
}
