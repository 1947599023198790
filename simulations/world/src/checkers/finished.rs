//! Checks that a job's outcome matches what its processes did, is counted once, and is the same in every master's
//! history.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::FinishedJob;
use berth_types::{AttemptEnd, FinalOutcome, JobId, Rank, TaskKey};

use super::CheckResult;
use super::dependencies::{array_matches_elements, has_unsatisfiable_dependency};
use super::rollbacks::RollbackChecker;
use crate::machine::{NO_EXIT_CODE, SimMachine};
use crate::report::ChaosViolation;
use crate::workload::{ExitPattern, PlannedJob, REQUEUE_CODE};

const INVARIANT: &str = "a job's end is what its processes did, counted once";

#[derive(Debug, Default)]
pub(crate) struct FinishedJobChecker {
    /// The first entry that any master wrote under each history sequence number.
    by_seq: BTreeMap<u64, (JobId, FinalOutcome)>,
    by_job: BTreeMap<JobId, FinishedJob>,
    /// Jobs whose outcome derives from the tasks found after a restore, which may be only some of them.
    pub(crate) orphaned: BTreeSet<JobId>,
}

impl FinishedJobChecker {
    /// Checks a record that a master has written to its history.
    pub(crate) fn on_finished(
        &mut self,
        record: &FinishedJob,
        machines: &[SimMachine],
    ) -> CheckResult {
        let id = record.job.id;
        let seq = record.seq;
        let entry = (id, record.outcome);
        let first = *self.by_seq.entry(seq).or_insert(entry);
        ChaosViolation::ensure(first == entry, INVARIANT, || {
            format!("history {seq} is {first:?} here and {entry:?} there")
        })?;
        if let Some(previous) = self.by_job.get(&id) {
            return ChaosViolation::ensure(previous == record, INVARIANT, || {
                format!("job {id} ended twice, as {} and {seq}", previous.seq)
            });
        }
        // Arrays, services and pods have no processes of their own on the machines.
        if record.outcome == FinalOutcome::Completed
            && !self.orphaned.contains(&id)
            && record.job.array.is_none()
            && record.job.service.is_none()
            && record.job.spec.pods.is_none()
        {
            check_completed(record, machines)?;
        }
        self.by_job.insert(id, record.clone());
        Ok(())
    }

    /// Keeps the history up to this sequence number.
    pub(crate) fn rewind(&mut self, through: u64) {
        self.by_seq.retain(|seq, _| *seq <= through);
        self.by_job.retain(|_, record| record.seq <= through);
    }

