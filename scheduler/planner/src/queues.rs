//! Tracks the usage of queues during a round, for limits and fair-share order.
//!
//! - **Limits.** A start that would exceed its queue's limit waits, even if resources are free.
//! - **Order.** Queues whose next job is within their quota go before those that borrow. Within each set, the queue
//!   with the lowest usage per weight goes first, counting both its current and its average allocation.
//! - **Users.** A queue may limit each of its [`users`]. Within a [`team_queue`], the user with the lowest usage goes
//!   first.
//!
//! Each queue has one team queue per team. Without teams or configured queues, all jobs share a single one.

pub(crate) mod depth;
mod multi_queue;
pub(crate) mod order;
pub(crate) mod team_queue;
pub(crate) mod tournament;
pub(crate) mod traversal;
pub(crate) mod usage;
mod users;

use berth_state::{Job, State, USAGE_WINDOW_MS, allocated_milligpu, milligpu_of};
use berth_types::units::pluralise;
use berth_types::{DEFAULT_QUEUE, GroupSpec, JobSpec, NO_LIMIT, QueueQuota, TaskPlacement, TeamId};

use crate::JobIndex;
use crate::explain::reason::{WaitCode, WaitReason, format_milli};
use crate::teams::TeamAccounts;
use crate::teams::shares::SkippedHead;

/// Fixed-point bits that keep usage precise when it is divided by a queue's weight.
const FRACTION_BITS: u32 = 32;

/// One queue's usage during a round. GPU amounts are in milli-GPUs.
#[derive(Clone, Debug)]
struct QueueAccount<'a> {
    name: &'a str,
    quota: QueueQuota,
    /// Past usage, unrounded because minutes matter in a new cluster.
    decayed_usage: u64,
    /// GPUs allocated or nominated when the round began.
    initial: u64,
    /// GPUs that this round allocates.
    added: u64,
    /// GPUs that this round releases, including temporary releases for trial placements.
    released: u64,
    /// The part of `initial` that elastic jobs have borrowed.
    borrowed: u64,
    /// The part of `initial` in attempts that were already stopping when the round began.
    stopping: u64,
    /// The part of `initial` that this round evicts. It limits further evictions, but does not yet affect the
    /// fair-share rank.
    evicted: u64,
    /// Usage per user, if the queue has per-user limits.
    users: Option<users::UserAccounts<'a>>,
}

/// The usage of all configured queues, sorted by name, and of the teams.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueAccounts<'a> {
    accounts: Vec<QueueAccount<'a>>,
    pub(crate) teams: Option<TeamAccounts<'a>>,
    /// The team queues' head jobs that could not start, in the order examined.
    pub(crate) skipped: Vec<SkippedHead<'a>>,
}

/// Index of a queue in a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueIndex(pub(crate) usize);

/// A queue's position in fair-share order. The smallest goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FairShareRank {
    /// True if the queue's next job would take it beyond its quota.
    borrows: bool,
    weighted_usage: u128,
    pub(crate) queue: QueueIndex,
}

impl<'a> QueueAccounts<'a> {
    pub(crate) fn new(state: &'a State, now_ms: u64) -> Self {
        Self::with_index(state, &JobIndex::new(state, now_ms))
    }

    pub(crate) fn with_index(state: &'a State, index: &JobIndex) -> Self {
        let allocations = |queue: &str| index.allocations(state).get(queue).into_iter().flatten();
        let accounts = state.queues.iter().map(|(name, queue)| QueueAccount {
            name,
            quota: queue.quota,
            decayed_usage: queue.usage_at(index.now_ms),
            initial: queue.allocated_milligpu(),
            borrowed: queue.borrowed_milligpu,
            added: 0,
            released: 0,
            stopping: allocations(name).map(|(_, totals)| totals.stopping).sum(),
            evicted: 0,
            users: users::UserAccounts::for_queue(state, index, name),
        });
        let mut queues = Self {
            accounts: accounts.collect(),
            teams: TeamAccounts::new(state, index.now_ms),
            skipped: Vec::new(),
        };
        queues.count_nominations(state);
        queues
    }

