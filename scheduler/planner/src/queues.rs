//! How queues stand in a round: what each may still take, and whose turn it is.
//!
//! - **Limit.** A start that would take a queue above it waits, whatever is free.
//! - **Turn.** Queues whose next job stays within their quota go first. Among them, and among those that borrow, the one
//!   goes first that has had least for its weight: what it holds now, and what it has held on average.
//! - **Users.** A queue may limit each of its [`users`]. Its [`team_queue`] lets the one go first who has had least.
//!
//! Each team has its own lane in a queue. Without teams, and without rules for any queue, there is one lane for all.

pub(crate) mod depth;
mod multi_queue;
pub(crate) mod order;
pub(crate) mod team_queue;
pub(crate) mod tournament;
pub(crate) mod traversal;
pub(crate) mod usage;
mod users;

use berth_types::units::counted;
use berth_types::{DEFAULT_QUEUE, JobSpec, MILLI, NO_LIMIT, QueueRules, TaskPlacement, TeamId};

use crate::JobIndex;
use crate::explain::reason::{self, WaitCode, WaitReason};
use crate::teams::Teams;
use crate::teams::shares::Passed;
use berth_state::{COUNTED_MS, Job, State, held_milligpu, milligpu_of};

/// A queue in a round.
#[derive(Clone, Debug)]
struct Standing<'a> {
    name: &'a str,
    rules: QueueRules,
    /// What it has had, unrounded: minutes count in a new cluster.
    had: u64,
    /// What its jobs held or had kept for them when the round began.
    held: u64,
    /// What this round gives to its jobs, and takes back: places are tried out with what jobs hold given back for a while.
    given: u64,
    returned: u64,
    /// What of `held` is on loan.
    lent: u64,
    /// What of it is on its way out: attempts that were being stopped when the round began.
    leaving: u64,
    /// What of it this round stops. It counts for who may be stopped further, and not yet for whose turn it is.
    evicted: u64,
    /// If its terms say anything of single users.
    users: Option<users::Users<'a>>,
}

/// All queues that have rules, by name, and the teams.
#[derive(Clone, Debug, Default)]
pub(crate) struct Queues<'a> {
    all: Vec<Standing<'a>>,
    pub(crate) teams: Option<Teams<'a>>,
    /// In the order of their turns.
    pub(crate) passed: Vec<Passed<'a>>,
}

/// Index of a queue in a round.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueIndex(pub(crate) usize);

/// Whose turn it is: the smallest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Turn {
    borrows: bool,
    served: u128,
    pub(crate) queue: QueueIndex,
}

impl<'a> Queues<'a> {
    pub(crate) fn of(state: &'a State, now_ms: u64) -> Self {
        Self::with(state, &JobIndex::at(state, now_ms))
    }

    pub(crate) fn with(state: &'a State, index: &JobIndex) -> Self {
        let holdings = |queue: &str| index.holdings(state).get(queue).into_iter().flatten();
        let standing = state.queues.iter().map(|(name, queue)| Standing {
            name,
            rules: queue.rules,
            had: queue.had_by(index.now_ms),
            held: queue.held_milligpu(),
            lent: queue.lent_milligpu,
            given: 0,
            returned: 0,
            leaving: holdings(name).map(|(_, holding)| holding.leaving).sum(),
            evicted: 0,
            users: users::Users::of(state, index, name),
        });
        let mut queues = Self {
            all: standing.collect(),
            teams: Teams::of(state, index.now_ms),
            passed: Vec::new(),
        };
        queues.count_reservations(state);
        queues
    }

    /// True if no queue has rules.
    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// A job's queue and team.
    pub(crate) fn lane_of(&self, spec: &JobSpec) -> (QueueIndex, TeamId) {
        (self.index_of(spec).unwrap_or_default(), spec.team())
    }

    /// The queue whose rules hold for a job; `None` if no queue has any.
    pub(crate) fn index_of(&self, spec: &JobSpec) -> Option<QueueIndex> {
        self.index_by_name(&spec.queue)
    }

    fn index_by_name(&self, queue: &str) -> Option<QueueIndex> {
        let find = |name: &str| self.all.binary_search_by(|queue| queue.name.cmp(name)).ok();
        let found = find(queue).or_else(|| find(DEFAULT_QUEUE));
        found.map(QueueIndex)
    }

