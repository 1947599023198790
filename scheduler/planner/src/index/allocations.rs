//! What the running jobs of each queue and user add up to.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::{COUNTED_MS, Job, State, held_milligpu};
use berth_types::{AttemptPhase, JobSpec, JobState};

use super::{NEVER, Store};
use crate::queues::own_milligpu;
use crate::queues::usage::weight;

/// Of one job, or a sum. GPUs are in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Holding {
    pub(crate) jobs: u32,
    pub(crate) held: u64,
    /// Held by attempts that are being stopped, without loans.
    pub(crate) leaving: u64,
    /// What its present allocation counts for fair share.
    pub(crate) weight: i128,
    /// Its past usage grows linearly with the time.
    usage_at_zero: i128,
    usage_per_ms: i128,
}

impl Holding {
    pub(crate) fn usage(&self, now_ms: u64) -> i128 {
        self.usage_at_zero + self.usage_per_ms * i128::from(now_ms)
    }
}

/// A job's part of the sums.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Share(Arc<JobSpec>, Holding);

impl Share {
    pub(super) fn of(job: &Job, now_ms: u64) -> (Option<Self>, u64) {
        let Some(attempt) = &job.attempt else {
            return (None, NEVER);
        };
        let (milligpu, started_ms) = (own_milligpu(job), attempt.started_ms);
        let (own, capped_ms) = (i128::from(milligpu), started_ms.saturating_add(COUNTED_MS));
        let (at_zero, usage_per_ms, until_ms) = if now_ms < started_ms {
            (0, 0, started_ms)
        } else if now_ms < capped_ms {
            (-own * i128::from(started_ms), own, capped_ms)
        } else {
            (own * i128::from(COUNTED_MS), 0, NEVER)
        };
        let stops = job.is_asked_to_save() || matches!(attempt.phase, AttemptPhase::Stopping(_));
        let counts = !job.is_asked_to_save() && job.state() != JobState::Stopping;
        let holding = Holding {
            jobs: 1,
            held: held_milligpu(job),
            leaving: if stops { milligpu } else { 0 },
            usage_at_zero: at_zero,
            weight: if counts { weight(milligpu) } else { 0 },
            usage_per_ms,
        };
        (Some(Self(Arc::clone(&job.spec), holding)), until_ms)
    }
}

/// By queue, then by user.
pub(crate) type Holdings = BTreeMap<String, BTreeMap<String, Holding>>;

impl Store<Share> for Holdings {
    fn put(&mut self, state: &State, Share(spec, part): Share, is_present: bool) {
        let sign: i8 = if is_present { 1 } else { -1 };
        let users = self.entry(state.queue_name(&spec).to_owned()).or_default();
        let sum = users.entry(spec.user.clone()).or_default();
        let add = |sum: u64, part: u64| if is_present { sum + part } else { sum - part };
        *sum = Holding {
            jobs: sum.jobs.saturating_add_signed(sign.into()),
            held: add(sum.held, part.held),
            leaving: add(sum.leaving, part.leaving),
            weight: sum.weight + i128::from(sign) * part.weight,
            usage_at_zero: sum.usage_at_zero + i128::from(sign) * part.usage_at_zero,
            usage_per_ms: sum.usage_per_ms + i128::from(sign) * part.usage_per_ms,
        };
        if sum.jobs == 0 {
            users.remove(&spec.user);
        }
    }
}
