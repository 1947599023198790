//! Indexes eligible pending jobs by queue, team and user, so that a round can rank users without reading their jobs.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_state::teams::TeamQueueKey;
use berth_state::{Job, JobKind, PendingKey, Queue, RequestKey, State, USAGE_DECAY_STEP_MS};
use berth_types::{JobId, JobSpec, TeamId};
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use super::JobIndex;
use super::allocations::AllocationTotals;

/// A request, and the pending jobs that make it.
pub(crate) type RequestGroupRef<'a> = (&'a RequestKey, &'a OrdSet<PendingKey>);

#[derive(Clone, Debug, Default)]
pub(crate) struct PendingIndex {
    queues: BTreeMap<String, PendingQueue>,
    /// The usage records by queue and user as of the last sync, for finding the cached values that are out of date.
    shares: OrdMap<(Arc<str>, String), Queue>,
}

#[derive(Clone, Debug, Default)]
struct PendingQueue {
    teams: BTreeMap<TeamId, PendingTeamQueue>,
    teams_by_user: BTreeMap<String, BTreeSet<TeamId>>,
}

/// The pending jobs of one queue and team.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingTeamQueue {
    /// The request groups, keyed by their head: their first job in queue order.
    by_head: BTreeMap<PendingKey, (RequestKey, OrdSet<PendingKey>)>,
    pub(crate) users: BTreeMap<String, PendingUser>,
}

/// One user's part of a [`PendingTeamQueue`].
#[derive(Clone, Debug)]
pub(crate) struct PendingUser {
    /// The spec of any job that the user has had in this team queue.
    pub(crate) spec: Arc<JobSpec>,
    pub(crate) groups: BTreeMap<RequestKey, OrdSet<PendingKey>>,
    /// This and `usage` are caches, which are emptied when their inputs change.
    first_job: OnceCell<Option<(PendingRank, Arc<Job>)>>,
    usage: OnceCell<RecordedUsage>,
}

/// The properties of a job that the ordering between users depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingRank {
    pub(crate) key: PendingKey,
    pub(crate) is_replica: bool,
}

/// A user's usage of a queue before the round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordedUsage {
    /// The decayed usage of attempts that have ended.
    ended: u64,
    pub(crate) last_end_ms: Option<u64>,
    pub(crate) running: AllocationTotals,
}

impl PendingRank {
    pub(crate) fn for_job(job: &Job) -> Self {
        Self {
            key: job.pending_key(),
            is_replica: job.kind() == JobKind::Replica,
        }
    }
}

impl RecordedUsage {
    /// Returns the usage accrued so far, by both ended and running attempts.
    pub(crate) fn past(&self, now_ms: u64) -> i128 {
        i128::from(self.ended) + self.running.usage(now_ms)
    }

    pub(crate) fn for_user(state: &State, index: &JobIndex, spec: &JobSpec) -> Self {
        let queue = state.queue_name(spec);
        let share = state.user_usage.get(&(queue.into(), spec.user.clone()));
        let running = index
            .allocations(state)
            .get(queue)
            .and_then(|users| users.get(&spec.user));
        Self {
            ended: share.map_or(0, |share| share.usage_at(index.now_ms)),
            last_end_ms: share.map(|share| share.usage_until_ms),
            running: running.copied().unwrap_or_default(),
        }
    }
}

impl PendingUser {
    pub(crate) fn first_job(&self, state: &State) -> Option<(PendingRank, &Job)> {
        let first = self.first_job.get_or_init(|| {
            let job = state.job(self.groups.values().filter_map(OrdSet::get_min).min()?.job)?;
            Some((PendingRank::for_job(job), Arc::clone(job)))
        });
        first.as_ref().map(|(rank, job)| (*rank, &**job))
    }

    pub(crate) fn usage(&self, state: &State, index: &JobIndex) -> &RecordedUsage {
        self.usage
            .get_or_init(|| RecordedUsage::for_user(state, index, &self.spec))
    }
}

impl PendingTeamQueue {
    /// Returns the request groups, ordered by their head jobs.
    pub(crate) fn groups(&self) -> impl Iterator<Item = RequestGroupRef<'_>> {
        self.by_head.values().map(|(request, jobs)| (request, jobs))
    }

    /// Returns the request groups whose head has a priority in this range, which must not be empty.
    pub(crate) fn groups_with_priority(
        &self,
        priorities: RangeInclusive<i32>,
    ) -> impl Iterator<Item = RequestGroupRef<'_>> {
        let key = |priority: &i32, job| PendingKey {
            priority: Reverse(*priority),
            job: JobId(job),
        };
        // Keys sort by descending priority, so the range's ends swap.
        let groups = self
            .by_head
            .range(key(priorities.end(), 0)..=key(priorities.start(), u64::MAX));
        groups.map(|(_, (request, jobs))| (request, jobs))
    }

    pub(crate) fn groups_of_user(
        &self,
        user: &str,
    ) -> impl Iterator<Item = RequestGroupRef<'_>> + use<'_> {
        self.users
            .get(user)
            .into_iter()
            .flat_map(|user| &user.groups)
    }

    /// Returns the oldest head of any request group. Only the first head of each priority needs to be read.
    pub(crate) fn oldest_head(&self) -> Option<JobId> {
        let next_priority = |key: &PendingKey| {
            let last_key = PendingKey {
                job: JobId(u64::MAX),
                ..*key
            };
            self.by_head.range(last_key..).next().map(|(key, _)| *key)
        };
        std::iter::successors(self.by_head.keys().next().copied(), next_priority)
            .map(|key| key.job)
            .min()
    }
}

