//! What the guard knows, and what follows from it.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_types::TaskKey;

use super::message::Word;
use crate::keeper::orphans::Started;

/// The keeper ends tasks first, and says why in their records.
const AFTER_KEEPER_MS: u64 = 500;
/// If so much more time has passed between two looks than was meant to, the guard stood still: it was stopped, or waited for a disk.
const STILL_MS: u64 = 1_000;
/// It then waits for the next renewal before it judges: the agent's socket holds only a few words, so that the newest of those that
/// were said meanwhile may be lost.
const LISTENS_MS: u64 = 1_500;

/// `fence` tasks that run, and their lease.
#[derive(Debug, Default)]
pub(super) struct Known {
    pub(super) tasks: BTreeMap<TaskKey, Started>,
    /// When the lease ends, as the keeper has said last.
    by_keeper_ms: Option<u64>,
    /// As the agent has.
    by_agent_ms: Option<u64>,
    listens_until_ms: u64,
}

impl Known {
    /// The keeper speaks.
    pub(super) fn on_keeper(&mut self, word: Word) {
        match word {
            Word::Runs(key, started) => {
                if self.tasks.is_empty() {
                    // A lease is renewed only while there are tasks: the one of earlier tasks says nothing of this one.
                    (self.by_keeper_ms, self.by_agent_ms) = (None, None);
                }
                self.tasks.insert(key, started);
            }
            Word::Over(key) => {
                self.tasks.remove(&key);
            }
            Word::Until(boot_ms) => self.by_keeper_ms = Some(boot_ms),
        }
    }

    /// The agent speaks: it knows of the lease alone.
    pub(super) fn on_agent(&mut self, word: Word) {
        match word {
            Word::Until(boot_ms) => self.by_agent_ms = Some(boot_ms),
            Word::Runs(..) | Word::Over(_) => {}
        }
    }

    /// Looks at the clock, which was to happen `pause` after `before_ms`.
    pub(super) fn on_look(&mut self, before_ms: u64, pause: Duration, now_ms: u64) {
        let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        let due_ms = before_ms.saturating_add(pause_ms);
        if now_ms > due_ms.saturating_add(STILL_MS) {
            self.listens_until_ms = now_ms.saturating_add(LISTENS_MS);
        }
    }

    /// True if the tasks may not run any more. All that was said until `now_ms` must have been heard.
    pub(super) fn lease_is_over(&self, now_ms: u64) -> bool {
        let ends_ms = self.by_keeper_ms.max(self.by_agent_ms);
        let is_over = |ends_ms: u64| now_ms >= ends_ms.saturating_add(AFTER_KEEPER_MS);
        !self.tasks.is_empty() && ends_ms.is_some_and(is_over) && now_ms >= self.listens_until_ms
    }
}

#[cfg(test)]
mod tests {
    use berth_types::{Epoch, JobId, Rank};

    use super::*;

    const PAUSE: Duration = Duration::from_millis(500);

    fn key(job: u64) -> TaskKey {
        TaskKey {
            job: JobId(job),
            epoch: Epoch(1),
            rank: Rank(0),
        }
    }

    fn with_task(until_ms: u64) -> Known {
        let mut known = Known::default();
        known.on_keeper(Word::Runs(key(1), (77, 9)));
        known.on_keeper(Word::Until(until_ms));
        known
    }

    #[test]
    fn the_newest_word_of_either_side_counts() {
        let mut known = with_task(8_000);
        assert!(!known.lease_is_over(8_499) && known.lease_is_over(8_500));
        known.on_agent(Word::Until(9_000));
        known.on_keeper(Word::Until(8_100));
        assert!(!known.lease_is_over(9_499) && known.lease_is_over(9_500));
        // A leader may give shorter leases from now on.
        known.on_agent(Word::Until(8_200));
        assert!(known.lease_is_over(8_700));
        known.on_agent(Word::Over(key(1)));
        assert!(known.lease_is_over(8_700), "the agent knows no tasks");
    }

    #[test]
    fn the_lease_of_earlier_tasks_says_nothing_of_a_new_one() {
        let mut known = with_task(8_000);
        known.on_keeper(Word::Over(key(1)));
        assert!(!known.lease_is_over(60_000), "there is no task");
        // Said before the agent knew of the end.
        known.on_agent(Word::Until(8_900));
        known.on_keeper(Word::Runs(key(2), (78, 60_000)));
        assert!(!known.lease_is_over(60_000));
        known.on_keeper(Word::Until(68_000));
        assert!(!known.lease_is_over(68_000) && known.lease_is_over(68_500));
        // One that starts beside another has its lease.
        known.on_keeper(Word::Runs(key(3), (79, 68_100)));
        assert!(known.lease_is_over(68_500));
    }

    #[test]
    fn a_guard_that_stood_still_listens_before_it_judges() {
        let mut known = with_task(8_000);
        known.on_look(7_000, PAUSE, 7_600);
        assert!(known.lease_is_over(8_500), "it did not");
        known.on_look(7_600, PAUSE, 20_000);
        assert!(!known.lease_is_over(20_000));
        assert!(known.lease_is_over(21_500), "nobody has said anything");
        known.on_agent(Word::Until(28_000));
        assert!(!known.lease_is_over(21_500));
    }
}