    pub(crate) fn get(&self, job: JobId) -> Option<&FinishedJob> {
        self.by_job.get(&job)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &FinishedJob> {
        self.by_job.values()
    }

    /// Checks that every job's outcome is possible given its planned behaviour.
    pub(crate) fn check_outcomes(
        &self,
        plan_of: impl Fn(&FinishedJob) -> Option<PlannedJob>,
        cancel_requested: impl Fn(JobId) -> bool,
        rollbacks: &RollbackChecker,
    ) -> CheckResult {
        for record in self.by_job.values() {
            let Some(plan) = plan_of(record) else {
                continue;
            };
            if self.orphaned.contains(&record.job.id) {
                continue;
            }
            let array = record.job.element.map(|element| element.array);
            let was_cancelled =
                cancel_requested(record.job.id) || array.is_some_and(&cancel_requested);
            let is_valid = if record.job.array.is_some() {
                array_matches_elements(record, &self.by_job)
            } else {
                is_possible_outcome(&plan, record, was_cancelled)
                    || rollbacks.explains_failure(record)
                    || (record.outcome == FinalOutcome::Cancelled
                        && has_unsatisfiable_dependency(record, &self.by_job))
            };
            ChaosViolation::ensure(is_valid, "every job reaches its right end", || {
                let ends: Vec<_> = record.job.past.iter().map(|p| (p.epoch, &p.end)).collect();
                format!(
                    "job {} ({:?}, at most {} restarts, {:?}) ended as {:?} ({}) after {ends:?}",
                    record.job.id,
                    plan.behaviour.ending,
                    plan.spec.restart.max_restarts,
                    plan.spec.restart.on_lost_node,
                    record.outcome,
                    record.reason
                )
            })?;
        }
        Ok(())
    }
}

/// Checks that every rank of the last attempt (or of its `ends_with` group) exited with 0 without being signalled.
fn check_completed(record: &FinishedJob, machines: &[SimMachine]) -> CheckResult {
    let job = record.job.id;
    let last = record.job.past.last();
    let Some(last) = last.filter(|attempt| attempt.end == AttemptEnd::Completed) else {
        let text = format!("job {job} is completed without such an attempt");
        return Err(ChaosViolation::new(INVARIANT, text));
    };
    let epoch = last.epoch;
    let workers = last.workers;
    // `workers` is set only if the attempt was resized in place. Its ranks then changed, so only count the successes.
    if workers > 0 {
        let ends = machines.iter().flat_map(|machine| &machine.exits);
        let attempt_ends = ends.filter(|(key, _)| key.job == job && key.epoch == epoch);
        let succeeded = attempt_ends
            .filter(|(_, end)| end.code == 0 && end.is_voluntary)
            .count();
        return ChaosViolation::ensure(succeeded >= last.size(), INVARIANT, || {
            format!("job {job} is completed, but only {succeeded} of {workers} workers are")
        });
    }

    let spec = &record.job.spec;
    let deciding_ranks = if spec.ends_with.is_some() {
        // In simulations, `ends_with` always names the first group.
        spec.groups[0].min_workers as usize
    } else if spec.tasks.allocation {
        // An allocation ends with rank 0.
        1
    } else if spec.has_roles() {
        // The last task is the server.
        last.nodes.len() - 1
    } else {
        last.nodes.len()
    };
    for rank in (0..).map(Rank).take(deciding_ranks) {
        let key = TaskKey { job, epoch, rank };
        let ends: Vec<_> = machines.iter().filter_map(|m| m.exits.get(&key)).collect();
        let succeeded = ends.iter().any(|end| end.code == 0 && end.is_voluntary);
        ChaosViolation::ensure(succeeded, INVARIANT, || {
            format!("job {job} is completed, but {key:?} ended as {ends:?}")
        })?;
    }
    Ok(())
}

fn is_possible_outcome(plan: &PlannedJob, record: &FinishedJob, cancel_requested: bool) -> bool {
    let max_restarts = plan.spec.restart.max_restarts;
    match record.outcome {
        FinalOutcome::Completed => {
            let may_succeed = matches!(
                plan.behaviour.ending,
                ExitPattern::Succeeds | ExitPattern::FailsUntil(..)
            );
            // The failing rank may belong to a group that does not decide the outcome.
            may_succeed || plan.spec.ends_with.is_some()
        }
        FinalOutcome::Failed { code } => match plan.behaviour.ending {
            ExitPattern::AlwaysFails(planned_code) => code == planned_code,
            ExitPattern::NoProgram => code == NO_EXIT_CODE,
            ExitPattern::FailsUntil(epochs, planned_code) => {
                // The job fails only if its failures count as restarts, and outnumber those allowed.
                let requeues = planned_code == REQUEUE_CODE && plan.spec.batch.is_none();
                !requeues && planned_code == code && epochs > max_restarts
            }
            ExitPattern::Succeeds | ExitPattern::NeverExits => false,
        },
        FinalOutcome::Cancelled => cancel_requested,
        FinalOutcome::TimedOut => {
            plan.behaviour.ending == ExitPattern::NeverExits && plan.spec.time_limit_ms > 0
        }
        // No planned job may end merely because its node was lost.
        FinalOutcome::NodeLost => false,
        FinalOutcome::Rejected => plan.spec.start_now,
    }
}
