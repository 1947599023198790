//! Checks that the ledger balances to the GPU-millisecond: a job's time classes sum to its allocated time, counted task
//! by task, and the cluster's hourly rows sum to the jobs' accounts.

use berth_types::JobId;

use super::{ViolationReport, is_live};
use crate::ledger::JobAccount;
use crate::{Job, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let mut by_job = state.hours.finished;
    for (id, account) in &state.accounts {
        by_job.add(&account.ledger);
        let Some(job) = state.jobs.get(id) else {
            report.add("LEDGER_JOB", || {
                format!("job {id} is over and has an account")
            });
            continue;
        };
        let copies_milligpu = state.speculative_milligpu(*id);
        let allocated = job
            .attempt
            .as_ref()
            .map(|attempt| attempt.allocated_milligpu() + copies_milligpu);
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

    let mut by_hour = state.hours.dropped;
    for row in state.hours.rows.values() {
        by_hour.add(row);
    }
    report.expect(by_hour == by_job, "LEDGER_HOURS", || {
        format!("the hours say {by_hour:?}, the jobs {by_job:?}")
    });
}

/// Sums the GPU time allocated to the job's tasks, up to the time that its account has reached.
fn gpu_time_by_task(state: &State, job: &Job, account: &JobAccount) -> u64 {
    let Some(allocation) = account.allocation else {
        return account.released;
    };
    let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    let copies = state.speculations_of(job.id).map(|(_, copy)| &copy.task);
    let held_ms = allocation.until_ms.saturating_sub(allocation.since_ms);
    // Every task counts from the attempt's start. For one that joined later, `JobAccount::join` has subtracted the
    // excess from `released`, which may have wrapped around.
    tasks
        .chain(copies)
        .filter(|task| is_live(task))
        .map(|task| held_ms.wrapping_mul(task.placement.milligpu()))
        .fold(account.released, u64::wrapping_add)
}