    fn standing(&self, spec: &JobSpec) -> Option<&Standing<'a>> {
        self.index_of(spec).map(|index| &self.all[index.0])
    }

    fn standing_mut(&mut self, spec: &JobSpec) -> Option<&mut Standing<'a>> {
        let index = self.index_of(spec)?;
        Some(&mut self.all[index.0])
    }

    /// What a job may still take, by the limits of its queue and of its user there.
    pub(crate) fn headroom(&self, spec: &JobSpec) -> u64 {
        self.queue_headroom(spec).min(self.user_headroom(spec))
    }

    /// What a job's queue may still take.
    pub(crate) fn queue_headroom(&self, spec: &JobSpec) -> u64 {
        self.standing(spec).map_or(NO_LIMIT, |queue| {
            queue.rules.limit_milligpu.saturating_sub(queue.taken())
        })
    }

    /// These tasks of a job take their GPUs.
    pub(crate) fn take(&mut self, spec: &JobSpec, tasks: &[TaskPlacement]) {
        if let Some(queue) = self.standing_mut(spec) {
            queue.given += milligpu_of(tasks);
            if let Some(users) = &mut queue.users {
                users.change(&spec.user, milligpu_of(tasks), 0);
            }
        }
    }

    /// These tasks of a job give their GPUs back, for now or for good.
    pub(crate) fn give(&mut self, spec: &JobSpec, tasks: &[TaskPlacement]) {
        if let Some(queue) = self.standing_mut(spec) {
            queue.returned += milligpu_of(tasks);
            if let Some(users) = &mut queue.users {
                users.change(&spec.user, 0, milligpu_of(tasks));
            }
        }
    }

    /// A job that runs is stopped in this round.
    pub(crate) fn evict(&mut self, job: &Job) {
        if let Some(queue) = self.standing_mut(&job.spec) {
            queue.evicted += own_milligpu(job);
        }
    }

    /// Name of the queue whose rules hold for a job.
    pub(crate) fn name_of(&self, spec: &JobSpec) -> &str {
        self.standing(spec)
            .map_or(DEFAULT_QUEUE, |queue| queue.name)
    }

    /// What a job's queue has held beyond its quota. What this round starts is no reason to stop what ran before.
    pub(crate) fn borrowed(&self, spec: &JobSpec) -> u64 {
        self.standing(spec).map_or(0, |queue| {
            let stays = queue
                .held
                .saturating_sub(queue.lent + queue.leaving + queue.evicted);
            stays.saturating_sub(queue.rules.quota_milligpu)
        })
    }

    /// True if some queue holds more than its quota.
    pub(crate) fn has_borrowers(&self) -> bool {
        self.all
            .iter()
            .any(|queue| queue.held > queue.rules.quota_milligpu)
    }

    /// True while jobs of a job's queue are on their way out.
    pub(crate) fn is_vacating(&self, spec: &JobSpec) -> bool {
        self.standing(spec)
            .is_some_and(|queue| queue.leaving + queue.evicted > 0)
    }

    /// What the jobs of a job's queue have on loan.
    pub(crate) fn lent(&self, spec: &JobSpec) -> u64 {
        self.standing(spec).map_or(0, |queue| queue.lent)
    }

    /// True if a queue's quota covers so much more.
    pub(crate) fn is_covered(&self, spec: &JobSpec, milligpu: u64) -> bool {
        self.standing(spec)
            .is_some_and(|queue| queue.covers(milligpu))
    }

    /// The turn of a queue whose next job needs so much.
    pub(crate) fn turn(&self, queue: QueueIndex, milligpu: u64) -> Turn {
        let standing = &self.all[queue.0];
        let had =
            u128::from(standing.had) + u128::from(standing.lasting()) * u128::from(COUNTED_MS);
        Turn {
            borrows: !standing.covers(milligpu),
            served: (had << 32) / u128::from(standing.rules.weight.max(1)),
            queue,
        }
    }

    /// What a job's queue has, such as `queue night: 20 GPUs in use, 16 guaranteed by its quota, a limit of 64`.
    pub(crate) fn told(&self, spec: &JobSpec) -> Option<String> {
        let queue = self.standing(spec)?;
        let mut text = format!(
            "queue {}: {} in use, {}",
            queue.name,
            counted(reason::milli(queue.taken()), "GPU"),
            match queue.rules.quota_milligpu {
                0 => "none of them guaranteed".to_owned(),
                quota => format!("{} guaranteed by its quota", reason::milli(quota)),
            }
        );
        if queue.lent > 0 {
            text = format!("{text}, {} borrowed", reason::milli(queue.lent));
        }
        if queue.rules.limit_milligpu != NO_LIMIT {
            let limit = reason::milli(queue.rules.limit_milligpu);
            text = format!("{text}, a limit of {limit}");
        }
        Some(text)
    }

    /// Why a job cannot start that needs so much more than its queue may take.
    pub(crate) fn why_at_limit(&self, spec: &JobSpec, milligpu: u64) -> WaitReason {
        let text = self.standing(spec).map_or_else(String::new, |queue| {
            at_limit(
                queue.name,
                queue.rules.limit_milligpu,
                queue.taken(),
                milligpu,
            )
        });
        WaitReason::new(WaitCode::QosGrpGres, text)
    }
}

impl Standing<'_> {
    /// What it holds with what this round starts.
    fn taken(&self) -> u64 {
        (self.held + self.given).saturating_sub(self.returned)
    }

    /// What of that it will go on holding, and is no loan.
    fn lasting(&self) -> u64 {
        self.taken().saturating_sub(self.lent + self.leaving)
    }

    fn covers(&self, milligpu: u64) -> bool {
        self.lasting().saturating_add(milligpu) <= self.rules.quota_milligpu
    }
}

/// What a job holds that is no loan.
pub(crate) fn own_milligpu(job: &Job) -> u64 {
    held_milligpu(job).saturating_sub(job.lent_milligpu())
}

/// Such as `queue night is at its limit of 64 GPUs: 60 are in use, and it needs 8`.
pub(crate) fn at_limit(name: &str, limit: u64, held: u64, needs: u64) -> String {
    let gpus = if limit == u64::from(MILLI) {
        "GPU"
    } else {
        "GPUs"
    };
    format!(
        "queue {name} is at its limit of {} {gpus}: {} in use, it needs {}",
        reason::milli(limit),
        reason::milli(held),
        reason::milli(needs)
    )
}

/// Most workers by group that take no more than this together. Earlier groups grow first, as without a bound.
pub(crate) fn most_workers(spec: &JobSpec, milligpu: u64) -> Vec<u32> {
    let mut left = milligpu.saturating_sub(spec.min_milligpu());
    let grow = |group: &berth_types::GroupSpec| {
        let more = group.max_workers.saturating_sub(group.min_workers);
        let each = u64::from(group.resources.milligpu);
        let fit = left
            .checked_div(each)
            .map_or(more, |fit| u32::try_from(fit).unwrap_or(u32::MAX).min(more));
        left -= u64::from(fit) * each;
        group.min_workers.saturating_add(fit)
    };
    spec.groups.iter().map(grow).collect()
}
