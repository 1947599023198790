//! Job indexes that are updated incrementally from one snapshot to the next.
//!
//! Each index has at most one entry per job. An entry depends only on the job's record and the time, and has an expiry,
//! so an updated index equals one built from scratch. Indexes are built on first use.
//!
//! A *request group* is one user's pending jobs with equal requests. It is *plain* if they have no begin time, back-off
//! or `start_now`, so that their eligibility does not depend on the time.

mod allocations;
pub(crate) mod pending;
mod shortest;

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::teams::TeamTree;
use berth_state::{Job, PendingKey, RequestKey, State, TrackedMap};
use berth_types::{JobId, JobSpec, QueueLimits, TeamId};
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use crate::backfill::release::{self, ReleaseTime, RuntimeSource};
use crate::deadlines::slack::deadline_key_ms;
use allocations::{AllocationsByQueue, JobAllocation};
use pending::PendingIndex;
pub(crate) use shortest::RuntimeMeasure;
use shortest::ShortestJobIndex;

/// The expiry of an entry that changes only with its job.
pub(crate) const NEVER: u64 = u64::MAX;

/// Pending jobs, grouped by request.
pub(crate) type RequestGroupMap = OrdMap<RequestKey, OrdSet<PendingKey>>;

/// Computes a job's entry at a given time, and the time at which that entry expires.
type EntryRule<E> = fn(&State, &Job, u64) -> (Option<E>, u64);

/// The collection that holds an index's entries.
trait IndexStore<E>: Default {
    fn add_entry(&mut self, state: &State, entry: E);
    fn drop_entry(&mut self, state: &State, entry: E);
}

impl<E: Ord> IndexStore<E> for BTreeSet<E> {
    fn add_entry(&mut self, _: &State, entry: E) {
        self.insert(entry);
    }

    fn drop_entry(&mut self, _: &State, entry: E) {
        self.remove(&entry);
    }
}

impl IndexStore<(RequestKey, PendingKey)> for RequestGroupMap {
    fn add_entry(&mut self, _: &State, (request, key): (RequestKey, PendingKey)) {
        self.entry(request).or_default().insert(key);
    }

    fn drop_entry(&mut self, _: &State, (request, key): (RequestKey, PendingKey)) {
        if let Some(group) = self.get_mut(&request) {
            group.remove(&key);
            if group.is_empty() {
                self.remove(&request);
            }
        }
    }
}

#[derive(Clone, Debug)]
struct IncrementalIndex<E, S = BTreeSet<E>> {
    rule: EntryRule<E>,
    store: S,
    /// When each job's entry must be recomputed, even if the job has not changed.
    expiries: BTreeSet<(u64, JobId)>,
}

/// A job's id with its old and new record.
type JobDiff<'a> = (JobId, Option<&'a Job>, Option<&'a Job>);

/// The job changes and elapsed time between two snapshots.
struct SnapshotDiff<'a> {
    state: &'a State,
    from_ms: u64,
    to_ms: u64,
    changes: Vec<JobDiff<'a>>,
}

impl<E: PartialEq, S: IndexStore<E>> IncrementalIndex<E, S> {
    fn build<'a>(
        state: &State,
        now_ms: u64,
        jobs: impl Iterator<Item = &'a Arc<Job>>,
        rule: EntryRule<E>,
    ) -> Self {
        let mut index = Self {
            rule,
            store: S::default(),
            expiries: BTreeSet::new(),
        };
        let diff = SnapshotDiff {
            state,
            from_ms: now_ms,
            to_ms: now_ms,
            changes: Vec::new(),
        };
        for job in jobs {
            index.update_job(&diff, (job.id, None, Some(job)));
        }
        index
    }

    fn update_job(&mut self, diff: &SnapshotDiff<'_>, (id, old, new): JobDiff<'_>) {
        let entry = |job: Option<&Job>, at_ms| {
            job.map_or((None, NEVER), |job| (self.rule)(diff.state, job, at_ms))
        };
        let (old_entry, old_expiry) = entry(old, diff.from_ms);
        let (new_entry, new_expiry) = entry(new, diff.to_ms);
        if old_expiry != new_expiry {
            self.expiries.remove(&(old_expiry, id));
            if new_expiry != NEVER {
                self.expiries.insert((new_expiry, id));
            }
        }
        if old_entry != new_entry {
            if let Some(entry) = old_entry {
                self.store.drop_entry(diff.state, entry);
            }
            if let Some(entry) = new_entry {
                self.store.add_entry(diff.state, entry);
            }
        }
    }
}