impl PendingIndex {
    pub(super) fn build<'a>(
        state: &State,
        groups: impl Iterator<Item = RequestGroupRef<'a>>,
    ) -> Self {
        let mut index = Self {
            shares: state.user_usage.clone(),
            ..Self::default()
        };
        for group in groups {
            index.insert(group);
        }
        index
    }

    pub(crate) fn team_queues(
        &self,
    ) -> impl Iterator<Item = (TeamQueueKey<'_>, &PendingTeamQueue)> {
        self.queues.iter().flat_map(|(name, queue)| {
            queue
                .teams
                .iter()
                .map(move |(team, team_queue)| ((name.as_str(), *team), team_queue))
        })
    }

    pub(crate) fn team_queue(&self, (queue, team): TeamQueueKey<'_>) -> Option<&PendingTeamQueue> {
        self.queues.get(queue)?.teams.get(&team)
    }

    pub(super) fn insert(&mut self, (request, jobs): RequestGroupRef<'_>) {
        let (queue, team) = request.team_queue();
        let spec = request.spec();
        let queue = self.queues.entry(queue.to_owned()).or_default();
        let team_queue = queue.teams.entry(team).or_default();
        if let Some(head) = jobs.get_min() {
            let group = (request.clone(), jobs.clone());
            team_queue.by_head.insert(*head, group);
        }
        let name = &spec.user;
        let user = team_queue.users.entry(name.clone()).or_insert_with(|| {
            let teams = queue.teams_by_user.entry(name.clone()).or_default();
            teams.insert(team);
            PendingUser {
                spec: Arc::clone(spec),
                groups: BTreeMap::new(),
                first_job: OnceCell::new(),
                usage: OnceCell::new(),
            }
        });
        user.groups.insert(request.clone(), jobs.clone());
        user.first_job.take();
    }

    /// Removes a request group, and its user and team if they have no other. Returns `None` if it was not indexed.
    pub(super) fn remove(&mut self, request: &RequestKey) -> Option<()> {
        let (queue, team) = request.team_queue();
        let name = &request.spec().user;
        let queue = self.queues.get_mut(queue)?;
        let team_queue = queue.teams.get_mut(&team)?;
        let user = team_queue.users.get_mut(name)?;
        let jobs = user.groups.remove(request)?;
        team_queue.by_head.remove(jobs.get_min()?);
        user.first_job.take();
        if user.groups.is_empty() {
            team_queue.users.remove(name);
            if team_queue.users.is_empty() {
                queue.teams.remove(&team);
            }
            let teams = queue.teams_by_user.get_mut(name)?;
            teams.remove(&team);
            if teams.is_empty() {
                queue.teams_by_user.remove(name);
            }
        }
        Some(())
    }

    pub(super) fn invalidate_usage(&mut self, queue: &str, name: &str) {
        let Some(queue) = self.queues.get_mut(queue) else {
            return;
        };
        for team in queue.teams_by_user.get(name).into_iter().flatten() {
            if let Some(team_queue) = queue.teams.get_mut(team)
                && let Some(user) = team_queue.users.get_mut(name)
            {
                user.usage.take();
            }
        }
    }

    /// Drops the cached usage that has been charged, reset or decayed between two times.
    pub(super) fn sync_usage(&mut self, state: &State, from_ms: u64, to_ms: u64) {
        let previous = std::mem::replace(&mut self.shares, state.user_usage.clone());
        // Usage decays in steps, and each step affects every user.
        if from_ms / USAGE_DECAY_STEP_MS != to_ms / USAGE_DECAY_STEP_MS {
            let team_queues = self
                .queues
                .values_mut()
                .flat_map(|queue| queue.teams.values_mut());
            for user in team_queues.flat_map(|team_queue| team_queue.users.values_mut()) {
                user.usage.take();
            }
            return;
        }
        for change in previous.diff(&state.user_usage) {
            let (queue, user) = match change {
                DiffItem::Add(key, _) | DiffItem::Remove(key, _) => key,
                DiffItem::Update { new: (key, _), .. } => key,
            };
            self.invalidate_usage(queue, user);
        }
    }
}
