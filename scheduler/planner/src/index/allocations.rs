//! Allocation totals of running jobs, per queue and user.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::{Job, State, USAGE_WINDOW_MS, allocated_milligpu};
use berth_types::{AttemptPhase, JobSpec, JobState};

use super::{IndexStore, NEVER};
use crate::queues::base_milligpu;
use crate::queues::usage::usage_weight;

/// The allocation of one job, or the sum over several. GPU amounts are in milli-GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AllocationTotals {
    pub(crate) jobs: u32,
    pub(crate) allocated: u64,
    /// GPUs of attempts that are being stopped, excluding borrowed ones.
    pub(crate) stopping: u64,
    /// The fair-share weight of the current allocation.
    pub(crate) weight: i128,
    /// Accrued usage is linear in time. This is the intercept, and `usage_per_ms` is the slope.
    usage_at_zero: i128,
    usage_per_ms: i128,
}

impl AllocationTotals {
    /// Returns the usage that the running attempts have accrued, in milli-GPU-milliseconds.
    pub(crate) fn usage(&self, now_ms: u64) -> i128 {
        self.usage_at_zero + self.usage_per_ms * i128::from(now_ms)
    }
}

/// One job's contribution to the totals.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct JobAllocation(Arc<JobSpec>, AllocationTotals);

impl JobAllocation {
    /// Returns a job's contribution, and the time at which it must be recomputed.
    pub(super) fn for_job(job: &Job, now_ms: u64) -> (Option<Self>, u64) {
        let Some(attempt) = &job.attempt else {
            return (None, NEVER);
        };
        let milligpu = base_milligpu(job);
        let started_ms = attempt.started_ms;
        let rate = i128::from(milligpu);
        let capped_ms = started_ms.saturating_add(USAGE_WINDOW_MS);
        // Usage grows from the attempt's start until it fills the usage window.
        let (usage_at_zero, usage_per_ms, expires_ms) = if now_ms < started_ms {
            (0, 0, started_ms)
        } else if now_ms < capped_ms {
            (-rate * i128::from(started_ms), rate, capped_ms)
        } else {
            (rate * i128::from(USAGE_WINDOW_MS), 0, NEVER)
        };
        // An eviction that waits for its checkpoint already counts as under way.
        let is_stopping =
            job.is_checkpoint_requested() || matches!(attempt.phase, AttemptPhase::Stopping(_));
        let counts_for_share = !job.is_checkpoint_requested() && job.state() != JobState::Stopping;
        let totals = AllocationTotals {
            jobs: 1,
            allocated: allocated_milligpu(job),
            stopping: if is_stopping { milligpu } else { 0 },
            weight: if counts_for_share {
                usage_weight(milligpu)
            } else {
                0
            },
            usage_at_zero,
            usage_per_ms,
        };
        (Some(Self(Arc::clone(&job.spec), totals)), expires_ms)
    }
}

/// Totals by queue name, then by user.
pub(crate) type AllocationsByQueue = BTreeMap<String, BTreeMap<String, AllocationTotals>>;

impl IndexStore<JobAllocation> for AllocationsByQueue {
    fn add_entry(&mut self, state: &State, JobAllocation(spec, job): JobAllocation) {
        let users = self.entry(state.queue_name(&spec).to_owned()).or_default();
        let sum = users.entry(spec.user.clone()).or_default();
        sum.jobs += 1;
        sum.allocated += job.allocated;
        sum.stopping += job.stopping;
        sum.weight += job.weight;
        sum.usage_at_zero += job.usage_at_zero;
        sum.usage_per_ms += job.usage_per_ms;
    }

    fn drop_entry(&mut self, state: &State, JobAllocation(spec, job): JobAllocation) {
        let users = self.entry(state.queue_name(&spec).to_owned()).or_default();
        let sum = users.entry(spec.user.clone()).or_default();
        sum.jobs = sum.jobs.saturating_sub(1);
        sum.allocated -= job.allocated;
        sum.stopping -= job.stopping;
        sum.weight -= job.weight;
        sum.usage_at_zero -= job.usage_at_zero;
        sum.usage_per_ms -= job.usage_per_ms;
        if sum.jobs == 0 {
            users.remove(&spec.user);
        }
    }
}
