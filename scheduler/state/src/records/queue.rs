//! Queues with rules: what each may have, what it holds, and what it has had.
//!
//! A job belongs to the queue that it names, if that one has rules, and else to `default`. As soon as any queue has rules
//! `default` has a record, too; before that there are none, and nothing is counted.
//!
//! **What it has had** is kept as a sum of GPU time in which each hour counts a little less than the one after it: half after
//! a week, as by default in Slurm (`PriorityDecayHalfLife`). Divided by how much time counts in all, it is the number of
//! GPUs that the queue has held on average.

use std::sync::Arc;

use berth_types::{
    DEFAULT_QUEUE, JobId, JobSpec, QueueRules, QueueTerms, TaskPhase, TaskPlacement,
};
use serde::{Deserialize, Serialize};

use super::{Job, State};

const HOUR_MS: u64 = 3_600_000;
/// Past usage decays whenever the time passes a multiple of this.
pub const USAGE_DECAY_STEP_MS: u64 = HOUR_MS;
/// Most pairs of queue and user whose usage is kept; the one that was idle for longest is forgotten.
const MAX_SHARES: usize = 20_000;
/// Share of the past that is left after an hour, in 2^-32: the 168th root of one half.
const LEFT_PER_HOUR: u64 = 4_277_283_299;
/// After so many hours less than a thousandth is left.
const FORGOTTEN_HOURS: u64 = 10 * 168;
/// How much time counts in all: an hour, and what is left of all those before it.
pub const COUNTED_MS: u64 = HOUR_MS * (1 << 32) / ((1 << 32) - LEFT_PER_HOUR);

/// A queue's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queue {
    /// Its quota, weight and limit.
    pub rules: QueueRules,
    /// Its nodes, defaults and other limits, if any is set. Stored in [`State::stored_terms`].
    #[serde(skip)]
    pub terms: Option<Arc<QueueTerms>>,
    /// What it held when its rules were last set, or jobs joined it by a change of rules: that much may go on above its
    /// limit.
    pub kept_milligpu: u64,
    /// GPU time that it has had up to `had_until_ms`, in thousandths of GPUs times milliseconds; what is older counts less.
    pub had: u64,
    /// See `had`.
    pub had_until_ms: u64,
    /// What its tasks hold, in thousandths of GPUs. Derived from attempts.
    #[serde(skip)]
    pub used_milligpu: u64,
    /// What reservations keep for its jobs. Derived from reservations.
    #[serde(skip)]
    pub reserved_milligpu: u64,
    /// What of `used_milligpu` is on loan, and counts for neither its quota nor its share. Derived from jobs.
    #[serde(skip)]
    pub lent_milligpu: u64,
}

impl Queue {
    /// One with the usual rules, that is counted from now on.
    pub(crate) fn new(now_ms: u64) -> Self {
        Self {
            had_until_ms: now_ms,
            ..Self::default()
        }
    }

    /// Held by tasks or kept for them.
    pub fn held_milligpu(&self) -> u64 {
        self.used_milligpu.saturating_add(self.reserved_milligpu)
    }

    /// GPUs that it has held on average, in thousandths, with what is older counting less.
    pub fn average_milligpu(&self, now_ms: u64) -> u64 {
        self.had_by(now_ms) / COUNTED_MS
    }

    /// What decides whose turn it is, before weights: what it holds now, and what it has held on average.
    pub fn served_milligpu(&self, now_ms: u64) -> u64 {
        let average = self.average_milligpu(now_ms);
        let held = self.held_milligpu().saturating_sub(self.lent_milligpu);
        held.saturating_add(average)
    }

    /// Takes note of what it had until now, before that changes.
    fn settle(&mut self, now_ms: u64) {
        self.had = self.had_by(now_ms);
        self.had_until_ms = self.had_until_ms.max(now_ms);
    }

    /// [`had`](Self::had) as of this time.
    pub fn had_by(&self, now_ms: u64) -> u64 {
        let own = self.used_milligpu.saturating_sub(self.lent_milligpu);
        decayed(self.had, own, self.had_until_ms, now_ms)
    }
}

/// GPU time as of `at_ms`, brought up to `now_ms` with `own` thousandths of GPUs held meanwhile.
pub(crate) fn decayed(mut had: u64, own: u64, mut at_ms: u64, now_ms: u64) -> u64 {
    let hours = (now_ms / HOUR_MS).saturating_sub(at_ms / HOUR_MS);
    if hours > FORGOTTEN_HOURS {
        (had, at_ms) = (0, (now_ms / HOUR_MS - FORGOTTEN_HOURS) * HOUR_MS);
    }
    while (had, own) != (0, 0) && at_ms / HOUR_MS < now_ms / HOUR_MS {
        let next_ms = (at_ms / HOUR_MS + 1) * HOUR_MS;
        let whole = had.saturating_add(own.saturating_mul(next_ms - at_ms));
        had = u64::try_from((u128::from(whole) * u128::from(LEFT_PER_HOUR)) >> 32)
            .unwrap_or(u64::MAX);
        at_ms = next_ms;
    }
    let since_ms = now_ms.saturating_sub(at_ms);
    had.saturating_add(own.saturating_mul(since_ms))
}