    /// True if no queue is configured.
    pub(crate) fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    /// A job's queue and team.
    pub(crate) fn team_queue_of(&self, spec: &JobSpec) -> (QueueIndex, TeamId) {
        (self.index_of(spec).unwrap_or_default(), spec.team())
    }

    /// Returns the queue that governs a job, or `None` if no queue is configured.
    pub(crate) fn index_of(&self, spec: &JobSpec) -> Option<QueueIndex> {
        self.index_by_name(&spec.queue)
    }

    /// A queue that is not configured falls back to the default queue.
    fn index_by_name(&self, queue: &str) -> Option<QueueIndex> {
        let find = |name: &str| {
            self.accounts
                .binary_search_by(|queue| queue.name.cmp(name))
                .ok()
        };
        find(queue).or_else(|| find(DEFAULT_QUEUE)).map(QueueIndex)
    }

    fn account(&self, spec: &JobSpec) -> Option<&QueueAccount<'a>> {
        self.index_of(spec).map(|index| &self.accounts[index.0])
    }

    fn account_mut(&mut self, spec: &JobSpec) -> Option<&mut QueueAccount<'a>> {
        let index = self.index_of(spec)?;
        Some(&mut self.accounts[index.0])
    }

    /// Returns the milli-GPUs that a job may still take under its queue and user limits.
    pub(crate) fn headroom(&self, spec: &JobSpec) -> u64 {
        self.queue_headroom(spec).min(self.user_headroom(spec))
    }

    /// Returns the milli-GPUs left under the limit of a job's queue.
    pub(crate) fn queue_headroom(&self, spec: &JobSpec) -> u64 {
        self.account(spec).map_or(NO_LIMIT, |queue| {
            queue.quota.limit_milligpu.saturating_sub(queue.allocated())
        })
    }

    /// Charges the tasks' GPUs to the job's queue and user.
    pub(crate) fn allocate(&mut self, spec: &JobSpec, tasks: &[TaskPlacement]) {
        if let Some(queue) = self.account_mut(spec) {
            queue.added += milligpu_of(tasks);
        }
        if let Some(user) = self.user_mut(spec) {
            user.milligpu += milligpu_of(tasks);
        }
    }

    /// Credits the tasks' GPUs to the job's queue and user, temporarily or for good.
    pub(crate) fn release(&mut self, spec: &JobSpec, tasks: &[TaskPlacement]) {
        if let Some(queue) = self.account_mut(spec) {
            queue.released += milligpu_of(tasks);
        }
        if let Some(user) = self.user_mut(spec) {
            user.milligpu = user.milligpu.saturating_sub(milligpu_of(tasks));
        }
    }

    pub(crate) fn record_eviction(&mut self, job: &Job) {
        if let Some(queue) = self.account_mut(&job.spec) {
            queue.evicted += base_milligpu(job);
        }
    }

    /// Returns the name of the queue that governs a job.
    pub(crate) fn name_of(&self, spec: &JobSpec) -> &str {
        self.account(spec).map_or(DEFAULT_QUEUE, |queue| queue.name)
    }

    /// Returns the milli-GPUs by which a job's queue exceeds its quota. This round's starts are left out, since they
    /// must not cause older jobs to be preempted.
    pub(crate) fn over_quota(&self, spec: &JobSpec) -> u64 {
        self.account(spec).map_or(0, |queue| {
            let remaining = queue
                .initial
                .saturating_sub(queue.borrowed + queue.stopping + queue.evicted);
            remaining.saturating_sub(queue.quota.quota_milligpu)
        })
    }

    /// A quick test that also counts borrowed and stopping GPUs, unlike [`over_quota`](Self::over_quota).
    pub(crate) fn any_over_quota(&self) -> bool {
        self.accounts
            .iter()
            .any(|queue| queue.initial > queue.quota.quota_milligpu)
    }

    pub(crate) fn has_stopping_jobs(&self, spec: &JobSpec) -> bool {
        self.account(spec)
            .is_some_and(|queue| queue.stopping + queue.evicted > 0)
    }

    /// Returns the milli-GPUs that elastic jobs in this job's queue have borrowed.
    pub(crate) fn borrowed_by_jobs(&self, spec: &JobSpec) -> u64 {
        self.account(spec).map_or(0, |queue| queue.borrowed)
    }

    /// True if the quota of a job's queue covers `milligpu` more.
    pub(crate) fn quota_covers(&self, spec: &JobSpec, milligpu: u64) -> bool {
        self.account(spec)
            .is_some_and(|queue| queue.quota_covers(milligpu))
    }

    /// Ranks a queue whose next job needs `milligpu`.
    pub(crate) fn fair_share_rank(&self, queue: QueueIndex, milligpu: u64) -> FairShareRank {
        let account = &self.accounts[queue.0];
        // Past usage is GPU time, so the current allocation counts as if it had lasted for a whole window.
        let usage = u128::from(account.decayed_usage)
            + u128::from(account.committed()) * u128::from(USAGE_WINDOW_MS);
        FairShareRank {
            borrows: !account.quota_covers(milligpu),
            weighted_usage: (usage << FRACTION_BITS) / u128::from(account.quota.weight.max(1)),
            queue,
        }
    }

    /// Describes a job's queue, such as `queue night: 20 GPUs in use, 16 guaranteed by its quota, a limit of 64`.
    pub(crate) fn describe(&self, spec: &JobSpec) -> Option<String> {
        let queue = self.account(spec)?;
        let in_use = pluralise(format_milli(queue.allocated()), "GPU");
        let guaranteed = match queue.quota.quota_milligpu {
            0 => "none of them guaranteed".to_owned(),
            quota => format!("{} guaranteed by its quota", format_milli(quota)),
        };
        let mut text = format!("queue {}: {in_use} in use, {guaranteed}", queue.name);
        if queue.borrowed > 0 {
            text += &format!(", {} borrowed", format_milli(queue.borrowed));
        }
        if queue.quota.limit_milligpu != NO_LIMIT {
            text += &format!(", a limit of {}", format_milli(queue.quota.limit_milligpu));
        }
        Some(text)
    }

    /// Returns the wait reason of a job whose `milligpu` would exceed its queue's limit.
    pub(crate) fn limit_wait_reason(&self, spec: &JobSpec, milligpu: u64) -> WaitReason {
        let text = self.account(spec).map_or_else(String::new, |queue| {
            let limit = queue.quota.limit_milligpu;
            describe_limit(queue.name, limit, queue.allocated(), milligpu)
        });
        WaitReason::new(WaitCode::QosGrpGres, text)
    }
}

