//! Indexes of jobs that follow from one view to the next, at the cost of what has changed.
//!
//! Each has at most one entry for a job. An entry is a function of the job's record and the time, and says until when it holds, so
//! an index that has followed many views equals one that is built from the last. None is built before it is first read.

mod allocations;
pub(crate) mod pending;
mod shortest;

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::teams::Tree;
use berth_state::{Asked, Job, PendingKey, State, Table};
use berth_types::{JobId, JobSpec, QueueTerms, TeamId};
use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};

use crate::backfill::release::{self, Trust, When};
use allocations::{Holdings, Share};
use pending::PendingIndex;
pub(crate) use shortest::Length;
use shortest::Shortest;

/// The expiry of an entry that changes only with its job.
pub(crate) const NEVER: u64 = u64::MAX;

/// Pending jobs by what they ask for.
pub(crate) type Lines = OrdMap<Asked, OrdSet<PendingKey>>;

/// A job's entry at a time, and the first later time at which it may differ.
type Rule<E> = fn(&State, &Job, u64) -> (Option<E>, u64);

trait Store<E>: Default {
    fn put(&mut self, state: &State, entry: E, is_present: bool);
}

impl<E: Ord> Store<E> for BTreeSet<E> {
    fn put(&mut self, _: &State, entry: E, is_present: bool) {
        if is_present {
            self.insert(entry);
        } else {
            self.remove(&entry);
        }
    }
}

impl Store<(Asked, PendingKey)> for Lines {
    fn put(&mut self, _: &State, (asked, key): (Asked, PendingKey), is_present: bool) {
        if is_present {
            self.entry(asked).or_default().insert(key);
        } else if self
            .get_mut(&asked)
            .is_some_and(|line| line.remove(&key).is_some() && line.is_empty())
        {
            self.remove(&asked);
        }
    }
}

#[derive(Clone, Debug)]
struct Index<E, S = BTreeSet<E>> {
    rule: Rule<E>,
    store: S,
    expiries: BTreeSet<(u64, JobId)>,
}

/// A job's record in the last view and in this one.
type Change<'a> = (JobId, Option<&'a Job>, Option<&'a Job>);

/// From the last view to this one.
struct Step<'a> {
    state: &'a State,
    from_ms: u64,
    to_ms: u64,
    changes: Vec<Change<'a>>,
}

impl<E: PartialEq, S: Store<E>> Index<E, S> {
    fn of<'a>(
        state: &State,
        now_ms: u64,
        jobs: impl Iterator<Item = &'a Arc<Job>>,
        rule: Rule<E>,
    ) -> Self {
        let mut index = Self {
            rule,
            store: S::default(),
            expiries: BTreeSet::new(),
        };
        let step = Step {
            state,
            from_ms: now_ms,
            to_ms: now_ms,
            changes: Vec::new(),
        };
        jobs.for_each(|job| index.change(&step, (job.id, None, Some(job))));
        index
    }

    fn change(&mut self, step: &Step<'_>, (id, old, new): Change<'_>) {
        let entry = |job: Option<&Job>, at_ms| {
            job.map_or((None, NEVER), |job| (self.rule)(step.state, job, at_ms))
        };
        let ((old, old_ms), (new, new_ms)) = (entry(old, step.from_ms), entry(new, step.to_ms));
        if old_ms != new_ms {
            self.expiries.remove(&(old_ms, id));
            self.expiries
                .extend((new_ms != NEVER).then_some((new_ms, id)));
        }
        if old != new {
            old.into_iter()
                .for_each(|entry| self.store.put(step.state, entry, false));
            new.into_iter()
                .for_each(|entry| self.store.put(step.state, entry, true));
        }
    }
}

impl Step<'_> {
    /// Returns the jobs whose entries have expired.
    fn update<E: PartialEq, S: Store<E>>(&self, index: &mut OnceCell<Index<E, S>>) -> Vec<JobId> {
        let mut expired = Vec::new();
        let Some(index) = index.get_mut() else {
            return expired;
        };
        self.changes
            .iter()
            .for_each(|change| index.change(self, *change));
        while index
            .expiries
            .first()
            .is_some_and(|(at_ms, _)| *at_ms <= self.to_ms)
            && let Some((_, id)) = index.expiries.pop_first()
        {
            let job = self.state.job(id).map(AsRef::as_ref);
            index.change(self, (id, job, job));
            expired.push(id);
        }
        expired
    }
}