/// Thousandths of GPUs that these places take.
pub fn milligpu_of<'p>(placements: impl IntoIterator<Item = &'p TaskPlacement>) -> u64 {
    placements.into_iter().map(TaskPlacement::milligpu).sum()
}

/// Thousandths of GPUs that the tasks of a job's attempt hold.
pub fn held_milligpu(job: &Job) -> u64 {
    let tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
    let live = tasks.filter(|task| !matches!(task.phase, TaskPhase::Ended { .. }));
    milligpu_of(live.map(|task| &task.placement))
}

impl State {
    /// Name of the queue whose rules hold for a job; `None` if no queue has rules.
    pub fn queue_of(&self, spec: &JobSpec) -> Option<&Arc<str>> {
        let named = self.queues.get_key_value(spec.queue.as_str());
        let found = named.or_else(|| self.queues.get_key_value(DEFAULT_QUEUE));
        found.map(|(name, _)| name)
    }

    fn queue_mut(&mut self, job: JobId) -> Option<&mut Queue> {
        if self.queues.is_empty() {
            return None;
        }
        let spec = Arc::clone(&self.jobs.get(&job)?.spec);
        let name = Arc::clone(self.queue_of(&spec)?);
        self.queues.get_mut(&name)
    }

    /// A job's tasks hold so much more and so much less.
    pub(crate) fn queue_uses(&mut self, job: JobId, taken: u64, freed: u64) {
        self.teams.touch(job);
        let now_ms = self.time_ms;
        if let Some(queue) = self.queue_mut(job) {
            queue.settle(now_ms);
            queue.used_milligpu = (queue.used_milligpu.saturating_add(taken)).saturating_sub(freed);
        }
    }

    /// Name of the queue whose rules hold for a job, or would if it had any.
    pub fn queue_name(&self, spec: &JobSpec) -> &str {
        self.queue_of(spec).map_or(DEFAULT_QUEUE, |name| name)
    }

    /// True if the users of this queue share it fairly.
    pub fn has_fair_share(&self, queue: &str) -> bool {
        let terms = self
            .queues
            .get(queue)
            .and_then(|queue| queue.terms.as_ref());
        match self.has_guarantees() {
            true => terms.is_none_or(|terms| !terms.fair_share_off),
            false => terms.is_some_and(|terms| terms.fair_share),
        }
    }

    /// What the ended attempts of a user have held in a queue, in the unit of [`Queue::had`].
    pub fn past_usage(&self, queue: &str, user: &str, now_ms: u64) -> u64 {
        let share = self.shares.get(&(Arc::from(queue), user.to_owned()));
        share.map_or(0, |share| share.had_by(now_ms))
    }

    /// An attempt is over that has had so many GPU-milliseconds.
    pub(crate) fn charge_user(&mut self, spec: &JobSpec, gpu_ms: u64) {
        let name = self.queue_name(spec);
        if gpu_ms == 0 || !self.has_fair_share(name) {
            return;
        }
        let (key, now_ms) = ((Arc::from(name), spec.user.clone()), self.time_ms);
        if self.has_guarantees()
            && self.shares.len() >= MAX_SHARES
            && !self.shares.contains_key(&key)
        {
            let idle = self
                .shares
                .iter()
                .min_by_key(|(_, share)| share.had_until_ms);
            if let Some(idle) = idle.map(|(key, _)| key.clone()) {
                self.shares.remove(&idle);
            }
        }
        let share = self.shares.entry(key).or_insert_with(|| Queue::new(now_ms));
        share.settle(now_ms);
        share.had = share.had.saturating_add(gpu_ms.saturating_mul(1_000));
    }

