//! Checks that a job starts only once its dependencies are met, and that an array's outcome matches its elements'.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::{FinishedJob, State, outcome_class};
use berth_types::{DependencyKind, FinalOutcome, JobDependency, JobId, StartRules};

use super::CheckResult;
use crate::report::ChaosViolation;

const INVARIANT: &str = "no job starts before those that it waits for";

#[derive(Debug, Default)]
pub(crate) struct DependencyChecker {
    /// Started jobs whose dependencies were already checked.
    checked: BTreeSet<JobId>,
}

impl DependencyChecker {
    /// Checks a state that is more advanced than any seen before.
    pub(crate) fn on_new_state(&mut self, state: &State) -> CheckResult {
        for job in state.active_jobs() {
            let id = job.id;
            let starts = &job.spec.starts;
            if starts.after.is_empty() || self.checked.contains(&id) {
                continue;
            }
            self.checked.insert(id);
            ChaosViolation::ensure(may_start(state, starts), INVARIANT, || {
                format!("job {id} has started, and {:?} is not met", starts.after)
            })?;
        }
        Ok(())
    }
}

fn may_start(state: &State, starts: &StartRules) -> bool {
    let mut dependencies = starts.after.iter();
    if starts.one_of {
        dependencies.any(|dependency| is_met(state, *dependency))
    } else {
        dependencies.all(|dependency| is_met(state, *dependency))
    }
}

fn is_met(state: &State, dependency: JobDependency) -> bool {
    // Jobs leave `state.jobs` when they end.
    let unfinished = state.jobs.get(&dependency.job);
    let has_ended = unfinished.is_none();
    let bad_outcome = state.unsuccessful_outcome(dependency.job);
    match dependency.when {
        DependencyKind::Started => unfinished.is_none_or(|job| job.first_started_ms.is_some()),
        DependencyKind::Any => has_ended,
        DependencyKind::Ok | DependencyKind::Each => has_ended && bad_outcome.is_none(),
        DependencyKind::Failed => has_ended && bad_outcome.is_some_and(has_failed),
    }
}

fn has_failed(outcome: FinalOutcome) -> bool {
    matches!(
        outcome,
        FinalOutcome::Failed { .. } | FinalOutcome::NodeLost | FinalOutcome::TimedOut
    )
}

/// Whether a job never ran because a dependency can no longer be met. Such a job is cancelled without a request.
pub(crate) fn has_unsatisfiable_dependency(
    record: &FinishedJob,
    by_job: &BTreeMap<JobId, FinishedJob>,
) -> bool {
    let is_unsatisfiable = |dependency: &JobDependency| {
        let outcome = by_job.get(&dependency.job).map(|other| other.outcome);
        match dependency.when {
            DependencyKind::Any | DependencyKind::Started => false,
            DependencyKind::Ok | DependencyKind::Each => outcome != Some(FinalOutcome::Completed),
            DependencyKind::Failed => outcome.is_some_and(|outcome| !has_failed(outcome)),
        }
    };
    record.job.past.is_empty() && record.job.spec.starts.after.iter().any(is_unsatisfiable)
}

/// Whether an array's outcome counts agree with its elements' records.
pub(crate) fn array_matches_elements(
    array: &FinishedJob,
    by_job: &BTreeMap<JobId, FinishedJob>,
) -> bool {
    let Some(progress) = &array.job.array else {
        return true;
    };
    let mut ended = [0u32; 4];
    let elements = by_job.range(array.job.element_at(0)..=array.job.last_element());
    for (_, element) in elements {
        ended[outcome_class(element.outcome)] += 1;
    }
    // Elements cancelled before they became jobs have no record.
    let cancelled = outcome_class(FinalOutcome::Cancelled);
    ended[cancelled] = ended[cancelled].max(progress.ended[cancelled]);

    let total: u32 = progress.ended.iter().sum();
    let array_len = array.job.spec.array.as_ref().map_or(0, |spec| spec.len());
    ended == progress.ended && total == array_len
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_state::Job;

    use super::*;

    #[test]
    fn one_met_dependency_is_enough_only_with_one_of() {
        // Job 1 has ended, and job 2 has not.
        let mut state = State::new();
        let unfinished = Job::new(JobId(2), Arc::default(), 0);
        state.jobs.insert(JobId(2), Arc::new(unfinished));
        for (jobs, one_of, expected) in [
            ([1, 2], true, true),
            ([1, 2], false, false),
            ([2, 2], true, false),
        ] {
            let after = jobs
                .map(|job| JobDependency {
                    job: JobId(job),
                    when: DependencyKind::Any,
                })
                .into();
            let starts = StartRules {
                after,
                one_of,
                ..StartRules::default()
            };
            assert_eq!(may_start(&state, &starts), expected, "{starts:?}");
        }
    }
}
