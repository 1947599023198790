//! When the last tasks of a group that is no gang are worth second copies, of which the first result counts.
//!
//! Backup tasks as in Dean and Ghemawat, "MapReduce: simplified data processing on large clusters", OSDI 2004, section 3.6,
//! with few at once as in Zaharia et al., "Improving MapReduce performance in heterogeneous environments", OSDI 2008 (LATE).
//! LATE ranks tasks by the time that they have left; tasks here need not say how far they are, so what they have taken
//! stands for it. All tasks of an attempt are placed at once: those that still run have run equally long.

/// So many of a hundred tasks have to be done before anything is known of the others (Spark's default, too).
const FINISHED_PERCENT: usize = 75;
/// A task is late after so many hundredths of the median (Spark's default, too).
const LATE_PERCENT: u64 = 150;
/// Starting a copy takes time as well: tasks that are late by less are left alone.
const LEAST_LATE_MS: u64 = 5_000;
/// So many of a hundred tasks have copies at once, and always one (LATE's cap).
const AT_ONCE_PERCENT: usize = 10;

/// What is known of a group whose last tasks are late.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Late {
    /// How long they have taken up to now.
    pub ran_ms: u64,
    /// What the others took, in the median: what a copy is expected to take, and so its price.
    pub usual_ms: u64,
    /// How many others that are.
    pub finished: usize,
    /// How many copies are worth running at once.
    pub most: usize,
}

impl Late {
    /// Judges a group of so many tasks: `finished_ms` is what those that exited 0 took, and `ran_ms` how long the others run.
    pub fn judge(tasks: usize, ran_ms: u64, mut finished_ms: Vec<u64>) -> Option<Self> {
        let finished = finished_ms.len();
        if finished == 0 || finished * 100 < tasks * FINISHED_PERCENT {
            return None;
        }
        finished_ms.sort_unstable();
        let usual_ms = finished_ms[finished / 2];
        let late_ms = (usual_ms.saturating_mul(LATE_PERCENT) / 100)
            .max(usual_ms.saturating_add(LEAST_LATE_MS));
        (ran_ms >= late_ms).then_some(Self {
            ran_ms,
            usual_ms,
            finished,
            most: (tasks * AT_ONCE_PERCENT / 100).max(1),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Late;

    /// Tasks, how long the last ones run, what the others took; the median and how many copies at once.
    type Row = (usize, u64, &'static [u64], Option<(u64, usize)>);

    #[test]
    fn copies_are_worth_it_once_most_are_done_and_the_rest_is_late() {
        let rows: [Row; 8] = [
            // Nobody is done, or too few are.
            (4, 900_000, &[], None),
            (4, 900_000, &[20_000; 2], None),
            // Half again as long as the median, not of the mean.
            (4, 29_999, &[20_000, 20_000, 21_000], None),
            (4, 30_000, &[1_000, 20_000, 500_000], Some((20_000, 1))),
            // Short tasks are late by at least what a start takes.
            (4, 5_999, &[1_000; 3], None),
            (4, 6_000, &[1_000; 3], Some((1_000, 1))),
            // One in ten at once.
            (40, 90_000, &[20_000; 30], Some((20_000, 4))),
            (40, 90_000, &[20_000; 29], None),
        ];
        for (tasks, ran_ms, finished_ms, expected) in rows {
            let late = Late::judge(tasks, ran_ms, finished_ms.to_vec());
            let is = late.map(|late| (late.usual_ms, late.most));
            assert_eq!(is, expected, "{tasks} tasks, {ran_ms} ms, {finished_ms:?}");
        }
    }
}
