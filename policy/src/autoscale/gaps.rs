//! Learns a pool's idle timeout from how soon its idle nodes were needed again.
//!
//! Keeping an idle node costs node time. Releasing it costs a later boot, for which jobs wait. The timeout is the one
//! that would have been cheapest for the recent gaps.
//!
//! Source: Karlin, Li, Manasse and Owicki, "Empirical studies of competitive spinning for a shared-memory
//! multiprocessor", SOSP 1991: the same choice between spinning and blocking.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// Gaps remembered per pool.
const MAX_SAMPLES: usize = 256;
/// Gaps needed before a timeout is derived.
const MIN_SAMPLES: usize = 16;
/// A node that is about to get a job may have to wait for a scheduling round.
const MIN_IDLE_TIMEOUT_MS: u64 = 30_000;
/// Cost of a boot in node time, as a multiple of the boot time: once for the node and once for the waiting job.
const BOOT_COST: u64 = 2;

/// Recent intervals between a pool's node becoming idle and the pool needing a node again.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct IdleGaps {
    #[serde(rename = "seen_ms")]
    gaps_ms: VecDeque<u64>,
    /// When each released node had become idle. A scale-up consumes the newest entry.
    #[serde(rename = "gone_since_ms")]
    released_idle_since_ms: VecDeque<u64>,
    #[serde(skip)]
    is_dirty: bool,
}

impl IdleGaps {
    /// Records that a node that was idle since `since_ms` is needed again.
    pub(super) fn record_reuse(&mut self, since_ms: u64, now_ms: u64) {
        push_bounded(&mut self.gaps_ms, now_ms.saturating_sub(since_ms));
        self.is_dirty = true;
    }

    /// Records the release of a node that was idle since `since_ms`.
    pub(super) fn record_scale_down(&mut self, since_ms: u64) {
        push_bounded(&mut self.released_idle_since_ms, since_ms);
        self.is_dirty = true;
    }

    /// Returns whether the gaps have changed since the last call.
    pub(super) fn take_dirty(&mut self) -> bool {
        std::mem::take(&mut self.is_dirty)
    }

    /// Records a request for one more node, which the most recently released node could have served.
    pub(super) fn record_scale_up(&mut self, now_ms: u64) {
        if let Some(since_ms) = self.released_idle_since_ms.pop_back() {
            self.record_reuse(since_ms, now_ms);
        }
    }

    /// Returns the cheapest timeout, or `None` if there are too few samples.
    pub(super) fn idle_timeout_ms(&self, boot_ms: u64) -> Option<u64> {
        if self.gaps_ms.len() < MIN_SAMPLES {
            return None;
        }
        let mut gaps: Vec<u64> = self.gaps_ms.iter().copied().collect();
        gaps.sort_unstable();

        // With a timeout of 0, every gap costs a boot.
        let mut timeout_ms = 0;
        let mut min_cost = gaps.len() as u64 * BOOT_COST * boot_ms;
        let mut waited_ms = 0;
        for (index, &gap_ms) in gaps.iter().enumerate() {
            waited_ms += gap_ms;
            // With this gap as the timeout, each longer gap costs the full timeout plus a boot.
            let longer_gaps = (gaps.len() - index - 1) as u64;
            let cost = waited_ms + longer_gaps * (gap_ms + BOOT_COST * boot_ms);
            if cost < min_cost {
                min_cost = cost;
                timeout_ms = gap_ms;
            }
        }
        Some(timeout_ms.max(MIN_IDLE_TIMEOUT_MS))
    }
}

fn push_bounded(samples: &mut VecDeque<u64>, value: u64) {
    if samples.len() == MAX_SAMPLES {
        samples.pop_front();
    }
    samples.push_back(value);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle_timeout_ms(gaps_ms: &[u64], boot_ms: u64) -> Option<u64> {
        let mut gaps = IdleGaps::default();
        for gap_ms in gaps_ms {
            gaps.record_reuse(1_000, 1_000 + gap_ms);
        }
        gaps.idle_timeout_ms(boot_ms)
    }

    #[test]
    fn idle_timeout_balances_gaps_against_boot_cost() {
        let too_few_gaps = [10; MIN_SAMPLES - 1];
        assert_eq!(idle_timeout_ms(&too_few_gaps, 100), None);

        // The slower a boot, the longer the gaps that are worth waiting out.
        let mixed_gaps = [[40_000; 8], [60_000; 8], [9_000_000; 8]].concat();
        assert_eq!(idle_timeout_ms(&mixed_gaps, 100), Some(MIN_IDLE_TIMEOUT_MS));
        assert_eq!(idle_timeout_ms(&mixed_gaps, 100_000), Some(60_000));
        assert_eq!(idle_timeout_ms(&mixed_gaps, 10_000_000), Some(9_000_000));
    }

    #[test]
    fn scale_up_ends_gap_of_last_released_node() {
        let mut gaps = IdleGaps::default();
        gaps.record_scale_down(100);
        gaps.record_scale_down(300);
        gaps.record_scale_up(1_000);
        gaps.record_scale_up(1_000);
        // No released node is left to match this request.
        gaps.record_scale_up(1_000);
        assert_eq!(gaps.gaps_ms, [1_000 - 300, 1_000 - 100]);
    }
}