impl QueueAccount<'_> {
    /// The allocation including this round's starts.
    fn allocated(&self) -> u64 {
        (self.initial + self.added).saturating_sub(self.released)
    }

    /// The allocation without borrowed GPUs and stopping attempts.
    fn committed(&self) -> u64 {
        self.allocated()
            .saturating_sub(self.borrowed + self.stopping)
    }

    fn quota_covers(&self, milligpu: u64) -> bool {
        self.committed().saturating_add(milligpu) <= self.quota.quota_milligpu
    }
}

/// Returns a job's allocation without its borrowed GPUs.
pub(crate) fn base_milligpu(job: &Job) -> u64 {
    allocated_milligpu(job).saturating_sub(job.borrowed_milligpu())
}

/// Returns text such as `queue night is at its limit of 64 GPUs: 60 in use, it needs 8`.
pub(crate) fn describe_limit(name: &str, limit: u64, in_use: u64, needed: u64) -> String {
    format!(
        "queue {name} is at its limit of {}: {} in use, it needs {}",
        pluralise(format_milli(limit), "GPU"),
        format_milli(in_use),
        format_milli(needed)
    )
}

/// Returns the maximum workers per group that use at most `milligpu` in total. Earlier groups grow first, as they do
/// without a limit.
pub(crate) fn max_sizes_within(spec: &JobSpec, milligpu: u64) -> Vec<u32> {
    let mut left = milligpu.saturating_sub(spec.min_milligpu());
    let grow = |group: &GroupSpec| {
        let max_extra = group.max_workers.saturating_sub(group.min_workers);
        let per_worker = u64::from(group.resources.milligpu);
        let fit = left.checked_div(per_worker).map_or(max_extra, |fit| {
            u32::try_from(fit).unwrap_or(u32::MAX).min(max_extra)
        });
        left -= u64::from(fit) * per_worker;
        group.min_workers.saturating_add(fit)
    };
    spec.groups.iter().map(grow).collect()
}
