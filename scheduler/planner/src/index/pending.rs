//! The jobs that may start, by queue, team and user. With it, a round ranks all users without reading their jobs.

use std::cell::OnceCell;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_state::teams::LaneKey;
use berth_state::{Asked, Job, PendingKey, Queue, State, USAGE_DECAY_STEP_MS};
use berth_types::{JobId, JobSpec, TeamId};
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use super::JobIndex;
use super::allocations::Holding;

/// A request, and the pending jobs that make it.
pub(crate) type LineRef<'a> = (&'a Asked, &'a OrdSet<PendingKey>);

#[derive(Clone, Debug, Default)]
pub(crate) struct PendingIndex {
    queues: BTreeMap<String, PendingQueue>,
    /// The usage records that the cached values were read from.
    shares: OrdMap<(Arc<str>, String), Queue>,
}

#[derive(Clone, Debug, Default)]
struct PendingQueue {
    teams: BTreeMap<TeamId, PendingLane>,
    teams_by_user: BTreeMap<String, BTreeSet<TeamId>>,
}

/// The pending jobs of one queue and team.
#[derive(Clone, Debug, Default)]
pub(crate) struct PendingLane {
    by_head: BTreeMap<PendingKey, (Asked, OrdSet<PendingKey>)>,
    pub(crate) users: BTreeMap<String, PendingUser>,
}

/// One user's part of a [`PendingLane`].
#[derive(Clone, Debug)]
pub(crate) struct PendingUser {
    /// Of any job that they have had here.
    pub(crate) spec: Arc<JobSpec>,
    pub(crate) lines: BTreeMap<Asked, OrdSet<PendingKey>>,
    first: OnceCell<Option<(JobRank, Arc<Job>)>>,
    usage: OnceCell<RecordedUsage>,
}

/// What the order between users needs of a job.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JobRank {
    pub(crate) key: PendingKey,
    pub(crate) is_replica: bool,
}

/// A user's usage of a queue before the round.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordedUsage {
    ended: u64,
    pub(crate) last_end_ms: Option<u64>,
    pub(crate) running: Holding,
}

impl JobRank {
    pub(crate) fn of(job: &Job) -> Self {
        Self {
            key: job.pending_key(),
            is_replica: job.replica.is_some(),
        }
    }
}

impl RecordedUsage {
    pub(crate) fn past(&self, now_ms: u64) -> i128 {
        i128::from(self.ended) + self.running.usage(now_ms)
    }

    pub(crate) fn of(state: &State, index: &JobIndex, spec: &JobSpec) -> Self {
        let queue = state.queue_name(spec);
        let share = state.shares.get(&(queue.into(), spec.user.clone()));
        let running = index
            .holdings(state)
            .get(queue)
            .and_then(|users| users.get(&spec.user));
        Self {
            ended: share.map_or(0, |share| share.had_by(index.now_ms)),
            last_end_ms: share.map(|share| share.had_until_ms),
            running: running.copied().unwrap_or_default(),
        }
    }
}

impl PendingUser {
    pub(crate) fn first(&self, state: &State) -> Option<(JobRank, &Job)> {
        let first = self.first.get_or_init(|| {
            let job = state.job(self.lines.values().filter_map(OrdSet::get_min).min()?.job)?;
            Some((JobRank::of(job), Arc::clone(job)))
        });
        first.as_ref().map(|(rank, job)| (*rank, &**job))
    }

    pub(crate) fn usage(&self, state: &State, index: &JobIndex) -> &RecordedUsage {
        self.usage
            .get_or_init(|| RecordedUsage::of(state, index, &self.spec))
    }
}

