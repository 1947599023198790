//! A gang is placed whole: every attempt has all its ranks, and each group a number of workers that it allows.

use berth_state::State;

use super::Checked;
use crate::report::Violation;

/// Looks at every attempt.
pub(crate) fn check(state: &State) -> Checked {
    const PROMISE: &str = "a gang is placed whole";
    for id in &state.active {
        let Some(job) = state.job(*id) else { continue };
        let Some(attempt) = &job.attempt else {
            continue;
        };
        let in_order = attempt
            .tasks
            .iter()
            .enumerate()
            .all(|(n, task)| task.placement.rank.0 as usize == n);
        Violation::unless(in_order, PROMISE, || {
            format!("the ranks of job {id} are {:?}", attempt.tasks)
        })?;
        for (number, group) in job.spec.groups.iter().enumerate() {
            let workers = attempt
                .workers()
                .filter(|task| usize::from(task.placement.group) == number)
                .count() as u32;
            // Fewer only wait for a replacement.
            let waits = job
                .generation()
                .is_some_and(|own| own.loss.is_some() || own.is_final);
            // Or, once it is scaled up in place, for more. No plan lets too many go.
            let waits = waits || job.generation().is_some_and(|own| own.leaving.is_empty());
            let least = if waits { 1 } else { group.min_workers };
            let allowed = (least..=group.max_workers).contains(&workers);
            Violation::unless(allowed, PROMISE, || {
                format!(
                    "group {number} of job {id} has {workers} workers, {} to {} allowed",
                    group.min_workers, group.max_workers
                )
            })?;
        }
    }
    Ok(())
}
