//! A job starts when those before it have done what it waits for, and an array ends as its elements have.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::{FinishedJob, State, outcome_class};
use berth_types::{Dependency, JobId, Outcome, StartRules, When};

use super::Checked;
use crate::report::Violation;

const PROMISE: &str = "no job starts before those that it waits for";

/// What was seen of jobs that others wait for.
#[derive(Debug, Default)]
pub(crate) struct Order {
    /// Started jobs that were looked at.
    seen: BTreeSet<JobId>,
}

impl Order {
    /// A state that is further than any before.
    pub(crate) fn on_newest(&mut self, state: &State) -> Checked {
        for job in state.active_jobs() {
            if job.spec.starts.after.is_empty() || !self.seen.insert(job.id) {
                continue;
            }
            let starts = &job.spec.starts;
            Violation::unless(may_start(state, starts), PROMISE, || {
                format!(
                    "job {} has started, and {:?} is not met",
                    job.id, starts.after
                )
            })?;
        }
        Ok(())
    }
}

fn may_start(state: &State, starts: &StartRules) -> bool {
    let mut met = starts
        .after
        .iter()
        .map(|dependency| is_met(state, *dependency));
    match starts.one_of {
        true => met.any(|is_met| is_met),
        false => met.all(|is_met| is_met),
    }
}

fn is_met(state: &State, dependency: Dependency) -> bool {
    let live = state.jobs.get(&dependency.job);
    let miss = state.miss(dependency.job);
    match dependency.when {
        When::Started => live.is_none_or(|job| job.first_started_ms.is_some()),
        When::Any => live.is_none(),
        When::Ok | When::Each => live.is_none() && miss.is_none(),
        When::Failed => live.is_none() && miss.is_some_and(has_failed),
    }
}

fn has_failed(outcome: Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Failed { .. } | Outcome::NodeLost | Outcome::TimedOut
    )
}

/// True if a job may end as cancelled although nobody asked: what it waited for can never be.
pub(crate) fn is_given_up(done: &FinishedJob, by_job: &BTreeMap<JobId, FinishedJob>) -> bool {
    let is_missed = |dependency: &Dependency| {
        let outcome = by_job.get(&dependency.job).map(|other| other.outcome);
        match dependency.when {
            When::Any | When::Started => false,
            When::Ok | When::Each => outcome != Some(Outcome::Completed),
            When::Failed => outcome.is_some_and(|outcome| !has_failed(outcome)),
        }
    };
    done.job.past.is_empty() && done.job.spec.starts.after.iter().any(is_missed)
}

/// True if an array's end is what its elements' ends make.
pub(crate) fn is_sum(array: &FinishedJob, by_job: &BTreeMap<JobId, FinishedJob>) -> bool {
    let Some(progress) = &array.job.array else {
        return true;
    };
    let mut ended = [0u32; 4];
    let elements = by_job.range(array.job.element_at(0)..=array.job.last_element());
    for (_, element) in elements {
        if let Some(count) = ended.get_mut(outcome_class(element.outcome)) {
            *count += 1;
        }
    }
    // Those that were cancelled before they became jobs have no record.
    let [completed, failed, cancelled, timed_out] = ended;
    let [own_completed, own_failed, own_cancelled, own_timed_out] = progress.ended;
    let total: u32 = progress.ended.iter().sum();
    let all = array.job.spec.array.as_ref().map_or(0, |spec| spec.len());
    (completed, failed, timed_out) == (own_completed, own_failed, own_timed_out)
        && cancelled <= own_cancelled
        && total == all
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn one_met_dependency_is_enough_only_with_one_of() {
        let mut state = State::new();
        state.jobs.insert(
            JobId(2),
            Arc::new(berth_state::Job::new(JobId(2), Arc::default(), 0)),
        );
        for (jobs, one_of, expected) in [
            ([1, 2], true, true),
            ([1, 2], false, false),
            ([2, 2], true, false),
        ] {
            let after = jobs
                .map(|job| Dependency {
                    job: JobId(job),
                    when: When::Any,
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
