//! Decides when the last tasks of an independent (non-gang) group get speculative copies.
//!
//! These are the backup tasks of Dean and Ghemawat, "MapReduce: simplified data processing on large clusters", OSDI
//! 2004, section 3.6, capped as in Zaharia et al., "Improving MapReduce performance in heterogeneous environments",
//! OSDI 2008 (LATE). LATE ranks tasks by remaining time, but tasks here need not report progress, so elapsed time
//! stands in for it. An attempt's tasks are placed together, so all running ones have the same elapsed time.

/// The percentage of tasks that must have finished before any counts as late (Spark's default).
const FINISHED_PERCENT: usize = 75;
/// A task is late at this percentage of the median runtime (Spark's default).
const LATE_PERCENT: u64 = 150;
/// Tasks that are late by less get no copy, since starting one takes time too.
const MIN_LATE_MS: u64 = 5_000;
/// The percentage of tasks that may have copies at once (LATE's cap). One copy is always allowed.
const MAX_COPIES_PERCENT: usize = 10;

/// Statistics of a group whose remaining tasks are late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LateTasks {
    /// How long the late tasks have run.
    pub ran_ms: u64,
    /// The median runtime of the finished tasks, which is the expected cost of a copy.
    pub median_ms: u64,
    /// The number of finished tasks.
    pub finished: usize,
    /// The limit on concurrent copies.
    pub max_copies: usize,
}

impl LateTasks {
    /// Checks a group of `tasks` tasks. `finished_ms` has the runtimes of the successful ones, and `ran_ms` is the
    /// elapsed time of the rest.
    pub fn detect(tasks: usize, ran_ms: u64, mut finished_ms: Vec<u64>) -> Option<Self> {
        let finished = finished_ms.len();
        if finished == 0 || finished * 100 < tasks * FINISHED_PERCENT {
            return None;
        }
        finished_ms.sort_unstable();
        let median_ms = finished_ms[finished / 2];
        let late_ms = (median_ms.saturating_mul(LATE_PERCENT) / 100)
            .max(median_ms.saturating_add(MIN_LATE_MS));
        (ran_ms >= late_ms).then_some(Self {
            ran_ms,
            median_ms,
            finished,
            max_copies: (tasks * MAX_COPIES_PERCENT / 100).max(1),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::LateTasks;

    /// `(tasks, elapsed time, finished runtimes, expected median and copy limit)`.
    type Case = (usize, u64, &'static [u64], Option<(u64, usize)>);

    #[test]
    fn copies_start_once_most_tasks_are_done_and_the_rest_are_late() {
        let cases: [Case; 8] = [
            // Too few tasks have finished.
            (4, 900_000, &[], None),
            (4, 900_000, &[20_000; 2], None),
            // The threshold is 1.5 times the median, not the mean.
            (4, 29_999, &[20_000, 20_000, 21_000], None),
            (4, 30_000, &[1_000, 20_000, 500_000], Some((20_000, 1))),
            // Short tasks must be late by at least a start-up time.
            (4, 5_999, &[1_000; 3], None),
            (4, 6_000, &[1_000; 3], Some((1_000, 1))),
            // One task in ten may have a copy.
            (40, 90_000, &[20_000; 30], Some((20_000, 4))),
            (40, 90_000, &[20_000; 29], None),
        ];
        for (tasks, ran_ms, finished_ms, expected) in cases {
            let late = LateTasks::detect(tasks, ran_ms, finished_ms.to_vec());
            let actual = late.map(|late| (late.median_ms, late.max_copies));
            assert_eq!(
                actual, expected,
                "{tasks} tasks, {ran_ms} ms, {finished_ms:?}"
            );
        }
    }
}
