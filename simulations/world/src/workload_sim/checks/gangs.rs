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
            let tasks = attempt
                .tasks
                .iter()
                .filter(|task| usize::from(task.placement.group) == index);
            let workers = tasks.clone().count() as u64;
            let bounds = u64::from(group.min_workers)..=u64::from(group.max_workers);
            if !bounds.contains(&workers) {
                let name = &group.name;
                let min = group.min_workers;
                return Err(format!(
                    "GANG: job {id} has {workers} workers in group `{name}`, which needs at least {min}"
                ));
            }
            let ended = tasks
                .filter(|task| matches!(task.phase, TaskPhase::Ended { .. }))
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

    use berth_types::{Attempt, JobId, TaskPhase};

    use crate::workload_sim::checks::fixtures::{add_running_job, state};

    /// Checks a gang of two workers after a change to its attempt.
    fn check_after(running: usize, change: impl FnOnce(&mut Attempt)) -> Result<(), String> {
        let mut state = state();
        add_running_job(&mut state, 1, &[(1, &[(0, 1_000)]), (2, &[(0, 1_000)])]);
        let job = state.jobs.get_mut(&JobId(1)).map(Arc::make_mut).unwrap();
        change(job.attempt.as_deref_mut().unwrap());
        super::check(&state, running)
    }

    #[test]
    fn missing_worker_is_detected() {
        assert_eq!(check_after(1, |_| {}), Ok(()));
        let error = check_after(1, |attempt| attempt.tasks.truncate(1)).unwrap_err();
        assert!(error.contains("has 1 workers"));
    }

    #[test]
    fn partly_ended_gang_is_detected() {
        let ended = TaskPhase::Ended { code: 0, at_ms: 3 };
        let error = check_after(1, |attempt| attempt.tasks[1].phase = ended).unwrap_err();
        assert!(error.contains("1 of 2 workers of job 1 are gone"));
    }

    #[test]
    fn attempt_unknown_to_engine_is_detected() {
        let error = check_after(0, |_| {}).unwrap_err();
        assert!(error.contains("0 are known to run"));
    }
}
