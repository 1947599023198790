//! With thousands of lines, their ranks are kept between rounds, so that a round reads only the best.
//!
//! A line is ranked anew when its jobs change, and all are in rotation. A stale rank only decides when its line is read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::JobId;

use super::backlog::{Line, Lines};
use super::ranking::Tier;

/// With fewer lines, each round ranks them all.
const MIN_LINES: usize = 1_024;
/// Every line is ranked anew within this time.
const REFRESH_MS: u64 = 60_000;

/// Priority, tier, and a value that waiting alone does not change. The greatest goes first.
pub(super) type StableRank = (i32, Tier, i64, std::cmp::Reverse<JobId>);

#[derive(Clone, Debug, Default)]
pub(super) struct RankCache {
    ranks: BTreeMap<Arc<Line>, StableRank>,
    pub(super) ordered: BTreeMap<StableRank, Arc<Line>>,
    /// By queue: the lines in [`Tier::Gathers`].
    pub(super) gathering: BTreeMap<String, usize>,
    changed: BTreeSet<Arc<Line>>,
    /// Where the rotation goes on.
    cursor: Option<Arc<Line>>,
    /// `None` while the cache is not in use.
    refreshed_ms: Option<u64>,
}

impl RankCache {
    /// A job has joined or left this line.
    pub(super) fn invalidate(&mut self, line: &Line) {
        if self.refreshed_ms.is_some() {
            self.remove(line);
            self.changed.insert(Arc::new(line.clone()));
        }
    }

    fn remove(&mut self, line: &Line) {
        if let Some(rank) = self.ranks.remove(line) {
            self.ordered.remove(&rank);
            if rank.1 == Tier::Gathers
                && let Some(count) = self.gathering.get_mut(line.queue())
            {
                *count -= 1;
            }
        }
    }

    /// Ranks the lines that are due. False if there are too few for a cache.
    pub(super) fn refresh(
        &mut self,
        lines: &Lines,
        now_ms: u64,
        mut rank: impl FnMut(JobId) -> Option<StableRank>,
    ) -> bool {
        if lines.len() < MIN_LINES {
            *self = Self::default();
            return false;
        }
        let passed_ms = self
            .refreshed_ms
            .replace(now_ms)
            .map_or(REFRESH_MS, |ms| now_ms.abs_diff(ms).min(REFRESH_MS));
        let count = (lines.len() as u64 * passed_ms).div_ceil(REFRESH_MS) as usize;
        let mut rotation = self
            .cursor
            .take()
            .into_iter()
            .flat_map(|from| lines.range(from..))
            .chain(lines);
        let changed = std::mem::take(&mut self.changed)
            .into_iter()
            .filter_map(|line| lines.get_key_value(&line));
        for (line, jobs) in changed.chain(rotation.by_ref().take(count)) {
            self.remove(line);
            if let Some(rank) = jobs.first().copied().and_then(&mut rank) {
                self.ranks.insert(Arc::clone(line), rank);
                self.ordered.insert(rank, Arc::clone(line));
                if rank.1 == Tier::Gathers {
                    *self.gathering.entry(line.queue().to_owned()).or_default() += 1;
                }
            }
        }
        self.gathering.retain(|_, count| *count > 0);
        self.cursor = rotation.next().map(|(line, _)| Arc::clone(line));
        true
    }
}