/// Expected ends, usage by user, overdue jobs and more. Its methods take the state that it has last followed.
#[derive(Clone, Debug, Default)]
pub struct JobIndex {
    jobs: Table<JobId, Job>,
    pub(crate) now_ms: u64,
    /// Entries depend on these, too.
    queues: Vec<(Arc<str>, Option<Arc<QueueTerms>>)>,
    tree: Option<Arc<Tree>>,
    /// False until an index is read.
    is_used: OnceCell<()>,
    expected_ends: OnceCell<Index<(When, JobId)>>,
    enforced_ends: OnceCell<Index<(When, JobId)>>,
    priorities: OnceCell<Index<(TeamId, i32, JobId)>>,
    preemptible: OnceCell<Index<JobId>>,
    loans: OnceCell<Index<JobId>>,
    short: OnceCell<Index<JobId>>,
    holdings: OnceCell<Index<Share, Holdings>>,
    overdue: OnceCell<Index<(Asked, PendingKey), Lines>>,
    /// Jobs outside the plain lines whose begin time or back-off is over.
    eligible: OnceCell<Index<(Asked, PendingKey), Lines>>,
    shortest: RefCell<Shortest>,
    pending: OnceCell<PendingIndex>,
}

impl JobIndex {
    pub(crate) fn at(state: &State, now_ms: u64) -> Self {
        let queues = state
            .queues
            .iter()
            .map(|(name, queue)| (Arc::clone(name), queue.terms.clone()));
        Self {
            jobs: state.jobs.clone(),
            now_ms,
            queues: queues.collect(),
            tree: Some(Arc::clone(&state.teams.tree)),
            ..Self::default()
        }
    }

    /// Moves on to any other state and time.
    pub fn follow(&mut self, state: &State, now_ms: u64) {
        let queues = state
            .queues
            .iter()
            .map(|(name, queue)| (name, &queue.terms));
        if self.is_used.get().is_none()
            || now_ms < self.now_ms
            || self
                .tree
                .as_ref()
                .is_none_or(|tree| !Arc::ptr_eq(tree, &state.teams.tree))
            || queues.ne(self.queues.iter().map(|(name, terms)| (name, terms)))
        {
            *self = Self::at(state, now_ms);
            return;
        }
        let before = std::mem::replace(&mut self.jobs, state.jobs.clone());
        let changes = before.diff(&state.jobs).map(|change| match change {
            DiffItem::Add(id, new) => (*id, None, Some(&**new)),
            DiffItem::Update { old, new } => (*old.0, Some(&**old.1), Some(&**new.1)),
            DiffItem::Remove(id, old) => (*id, Some(&**old), None),
        });
        let step = Step {
            state,
            from_ms: std::mem::replace(&mut self.now_ms, now_ms),
            to_ms: now_ms,
            changes: changes.collect(),
        };
        step.update(&mut self.expected_ends);
        step.update(&mut self.enforced_ends);
        step.update(&mut self.priorities);
        step.update(&mut self.preemptible);
        step.update(&mut self.loans);
        step.update(&mut self.short);
        let mut expired = step.update(&mut self.holdings);
        step.update(&mut self.overdue);
        expired.extend(step.update(&mut self.eligible));
        self.shortest.get_mut().update(&step);
        self.update_pending(&step, &expired);
    }

    fn update_pending(&mut self, step: &Step<'_>, expired: &[JobId]) {
        let Some(mut pending) = self.pending.take() else {
            return;
        };
        let (state, mut lines) = (step.state, BTreeSet::new());
        pending.follow_shares(state, step.from_ms, step.to_ms);
        let changed = step
            .changes
            .iter()
            .flat_map(|(_, old, new)| [*old, *new])
            .flatten();
        for job in changed.chain(
            expired
                .iter()
                .filter_map(|id| state.job(*id))
                .map(AsRef::as_ref),
        ) {
            if job.is_pending() {
                lines.insert(line_of(state, job));
            } else {
                pending.invalidate_usage(state.queue_name(&job.spec), &job.spec.user);
            }
        }
        // All go first, since the head of one line may now be that of another.
        lines.iter().for_each(|asked| _ = pending.remove(asked));
        for asked in &lines {
            let jobs = match asked.is_plain() {
                true => state.lines.get(asked),
                false => self
                    .eligible(state)
                    .and_then(|index| index.store.get(asked)),
            };
            if let Some(jobs) = jobs {
                pending.insert((asked, jobs));
            }
        }
        self.pending = pending.into();
    }

    /// The same jobs as [`lines`](Self::lines), by queue, team and user.
    pub(crate) fn pending(&self, state: &State) -> &PendingIndex {
        self.is_used.get_or_init(|| ());
        self.pending
            .get_or_init(|| PendingIndex::of(state, self.lines(state)))
    }