    /// Under fair share: the users of a queue, and the thousandths of GPUs that each has held on average.
    pub fn averages<'a>(
        &'a self,
        queue: &'a str,
        now_ms: u64,
    ) -> impl Iterator<Item = (&'a str, u64)> {
        let own = self.shares.range((Arc::from(queue), String::new())..);
        own.take_while(move |((name, _), _)| **name == *queue)
            .map(move |((_, user), share)| (user.as_str(), share.average_milligpu(now_ms)))
    }

    /// A job has saved, so it loses nothing by giving GPUs back.
    pub(crate) fn open_loan(&mut self, id: JobId) {
        let is_new =
            |job: &&Arc<Job>| job.loan.is_none() && job.may_borrow() && self.is_resizable(job);
        if self.jobs.get(&id).filter(is_new).is_some()
            && let Some(job) = self.job_mut(id)
        {
            job.loan = Some(Box::default());
            self.review_loan(id);
        }
    }

    /// Brings up to date what a job has on loan, and whether it is among [`resizable`](Self::resizable).
    pub(crate) fn review_loan(&mut self, id: JobId) {
        self.teams.touch(id);
        let Some(job) = self.jobs.get(&id) else {
            return;
        };
        let (before, is_resizable) = (job.lent_milligpu(), self.is_resizable(job));
        let milligpu = if is_resizable {
            job.surplus_milligpu()
        } else {
            0
        };
        if is_resizable {
            self.resizable.insert(id);
        } else if self.resizable.contains(&id) {
            self.resizable.remove(&id);
        }
        if milligpu == before {
            return;
        }
        let now_ms = self.time_ms;
        if let Some(queue) = self.queue_mut(id) {
            queue.settle(now_ms);
            queue.lent_milligpu = (queue.lent_milligpu + milligpu).saturating_sub(before);
        }
        if let Some(job) = self.job_mut(id) {
            let loan = job.loan.get_or_insert_default();
            (loan.before, loan.since_ms, loan.milligpu) = (loan.until(now_ms), now_ms, milligpu);
        }
    }

    /// So much more and so much less is kept for a job.
    pub(crate) fn queue_reserves(&mut self, job: JobId, kept: u64, dropped: u64) {
        if let Some(queue) = self.queue_mut(job) {
            let reserved = queue.reserved_milligpu.saturating_add(kept);
            queue.reserved_milligpu = reserved.saturating_sub(dropped);
        }
    }

    /// Counts anew what each queue holds, and sorts the jobs that wait by their queues: which ones there are has changed.
    pub(crate) fn regroup_jobs(&mut self) {
        let now_ms = self.time_ms;
        self.each_queue(|queue| queue.settle(now_ms));
        self.clear_queues();
        self.derive_queues();
        self.lines.clear();
        let pending: Vec<JobId> = std::mem::take(&mut self.pending)
            .into_iter()
            .map(|key| key.job)
            .collect();
        for job in pending {
            self.join_pending(job);
        }
    }

    /// Changes every queue's record.
    pub(crate) fn each_queue(&mut self, mut change: impl FnMut(&mut Queue)) {
        let names: Vec<Arc<str>> = self.queues.keys().cloned().collect();
        for name in names {
            if let Some(queue) = self.queues.get_mut(&name) {
                change(queue);
            }
        }
    }

    pub(super) fn clear_queues(&mut self) {
        self.each_queue(|queue| {
            (
                queue.used_milligpu,
                queue.reserved_milligpu,
                queue.lent_milligpu,
            ) = (0, 0, 0);
        });
    }

    /// Adds what attempts and reservations hold to queues that are known to hold nothing.
    pub(super) fn derive_queues(&mut self) {
        if self.queues.is_empty() {
            return;
        }
        let active: Vec<(JobId, u64)> = (self.active.iter())
            .filter_map(|id| {
                let held = held_milligpu(self.jobs.get(id)?);
                Some((*id, held.saturating_add(self.speculative_milligpu(*id))))
            })
            .collect();
        let reserved: Vec<(JobId, u64)> = (self.reservations.iter())
            .map(|(id, reservation)| (*id, milligpu_of(&reservation.placements)))
            .collect();
        for (job, held) in active {
            let lent = self.job(job).map_or(0, |job| job.lent_milligpu());
            if let Some(queue) = self.queue_mut(job) {
                queue.lent_milligpu += lent;
                queue.used_milligpu = queue.used_milligpu.saturating_add(held);
            }
        }
        for (job, kept) in reserved {
            self.queue_reserves(job, kept, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEEK_MS: u64 = 168 * HOUR_MS;

    #[test]
    fn what_was_had_counts_half_after_a_week() {
        let mut queue = Queue::new(0);
        queue.used_milligpu = 64_000;
        queue.settle(8 * WEEK_MS);
        let before = queue.average_milligpu(8 * WEEK_MS);
        assert!((63_400..=64_000).contains(&before), "{before}");
        queue.used_milligpu = 0;
        let after = queue.average_milligpu(9 * WEEK_MS);
        assert!(after.abs_diff(before / 2) < 10, "{after} of {before}");
        assert_eq!(queue.average_milligpu(30 * WEEK_MS), 0);
    }

    #[test]
    fn how_often_it_is_settled_does_not_matter() {
        let mut often = Queue::new(12_345);
        often.used_milligpu = 8_000;
        let seldom = often.clone();
        for minute in 0..3_000 {
            often.settle(12_345 + minute * 60_000);
        }
        let now_ms = 12_345 + 4_000 * 60_000;
        assert_eq!(often.had_by(now_ms), seldom.had_by(now_ms));
    }
}