impl PendingLane {
    /// By their first jobs.
    pub(crate) fn lines(&self) -> impl Iterator<Item = LineRef<'_>> {
        self.by_head.values().map(|(asked, jobs)| (asked, jobs))
    }

    /// Those whose first job has one of these priorities, of which there must be some.
    pub(crate) fn lines_with(
        &self,
        priorities: RangeInclusive<i32>,
    ) -> impl Iterator<Item = LineRef<'_>> {
        let key = |priority: &i32, job| PendingKey {
            priority: Reverse(*priority),
            job: JobId(job),
        };
        let lines = self
            .by_head
            .range(key(priorities.end(), 0)..=key(priorities.start(), u64::MAX));
        lines.map(|(_, (asked, jobs))| (asked, jobs))
    }

    pub(crate) fn lines_of_user(&self, user: &str) -> impl Iterator<Item = LineRef<'_>> + use<'_> {
        self.users
            .get(user)
            .into_iter()
            .flat_map(|user| &user.lines)
    }

    pub(crate) fn oldest_head(&self) -> Option<JobId> {
        let next_priority = |key: &PendingKey| {
            let behind = PendingKey {
                job: JobId(u64::MAX),
                ..*key
            };
            self.by_head.range(behind..).next().map(|(key, _)| *key)
        };
        std::iter::successors(self.by_head.keys().next().copied(), next_priority)
            .map(|key| key.job)
            .min()
    }
}

impl PendingIndex {
    pub(super) fn of<'a>(state: &State, lines: impl Iterator<Item = LineRef<'a>>) -> Self {
        let mut index = Self {
            shares: state.shares.clone(),
            ..Self::default()
        };
        lines.for_each(|line| index.insert(line));
        index
    }

    pub(crate) fn lanes(&self) -> impl Iterator<Item = (LaneKey<'_>, &PendingLane)> {
        self.queues.iter().flat_map(|(name, queue)| {
            queue
                .teams
                .iter()
                .map(move |(team, lane)| ((name.as_str(), *team), lane))
        })
    }

    pub(crate) fn lane(&self, (queue, team): LaneKey<'_>) -> Option<&PendingLane> {
        self.queues.get(queue)?.teams.get(&team)
    }

    pub(super) fn insert(&mut self, (asked, jobs): LineRef<'_>) {
        let ((queue, team), spec) = (asked.lane(), asked.spec());
        let queue = self.queues.entry(queue.to_owned()).or_default();
        let lane = queue.teams.entry(team).or_default();
        lane.by_head.extend(
            jobs.get_min()
                .map(|head| (*head, (asked.clone(), jobs.clone()))),
        );
        let user = lane.users.entry(spec.user.clone()).or_insert_with(|| {
            queue
                .teams_by_user
                .entry(spec.user.clone())
                .or_default()
                .insert(team);
            PendingUser {
                spec: Arc::clone(spec),
                lines: BTreeMap::new(),
                first: OnceCell::new(),
                usage: OnceCell::new(),
            }
        });
        user.lines.insert(asked.clone(), jobs.clone());
        user.first.take();
    }

    pub(super) fn remove(&mut self, asked: &Asked) -> Option<()> {
        let ((queue, team), name) = (asked.lane(), &asked.spec().user);
        let queue = self.queues.get_mut(queue)?;
        let lane = queue.teams.get_mut(&team)?;
        let user = lane.users.get_mut(name)?;
        lane.by_head.remove(user.lines.remove(asked)?.get_min()?);
        user.first.take();
        if user.lines.is_empty() {
            lane.users.remove(name);
            if lane.users.is_empty() {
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

    pub(super) fn invalidate_usage(&mut self, queue: &str, user: &str) -> Option<()> {
        let queue = self.queues.get_mut(queue)?;
        for team in queue.teams_by_user.get(user)? {
            queue.teams.get_mut(team)?.users.get_mut(user)?.usage.take();
        }
        Some(())
    }

    /// Drops the cached usage that has been charged, reset or decayed between two times.
    pub(super) fn follow_shares(&mut self, state: &State, from_ms: u64, to_ms: u64) {
        let before = std::mem::replace(&mut self.shares, state.shares.clone());
        if from_ms / USAGE_DECAY_STEP_MS != to_ms / USAGE_DECAY_STEP_MS {
            let lanes = self
                .queues
                .values_mut()
                .flat_map(|queue| queue.teams.values_mut());
            return lanes
                .flat_map(|lane| lane.users.values_mut())
                .for_each(|user| _ = user.usage.take());
        }
        for DiffItem::Add(key, _)
        | DiffItem::Remove(key, _)
        | DiffItem::Update { new: (key, _), .. } in before.diff(&state.shares)
        {
            self.invalidate_usage(&key.0, &key.1);
        }
    }
}
