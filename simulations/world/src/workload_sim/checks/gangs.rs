//! Checks that gangs are placed whole and stay whole: between instants, a job has all of its workers or none.

use berth_state::State;
use berth_types::TaskPhase;

use super::InvariantResult;

/// `running` is the number of attempts that the engine knows of.
pub(super) fn check(state: &State, running: usize) -> InvariantResult {
    let mut placed = 0;
    for (id, job) in &state.jobs {
        let Some(attempt) = &job.attempt else {
            continue;
        };
        placed += 1;
        for (index, group) in job.spec.groups.iter().enumerate() {
            let tasks = || {
                attempt
                    .tasks
                    .iter()
                    .filter(|t| usize::from(t.placement.group) == index)
            };
            let workers = tasks().count() as u64;
            let bounds = u64::from(group.min_workers)..=u64::from(group.max_workers);
            if !bounds.contains(&workers) {
                let name = &group.name;
                let min = group.min_workers;
                return Err(format!(
                    "GANG: job {id} has {workers} workers in group `{name}`, which takes at least {min}"
                ));
            }
            let ended = tasks()
                .filter(|t| matches!(t.phase, TaskPhase::Ended { .. }))
                .count();
            if group.gang && ended > 0 {
                return Err(format!(
                    "GANG: {ended} of {workers} workers of job {id} are gone"
                ));
            }
        }
    }
    if placed != running {
        return Err(format!(
            "GANG: {placed} jobs have an attempt, {running} are known to run"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_types::{JobId, TaskPhase};

    use crate::workload_sim::checks::fixtures::{State, add_running_job, state};

    fn check_after(running: usize, change: impl FnOnce(&mut State)) -> Result<(), String> {
        let mut state = state();
        add_running_job(&mut state, 1, &[(1, &[(0, 1_000)]), (2, &[(0, 1_000)])]);
        change(&mut state);
        super::check(&state, running)
    }

    #[test]
    fn missing_worker_is_detected() {
        assert_eq!(check_after(1, |_| {}), Ok(()));
        let missing = check_after(1, |state| {
            let job = state.jobs.get_mut(&JobId(1)).map(Arc::make_mut).unwrap();
            job.attempt.as_mut().unwrap().tasks.pop();
        });
        assert!(missing.unwrap_err().contains("has 1 workers"));
    }

    #[test]
    fn partly_ended_gang_is_detected() {
        let partial = check_after(1, |state| {
            let job = state.jobs.get_mut(&JobId(1)).map(Arc::make_mut).unwrap();
            job.attempt.as_mut().unwrap().tasks[1].phase = TaskPhase::Ended { code: 0, at_ms: 3 };
        });
        assert!(
            partial
                .unwrap_err()
                .contains("1 of 2 workers of job 1 are gone")
        );
    }

    #[test]
    fn attempt_unknown_to_engine_is_detected() {
        assert!(
            check_after(0, |_| {})
                .unwrap_err()
                .contains("0 are known to run")
        );
    }
}
