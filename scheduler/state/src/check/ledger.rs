//! Checks that the ledger balances to the GPU-millisecond: a job's time classes sum to its allocated time, counted task
//! by task, and the cluster's hourly rows sum to the jobs' accounts.

use berth_types::{GoodputLedger, JobId, TaskPhase};

use super::ViolationReport;
use crate::ledger::JobAccount;
use crate::{Job, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let mut jobs = state.hours.finished;
    for (id, account) in &state.accounts {
        jobs.add(&account.ledger);
        let Some(job) = state.jobs.get(id) else {
            report.expect(false, "LEDGER_JOB", || {
                format!("job {id} is over and has an account")
            });
            continue;
        };
        let copies = state.speculative_milligpu(*id);
        let allocated = job
            .attempt
            .as_ref()
            .map(|attempt| attempt.allocated_milligpu() + copies);
        let recorded = account.allocation.map(|allocation| allocation.milligpu);
        report.expect(allocated == recorded, "LEDGER_HELD", || {
            format!("job {id} holds {allocated:?} milli-GPUs, its account says {recorded:?}")
        });
        let classes = account.sum();
        let tasks = gpu_time_by_task(state, job, account);
        report.expect(classes == tasks, "LEDGER_SUM", || {
            format!("the tasks of job {id} held {tasks} milli-GPU-ms, its classes sum to {classes}")
        });
    }
    let lacks_account = |id: &&JobId| state.keeps_ledger() && !state.accounts.contains_key(*id);
    let missing = state.active.iter().find(lacks_account);
    report.expect(missing.is_none(), "LEDGER_MISSING", || {
        format!("job {missing:?} holds GPUs that no account tells of")
    });
    let mut hours: GoodputLedger = state.hours.before;
    state.hours.rows.values().for_each(|row| hours.add(row));
    report.expect(hours == jobs, "LEDGER_HOURS", || {
        format!("the hours say {hours:?}, the jobs {jobs:?}")
    });
}

/// Sums the GPU time allocated to the job's tasks, up to the time that its account has reached.
fn gpu_time_by_task(state: &State, job: &Job, account: &JobAccount) -> u64 {
    let Some(allocation) = account.allocation else {
        return account.released;
    };
    let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    let copies = state.speculations_of(job.id).map(|(_, copy)| &copy.task);
    let live = tasks
        .chain(copies)
        .filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }));
    live.fold(account.released, |sum, task| {
        let time = allocation
            .until_ms
            .saturating_sub(allocation.since_ms)
            .wrapping_mul(task.placement.milligpu());
        sum.wrapping_add(time)
    })
}