impl SnapshotDiff<'_> {
    /// Updates an index if it has been built. Returns the jobs whose entries expired.
    fn apply_to<E: PartialEq, S: IndexStore<E>>(
        &self,
        index: &mut OnceCell<IncrementalIndex<E, S>>,
    ) -> Vec<JobId> {
        let mut expired = Vec::new();
        let Some(index) = index.get_mut() else {
            return expired;
        };
        for change in &self.changes {
            index.update_job(self, *change);
        }
        while let Some(&(at_ms, id)) = index.expiries.first()
            && at_ms <= self.to_ms
        {
            index.expiries.pop_first();
            let job = self.state.job(id).map(AsRef::as_ref);
            index.update_job(self, (id, job, job));
            expired.push(id);
        }
        expired
    }
}

/// Lazily built indexes of expected ends, usage per user, overdue jobs and more. Methods must be given the state that
/// the index was last synced to.
#[derive(Clone, Debug, Default)]
pub struct JobIndex {
    /// The jobs as of the last sync, for diffing.
    jobs: TrackedMap<JobId, Job>,
    pub(crate) now_ms: u64,
    /// Entries also depend on the queue limits and the team tree, so a change to either resets all indexes.
    queues: Vec<(Arc<str>, Option<Arc<QueueLimits>>)>,
    team_tree: Option<Arc<TeamTree>>,
    /// False until an index is read. Until then, a sync need not compute a diff.
    is_used: Cell<bool>,
    expected_ends: OnceCell<IncrementalIndex<(ReleaseTime, JobId)>>,
    enforced_ends: OnceCell<IncrementalIndex<(ReleaseTime, JobId)>>,
    priorities: OnceCell<IncrementalIndex<(TeamId, i32, JobId)>>,
    preemptible: OnceCell<IncrementalIndex<JobId>>,
    borrowers: OnceCell<IncrementalIndex<JobId>>,
    missing_workers: OnceCell<IncrementalIndex<JobId>>,
    deadlines: OnceCell<IncrementalIndex<(u64, JobId)>>,
    allocations: OnceCell<IncrementalIndex<JobAllocation, AllocationsByQueue>>,
    overdue: OnceCell<IncrementalIndex<(RequestKey, PendingKey), RequestGroupMap>>,
    /// Jobs outside the plain request groups whose begin time or back-off has passed.
    eligible: OnceCell<IncrementalIndex<(RequestKey, PendingKey), RequestGroupMap>>,
    shortest: RefCell<ShortestJobIndex>,
    pending: OnceCell<PendingIndex>,
}

impl JobIndex {
    pub(crate) fn new(state: &State, now_ms: u64) -> Self {
        let queues = state
            .queues
            .iter()
            .map(|(name, queue)| (Arc::clone(name), queue.limits.clone()));
        Self {
            jobs: state.jobs.clone(),
            now_ms,
            queues: queues.collect(),
            team_tree: Some(Arc::clone(&state.teams.tree)),
            ..Self::default()
        }
    }

    fn has_same_queues_and_teams(&self, state: &State) -> bool {
        let queues = state
            .queues
            .iter()
            .map(|(name, queue)| (name, &queue.limits));
        let team_tree = self.team_tree.as_ref();
        team_tree.is_some_and(|tree| Arc::ptr_eq(tree, &state.teams.tree))
            && queues.eq(self.queues.iter().map(|(name, limits)| (name, limits)))
    }

    /// Updates the indexes to any other state and time.
    pub fn sync(&mut self, state: &State, now_ms: u64) {
        // Expiries only work forwards, so a clock that was set back also forces a rebuild.
        if !self.is_used.get() || now_ms < self.now_ms || !self.has_same_queues_and_teams(state) {
            *self = Self::new(state, now_ms);
            return;
        }

        let previous = std::mem::replace(&mut self.jobs, state.jobs.clone());
        let changes = previous.diff(&state.jobs).map(|change| match change {
            DiffItem::Add(id, new) => (*id, None, Some(&**new)),
            DiffItem::Update {
                old: (id, old),
                new: (_, new),
            } => (*id, Some(&**old), Some(&**new)),
            DiffItem::Remove(id, old) => (*id, Some(&**old), None),
        });
        let diff = SnapshotDiff {
            state,
            from_ms: std::mem::replace(&mut self.now_ms, now_ms),
            to_ms: now_ms,
            changes: changes.collect(),
        };
        diff.apply_to(&mut self.expected_ends);
        diff.apply_to(&mut self.enforced_ends);
        diff.apply_to(&mut self.priorities);
        diff.apply_to(&mut self.preemptible);
        diff.apply_to(&mut self.borrowers);
        diff.apply_to(&mut self.missing_workers);
        diff.apply_to(&mut self.deadlines);
        // The pending index is derived from `allocations` and `eligible`, so it needs to know their expiries.
        let mut expired = diff.apply_to(&mut self.allocations);
        diff.apply_to(&mut self.overdue);
        expired.extend(diff.apply_to(&mut self.eligible));
        self.shortest.get_mut().update(&diff);
        self.update_pending(&diff, &expired);
    }

