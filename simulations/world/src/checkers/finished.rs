//! Checks that a job's outcome matches what its processes did, is counted once, and is the same in every master's
//! history.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::FinishedJob;
use berth_types::{AttemptEnd, Epoch, FinalOutcome, JobId, PastAttempt, Rank, TaskKey};

use super::{CheckResult, dependencies};
use crate::machine::SimMachine;
use crate::report::ChaosViolation;
use crate::workload::{ExitPattern, PlannedJob, REQUEUE_CODE};

const INVARIANT: &str = "a job's end is what its processes did, counted once";

#[derive(Debug, Default)]
pub(crate) struct FinishedJobChecker {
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
        let entry = (id, record.outcome);
        let first = *self.by_seq.entry(record.seq).or_insert(entry);
        ChaosViolation::ensure(first == entry, INVARIANT, || {
            format!(
                "history {} is {first:?} here and {entry:?} there",
                record.seq
            )
        })?;
        if let Some(previous) = self.by_job.get(&id) {
            return ChaosViolation::ensure(
                previous.seq == record.seq && previous == record,
                INVARIANT,
                || {
                    format!(
                        "job {id} ended twice, as {} and {}",
                        previous.seq, record.seq
                    )
                },
            );
        }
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
    ) -> CheckResult {
        for record in self.by_job.values() {
            let Some(plan) = plan_of(record).filter(|_| !self.orphaned.contains(&record.job.id))
            else {
                continue;
            };
            let array = record.job.element.map(|element| element.array);
            let was_cancelled =
                cancel_requested(record.job.id) || array.is_some_and(&cancel_requested);
            let is_valid = if record.job.array.is_some() {
                dependencies::array_matches_elements(record, &self.by_job)
            } else {
                let is_unsatisfiable =
                    || dependencies::has_unsatisfiable_dependency(record, &self.by_job);
                is_possible_outcome(&plan, record, was_cancelled)
                    || record.outcome == FinalOutcome::Cancelled && is_unsatisfiable()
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
    let last: Option<&PastAttempt> = record.job.past.last();
    let Some(last) = last.filter(|p| p.end == AttemptEnd::Completed) else {
        let text = format!("job {} is completed without such an attempt", record.job.id);
        return Err(ChaosViolation::new(INVARIANT, text));
    };
    let epoch: Epoch = last.epoch;
    if last.workers > 0 {
        let ends = machines.iter().flat_map(|machine| &machine.exits);
        let attempt_ends = ends.filter(|(key, _)| (key.job, key.epoch) == (record.job.id, epoch));
        let succeeded = attempt_ends
            .filter(|(_, end)| end.code == 0 && end.is_voluntary)
            .count();
        return ChaosViolation::ensure(succeeded >= last.size(), INVARIANT, || {
            format!(
                "job {} is completed, but only {succeeded} of {} workers are",
                record.job.id, last.workers
            )
        });
    }
    let spec = &record.job.spec;
    let ranks = match spec.ends_with.is_some() {
        // In simulations, `ends_with` always names the first group.
        true => 0..spec.groups[0].min_workers as usize,
        false if spec.tasks.allocation => 0..1,
        // The last task is the server.
        false if spec.has_roles() => 0..last.nodes.len() - 1,
        false => 0..last.nodes.len(),
    };
    for rank in ranks {
        let key = TaskKey {
            job: record.job.id,
            epoch,
            rank: Rank(u32::try_from(rank).unwrap_or(u32::MAX)),
        };
        let succeeded = machines.iter().any(|m| {
            m.exits
                .get(&key)
                .is_some_and(|end| end.code == 0 && end.is_voluntary)
        });
        ChaosViolation::ensure(succeeded, INVARIANT, || {
            let ends: Vec<_> = machines.iter().filter_map(|m| m.exits.get(&key)).collect();
            format!(
                "job {} is completed, but {key:?} ended as {ends:?}",
                record.job.id
            )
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
            ExitPattern::NoProgram => code == -1,
            ExitPattern::FailsUntil(epochs, planned_code) => {
                let requeues = planned_code == REQUEUE_CODE && plan.spec.batch.is_none();
                !requeues && planned_code == code && epochs > max_restarts
            }
            ExitPattern::Succeeds | ExitPattern::NeverExits => false,
        },
        FinalOutcome::Cancelled => cancel_requested,
        FinalOutcome::TimedOut => {
            plan.behaviour.ending == ExitPattern::NeverExits && plan.spec.time_limit_ms > 0
        }
        FinalOutcome::NodeLost => false,
        FinalOutcome::Rejected => plan.spec.start_now,
    }
}