    fn running<'i, E: PartialEq, S: Store<E>>(
        &self,
        index: &'i OnceCell<Index<E, S>>,
        state: &State,
        rule: Rule<E>,
    ) -> &'i S {
        self.is_used.get_or_init(|| ());
        &index
            .get_or_init(|| Index::of(state, self.now_ms, state.active_jobs(), rule))
            .store
    }

    /// Running jobs by their ends.
    pub(crate) fn ends(&self, state: &State, trust: Trust) -> &BTreeSet<(When, JobId)> {
        match trust {
            Trust::Expected | Trust::Predicted => {
                self.running(&self.expected_ends, state, |_, job, now_ms| {
                    release::end(job, now_ms, Trust::Expected)
                })
            }
            Trust::Enforced => self.running(&self.enforced_ends, state, |_, job, now_ms| {
                release::end(job, now_ms, Trust::Enforced)
            }),
        }
    }

    /// Running jobs of this one's team with a lower priority.
    pub(crate) fn below(&self, state: &State, spec: &JobSpec) -> impl Iterator<Item = JobId> {
        let all = self.running(&self.priorities, state, |_, job, _| {
            (
                job.attempt
                    .as_ref()
                    .map(|_| (job.spec.team(), job.spec.priority, job.id)),
                NEVER,
            )
        });
        let [from, to] =
            [i32::MIN, spec.priority].map(|priority| (spec.team(), priority, JobId(0)));
        all.range(from..to).map(|(.., id)| *id)
    }

    /// Running jobs of a preemptible QOS or queue.
    pub(crate) fn preemptible(&self, state: &State) -> &BTreeSet<JobId> {
        self.running(&self.preemptible, state, |state, job, _| {
            let is_it = job.attempt.is_some() && state.is_preemptible(&job.spec) == Some(true);
            (is_it.then_some(job.id), NEVER)
        })
    }

    /// Running jobs with borrowed GPUs.
    pub(crate) fn loans(&self, state: &State) -> &BTreeSet<JobId> {
        self.running(&self.loans, state, |_, job, _| {
            (
                (job.attempt.is_some() && job.lent_milligpu() > 0).then_some(job.id),
                NEVER,
            )
        })
    }

    /// Running jobs that lack workers.
    pub(crate) fn short(&self, state: &State) -> &BTreeSet<JobId> {
        self.running(&self.short, state, |_, job, _| {
            (job.is_short().then_some(job.id), NEVER)
        })
    }

    pub(crate) fn holdings(&self, state: &State) -> &Holdings {
        self.running(&self.holdings, state, |_, job, now_ms| {
            Share::of(job, now_ms)
        })
    }

    /// The overdue jobs, by what they ask for.
    pub(crate) fn overdue(
        &self,
        state: &State,
    ) -> impl Iterator<Item = (&Asked, &OrdSet<PendingKey>)> + use<'_> {
        let rule: Rule<_> =
            |state, job, now_ms| match state.overdue_at_ms(job).filter(|_| job.is_pending()) {
                Some(at_ms) if at_ms <= now_ms => {
                    (Some((line_of(state, job), job.pending_key())), NEVER)
                }
                at_ms => (None, at_ms.unwrap_or(NEVER)),
            };
        let index = (!state.passed.is_empty()).then(|| {
            self.is_used.get_or_init(|| ());
            self.overdue.get_or_init(|| {
                Index::of(
                    state,
                    self.now_ms,
                    state.passed.iter().filter_map(|key| state.job(key.job)),
                    rule,
                )
            })
        });
        index.into_iter().flat_map(|index| &index.store)
    }

    fn eligible(&self, state: &State) -> Option<&Index<(Asked, PendingKey), Lines>> {
        // Plain lines sort last.
        state
            .lines
            .get_min()
            .filter(|(asked, _)| !asked.is_plain())?;
        let rule: Rule<_> = |state, job, now_ms| {
            if !job.is_pending() || Asked::is_plain_of(job) {
                (None, NEVER)
            } else if job.not_before_ms > now_ms {
                (None, job.not_before_ms)
            } else {
                (Some((line_of(state, job), job.pending_key())), NEVER)
            }
        };
        self.is_used.get_or_init(|| ());
        Some(self.eligible.get_or_init(|| {
            let lines = state
                .lines
                .iter()
                .take_while(|(asked, _)| !asked.is_plain());
            let jobs = lines
                .flat_map(|(_, line)| line)
                .filter_map(|key| state.job(key.job));
            Index::of(state, self.now_ms, jobs, rule)
        }))
    }

    /// The state's lines, without the jobs whose begin time or back-off is not over.
    pub(crate) fn lines<'a>(
        &'a self,
        state: &'a State,
    ) -> impl Iterator<Item = (&'a Asked, &'a OrdSet<PendingKey>)> {
        let timed = self
            .eligible(state)
            .into_iter()
            .flat_map(|index| &index.store);
        timed.chain(
            state
                .lines
                .iter()
                .skip_while(|(asked, _)| !asked.is_plain()),
        )
    }

    /// When the next begin time or back-off is over.
    pub(crate) fn next_begin_ms(&self, state: &State) -> Option<u64> {
        Some(self.eligible(state)?.expiries.first()?.0)
    }

    /// The least of a length in a pending job's line, if any job has one.
    pub(crate) fn shortest_ms(&self, state: &State, job: &Job, length: Length) -> Option<u64> {
        self.is_used.get_or_init(|| ());
        self.shortest
            .borrow_mut()
            .of(state, line_of(state, job), length)
    }
}

pub(crate) fn line_of(state: &State, job: &Job) -> Asked {
    Asked::by(job, state.queue_of(&job.spec).cloned())
}