    fn update_pending(&mut self, diff: &SnapshotDiff<'_>, expired: &[JobId]) {
        let Some(mut pending) = self.pending.take() else {
            return;
        };
        let state = diff.state;
        let mut groups = BTreeSet::new();
        pending.sync_usage(state, diff.from_ms, diff.to_ms);
        let changed = diff
            .changes
            .iter()
            .flat_map(|(_, old, new)| [*old, *new])
            .flatten();
        let expired = expired.iter().filter_map(|id| state.job(*id));
        for job in changed.chain(expired.map(AsRef::as_ref)) {
            if job.is_pending() {
                groups.insert(request_key_of(state, job));
            } else {
                pending.invalidate_usage(state.queue_name(&job.spec), &job.spec.user);
            }
        }

        // Remove all before reinserting, since the head of one group may now be the head of another.
        for request in &groups {
            pending.remove(request);
        }
        for request in &groups {
            let jobs = if request.is_plain() {
                state.request_groups.get(request)
            } else {
                self.eligible(state)
                    .and_then(|index| index.store.get(request))
            };
            if let Some(jobs) = jobs {
                pending.insert((request, jobs));
            }
        }
        self.pending = pending.into();
    }

    /// Returns the jobs of [`eligible_groups`](Self::eligible_groups) by queue, team and user.
    pub(crate) fn pending(&self, state: &State) -> &PendingIndex {
        self.is_used.set(true);
        self.pending
            .get_or_init(|| PendingIndex::build(state, self.eligible_groups(state)))
    }

