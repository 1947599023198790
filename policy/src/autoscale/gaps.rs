//! How long an idle node is worth keeping, by how soon nodes of its pool were needed again.
//!
//! To keep a node costs its time until somebody needs it; to give it back costs a boot, and jobs that wait for it. The time
//! to keep it for is the one that would have been cheapest for the gaps seen last.
//!
//! Source: Karlin, Li, Manasse and Owicki, "Empirical studies of competitive spinning for a shared-memory multiprocessor",
//! SOSP 1991: the same choice between spinning and blocking.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// Gaps that are remembered of a pool.
const MOST: usize = 256;
/// Gaps that have to be known before they count.
const LEAST: usize = 16;
/// Shortest time to keep a node, in milliseconds: who is about to get a job waits for a round.
const LEAST_MS: u64 = 30_000;
/// What a boot costs, in its own length of a node's time: the node itself, and as much for who waits.
const BOOT_COST: u64 = 2;

/// Times between a node of a pool becoming idle and somebody needing one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Gaps {
    seen_ms: VecDeque<u64>,
    /// Since when nodes had been idle that were given back and not yet missed.
    gone_since_ms: VecDeque<u64>,
    #[serde(skip)]
    has_news: bool,
}

impl Gaps {
    /// A node that had been idle since then is needed.
    pub(super) fn used(&mut self, since_ms: u64, now_ms: u64) {
        push(&mut self.seen_ms, now_ms.saturating_sub(since_ms));
        self.has_news = true;
    }

    /// A node that had been idle since then is given back.
    pub(super) fn gone(&mut self, since_ms: u64) {
        push(&mut self.gone_since_ms, since_ms);
        self.has_news = true;
    }

    /// True if it has changed since this was asked last.
    pub(super) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// One more node is asked for: whichever was given back last would have been of use.
    pub(super) fn missed(&mut self, now_ms: u64) {
        if let Some(since_ms) = self.gone_since_ms.pop_back() {
            self.used(since_ms, now_ms);
        }
    }

    /// How long to keep an idle node, if enough is known.
    pub(super) fn keep_ms(&self, boot_ms: u64) -> Option<u64> {
        if self.seen_ms.len() < LEAST {
            return None;
        }
        let mut gaps: Vec<u64> = self.seen_ms.iter().copied().collect();
        gaps.sort_unstable();
        let mut waited_ms = 0;
        let costs = (1..).zip(&gaps).map(|(count, &gap_ms)| {
            waited_ms += gap_ms;
            // Whoever comes later finds it gone, after as long.
            let later = gaps.len() as u64 - count;
            (waited_ms + later * (gap_ms + BOOT_COST * boot_ms), gap_ms)
        });
        // Or everybody finds it gone.
        let all = gaps.len() as u64 * BOOT_COST * boot_ms;
        let (_, keep_ms) = costs.chain([(all, 0)]).min()?;
        Some(keep_ms.max(LEAST_MS))
    }
}

fn push(known: &mut VecDeque<u64>, value: u64) {
    if known.len() == MOST {
        known.pop_front();
    }
    known.push_back(value);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keep_ms(gaps_ms: &[u64], boot_ms: u64) -> Option<u64> {
        let mut gaps = Gaps::default();
        for gap_ms in gaps_ms {
            gaps.used(1_000, 1_000 + gap_ms);
        }
        gaps.keep_ms(boot_ms)
    }

    #[test]
    fn nodes_are_kept_for_as_long_as_somebody_comes_soon() {
        assert_eq!(keep_ms(&[10; LEAST - 1], 100), None, "too little is known");
        let soon_or_late = [[40_000; 8], [60_000; 8], [9_000_000; 8]].concat();
        assert_eq!(keep_ms(&soon_or_late, 100_000), Some(60_000));
        assert_eq!(
            keep_ms(&soon_or_late, 100),
            Some(LEAST_MS),
            "boots are cheap"
        );
        let dear = keep_ms(&soon_or_late, 10_000_000);
        assert_eq!(dear, Some(9_000_000), "boots are dear");
    }

    #[test]
    fn who_was_given_back_last_is_missed_first() {
        let mut gaps = Gaps::default();
        gaps.gone(100);
        gaps.gone(300);
        gaps.missed(1_000);
        gaps.missed(1_000);
        gaps.missed(1_000);
        assert_eq!(gaps.seen_ms, [700, 900]);
    }
}
