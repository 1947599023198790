//! Checks gang placement: every attempt has all its ranks, and each group has an allowed number of workers.

use berth_state::State;
use berth_types::Rank;

use super::CheckResult;
use crate::report::ChaosViolation;

pub(crate) fn check(state: &State) -> CheckResult {
    const INVARIANT: &str = "a gang is placed whole";
    for id in &state.active {
        let Some(job) = state.job(*id) else { continue };
        let Some(attempt) = &job.attempt else {
            continue;
        };
        let in_order = (0..)
            .zip(&attempt.tasks)
            .all(|(rank, task)| task.placement.rank == Rank(rank));
        ChaosViolation::ensure(in_order, INVARIANT, || {
            format!("the ranks of job {id} are {:?}", attempt.tasks)
        })?;

        // A group may be below its minimum while it waits for a replacement, or for workers after an in-place
        // scale-up. But no plan may remove too many.
        let may_be_short = job.generation().is_some_and(|generation| {
            generation.loss.is_some() || generation.is_final || generation.leaving.is_empty()
        });
        for (index, group) in job.spec.groups.iter().enumerate() {
            let workers = attempt
                .workers()
                .filter(|task| usize::from(task.placement.group) == index)
                .count() as u32;
            let min_workers = if may_be_short { 1 } else { group.min_workers };
            let allowed = (min_workers..=group.max_workers).contains(&workers);
            ChaosViolation::ensure(allowed, INVARIANT, || {
                format!(
                    "group {index} of job {id} has {workers} workers, {} to {} allowed",
                    group.min_workers, group.max_workers
                )
            })?;
        }
    }
    Ok(())
}
