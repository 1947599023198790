//! A job's end is what its processes did, is counted once, and is the same in every master's history.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::FinishedJob;
use berth_types::{AttemptEnd, Epoch, JobId, Outcome, PastAttempt, Rank, TaskKey};

use super::{Checked, dependencies};
use crate::machine::Machine;
use crate::report::Violation;
use crate::workload::{Ending, PlannedJob, REQUEUE_CODE};

const PROMISE: &str = "a job's end is what its processes did, counted once";

/// How jobs ended.
#[derive(Debug, Default)]
pub(crate) struct Finished {
    by_seq: BTreeMap<u64, (JobId, Outcome)>,
    by_job: BTreeMap<JobId, FinishedJob>,
    /// Jobs that end as the tasks that were found after a restore, which may not be all.
    pub(crate) orphaned: BTreeSet<JobId>,
}

impl Finished {
    /// A master has written this into its history.
    pub(crate) fn on_finished(&mut self, done: &FinishedJob, machines: &[Machine]) -> Checked {
        let id = done.job.id;
        let entry = (id, done.outcome);
        let first = *self.by_seq.entry(done.seq).or_insert(entry);
        Violation::unless(first == entry, PROMISE, || {
            format!("history {} is {first:?} here and {entry:?} there", done.seq)
        })?;
        if let Some(known) = self.by_job.get(&id) {
            return Violation::unless(known.seq == done.seq && known == done, PROMISE, || {
                format!("job {id} ended twice, as {} and {}", known.seq, done.seq)
            });
        }
        if done.outcome == Outcome::Completed
            && !self.orphaned.contains(&id)
            && done.job.array.is_none()
            && done.job.service.is_none()
            && done.job.spec.pods.is_none()
        {
            completed_truly(done, machines)?;
        }
        self.by_job.insert(id, done.clone());
        Ok(())
    }

    /// Keeps the history up to this sequence number.
    pub(crate) fn rewind(&mut self, through: u64) {
        self.by_seq.retain(|seq, _| *seq <= through);
        self.by_job.retain(|_, done| done.seq <= through);
    }

    /// A job's end, if it has ended.
    pub(crate) fn get(&self, job: JobId) -> Option<&FinishedJob> {
        self.by_job.get(&job)
    }

    /// All jobs that have ended.
    pub(crate) fn all(&self) -> impl Iterator<Item = &FinishedJob> {
        self.by_job.values()
    }

    /// Every end is one that the job can have.
    pub(crate) fn check_ends(
        &self,
        plan_of: impl Fn(&FinishedJob) -> Option<PlannedJob>,
        cancel_asked: impl Fn(JobId) -> bool,
    ) -> Checked {
        for done in self.by_job.values() {
            let Some(plan) = plan_of(done).filter(|_| !self.orphaned.contains(&done.job.id)) else {
                continue;
            };
            let array = done.job.element.map(|element| element.array);
            let asked = cancel_asked(done.job.id) || array.is_some_and(&cancel_asked);
            let kept = match done.job.array.is_some() {
                true => dependencies::is_sum(done, &self.by_job),
                false => {
                    let given_up = || dependencies::is_given_up(done, &self.by_job);
                    may_end_so(&plan, done, asked)
                        || done.outcome == Outcome::Cancelled && given_up()
                }
            };
            Violation::unless(kept, "every job reaches its right end", || {
                let ends: Vec<_> = done.job.past.iter().map(|p| (p.epoch, &p.end)).collect();
                format!(
                    "job {} ({:?}, at most {} restarts, {:?}) ended as {:?} ({}) after {ends:?}",
                    done.job.id,
                    plan.behaviour.ending,
                    plan.spec.restart.max_restarts,
                    plan.spec.restart.on_lost_node,
                    done.outcome,
                    done.reason
                )
            })?;
        }
        Ok(())
    }
}

/// Every rank of the last attempt exited 0 by itself, or every one of the group with which the job ends.
fn completed_truly(done: &FinishedJob, machines: &[Machine]) -> Checked {
    let last: Option<&PastAttempt> = done.job.past.last();
    let Some(last) = last.filter(|p| p.end == AttemptEnd::Completed) else {
        let text = format!("job {} is completed without such an attempt", done.job.id);
        return Err(Violation::new(PROMISE, text));
    };
    let epoch: Epoch = last.epoch;
    if last.workers > 0 {
        let ends = machines.iter().flat_map(|machine| &machine.ends);
        let own = ends.filter(|(key, _)| (key.job, key.epoch) == (done.job.id, epoch));
        let well = own
            .filter(|(_, end)| end.code == 0 && end.by_itself)
            .count();
        return Violation::unless(well >= last.size(), PROMISE, || {
            format!(
                "job {} is completed, but only {well} of {} workers are",
                done.job.id, last.workers
            )
        });
    }
    let spec = &done.job.spec;
    let ranks = match spec.ends_with.is_some() {
        // The first group, in simulations.
        true => 0..spec.groups[0].min_workers as usize,
        false if spec.tasks.allocation => 0..1,
        // The last task is the server.
        false if spec.has_roles() => 0..last.nodes.len() - 1,
        false => 0..last.nodes.len(),
    };
    for rank in ranks {
        let key = TaskKey {
            job: done.job.id,
            epoch,
            rank: Rank(u32::try_from(rank).unwrap_or(u32::MAX)),
        };
        let well = machines.iter().any(|m| {
            m.ends
                .get(&key)
                .is_some_and(|end| end.code == 0 && end.by_itself)
        });
        Violation::unless(well, PROMISE, || {
            let ends: Vec<_> = machines.iter().filter_map(|m| m.ends.get(&key)).collect();
            format!(
                "job {} is completed, but {key:?} ended as {ends:?}",
                done.job.id
            )
        })?;
    }
    Ok(())
}

/// True if a job with this behaviour can end so.
fn may_end_so(plan: &PlannedJob, done: &FinishedJob, cancel_asked: bool) -> bool {
    let restarts = plan.spec.restart.max_restarts;
    match done.outcome {
        Outcome::Completed => {
            let may_end_well = matches!(plan.behaviour.ending, Ending::Well | Ending::Until(..));
            // The rank that fails may be of a group that only serves.
            may_end_well || plan.spec.ends_with.is_some()
        }
        Outcome::Failed { code } => match plan.behaviour.ending {
            Ending::Always(own) => code == own,
            Ending::NoProgram => code == -1,
            Ending::Until(epochs, own) => {
                let asks = own == REQUEUE_CODE && plan.spec.batch.is_none();
                !asks && own == code && epochs > restarts
            }
            Ending::Well | Ending::Never => false,
        },
        Outcome::Cancelled => cancel_asked,
        Outcome::TimedOut => plan.behaviour.ending == Ending::Never && plan.spec.time_limit_ms > 0,
        Outcome::NodeLost => false,
        Outcome::Rejected => plan.spec.start_now,
    }
}