    /// Returns an index over the running jobs, building it with `rule` on first use.
    fn running_index<'i, E: PartialEq, S: IndexStore<E>>(
        &self,
        index: &'i OnceCell<IncrementalIndex<E, S>>,
        state: &State,
        rule: EntryRule<E>,
    ) -> &'i S {
        self.is_used.set(true);
        &index
            .get_or_init(|| IncrementalIndex::build(state, self.now_ms, state.active_jobs(), rule))
            .store
    }

    /// Running jobs, ordered by end time. Predictions are not indexed, so `Predicted` gives the expected ends.
    pub(crate) fn ends(
        &self,
        state: &State,
        source: RuntimeSource,
    ) -> &BTreeSet<(ReleaseTime, JobId)> {
        match source {
            RuntimeSource::Expected | RuntimeSource::Predicted => {
                self.running_index(&self.expected_ends, state, |_, job, now_ms| {
                    release::expected_end(job, now_ms, RuntimeSource::Expected)
                })
            }
            RuntimeSource::Enforced => {
                self.running_index(&self.enforced_ends, state, |_, job, now_ms| {
                    release::expected_end(job, now_ms, RuntimeSource::Enforced)
                })
            }
        }
    }

    /// Running jobs of the same team as `spec` with a lower priority.
    pub(crate) fn lower_priority_jobs(
        &self,
        state: &State,
        spec: &JobSpec,
    ) -> impl Iterator<Item = JobId> {
        let by_priority = self.running_index(&self.priorities, state, |_, job, _| {
            let entry = (job.spec.team(), job.spec.priority, job.id);
            (job.attempt.is_some().then_some(entry), NEVER)
        });
        let from = (spec.team(), i32::MIN, JobId(0));
        let to = (spec.team(), spec.priority, JobId(0));
        by_priority.range(from..to).map(|(.., id)| *id)
    }

    /// Running jobs of a preemptible QOS or queue.
    pub(crate) fn preemptible(&self, state: &State) -> &BTreeSet<JobId> {
        self.running_index(&self.preemptible, state, |state, job, _| {
            let is_preemptible =
                job.attempt.is_some() && state.is_preemptible(&job.spec) == Some(true);
            (is_preemptible.then_some(job.id), NEVER)
        })
    }

    /// Running jobs with borrowed GPUs.
    pub(crate) fn borrowers(&self, state: &State) -> &BTreeSet<JobId> {
        self.running_index(&self.borrowers, state, |_, job, _| {
            let is_borrower = job.attempt.is_some() && job.borrowed_milligpu() > 0;
            (is_borrower.then_some(job.id), NEVER)
        })
    }

    /// Running jobs that lack workers.
    pub(crate) fn missing_workers(&self, state: &State) -> &BTreeSet<JobId> {
        self.running_index(&self.missing_workers, state, |_, job, _| {
            (job.lacks_workers().then_some(job.id), NEVER)
        })
    }

    /// Pending and running jobs with a deadline, ordered by [`deadline_key_ms`].
    pub(crate) fn deadlines(&self, state: &State) -> &BTreeSet<(u64, JobId)> {
        let rule: EntryRule<(u64, JobId)> =
            |_, job, _| (deadline_key_ms(job).map(|key_ms| (key_ms, job.id)), NEVER);
        self.is_used.set(true);
        let index = self
            .deadlines
            .get_or_init(|| IncrementalIndex::build(state, self.now_ms, state.jobs.values(), rule));
        &index.store
    }

    pub(crate) fn allocations(&self, state: &State) -> &AllocationsByQueue {
        self.running_index(&self.allocations, state, |_, job, now_ms| {
            JobAllocation::for_job(job, now_ms)
        })
    }

    /// The overdue jobs, by request group.
    pub(crate) fn overdue(
        &self,
        state: &State,
    ) -> impl Iterator<Item = (&RequestKey, &OrdSet<PendingKey>)> + use<'_> {
        let rule: EntryRule<_> = |state, job, now_ms| {
            if !job.is_pending() {
                return (None, NEVER);
            }
            match state.overdue_at_ms(job) {
                None => (None, NEVER),
                Some(at_ms) if at_ms > now_ms => (None, at_ms),
                Some(_) => (Some((request_key_of(state, job), job.pending_key())), NEVER),
            }
        };
        let index = (!state.overtaken.is_empty()).then(|| {
            self.is_used.set(true);
            self.overdue.get_or_init(|| {
                let jobs = state.overtaken.iter().filter_map(|key| state.job(key.job));
                IncrementalIndex::build(state, self.now_ms, jobs, rule)
            })
        });
        index.into_iter().flat_map(|index| &index.store)
    }

    /// Returns the `eligible` index, or `None` if all request groups are plain.
    fn eligible(
        &self,
        state: &State,
    ) -> Option<&IncrementalIndex<(RequestKey, PendingKey), RequestGroupMap>> {
        // Plain request groups sort last.
        let (first, _) = state.request_groups.get_min()?;
        if first.is_plain() {
            return None;
        }
        let rule: EntryRule<_> = |state, job, now_ms| {
            if !job.is_pending() || RequestKey::is_plain_job(job) {
                (None, NEVER)
            } else if job.not_before_ms > now_ms {
                (None, job.not_before_ms)
            } else {
                (Some((request_key_of(state, job), job.pending_key())), NEVER)
            }
        };
        self.is_used.set(true);
        Some(self.eligible.get_or_init(|| {
            let groups = state
                .request_groups
                .iter()
                .take_while(|(request, _)| !request.is_plain());
            let jobs = groups
                .flat_map(|(_, group)| group)
                .filter_map(|key| state.job(key.job));
            IncrementalIndex::build(state, self.now_ms, jobs, rule)
        }))
    }

    /// The state's request groups, without the jobs whose begin time or back-off has not passed.
    pub(crate) fn eligible_groups<'a>(
        &'a self,
        state: &'a State,
    ) -> impl Iterator<Item = (&'a RequestKey, &'a OrdSet<PendingKey>)> {
        let timed = self
            .eligible(state)
            .into_iter()
            .flat_map(|index| &index.store);
        let groups = state.request_groups.iter();
        timed.chain(groups.skip_while(|(request, _)| !request.is_plain()))
    }

    /// The next time at which a begin time or back-off passes.
    pub(crate) fn next_begin_ms(&self, state: &State) -> Option<u64> {
        let (at_ms, _) = self.eligible(state)?.expiries.first()?;
        Some(*at_ms)
    }

    /// The shortest runtime in a pending job's request group, or `None` if no job there states one.
    pub(crate) fn shortest_ms(
        &self,
        state: &State,
        job: &Job,
        measure: RuntimeMeasure,
    ) -> Option<u64> {
        self.is_used.set(true);
        self.shortest
            .borrow_mut()
            .shortest_ms(state, request_key_of(state, job), measure)
    }
}

pub(crate) fn request_key_of(state: &State, job: &Job) -> RequestKey {
    RequestKey::for_job(job, state.queue_of(&job.spec).cloned())
}
