//! Detects jobs that have reached their FIFO start: they would be running now if later submissions had not overtaken
//! them. The log records the time, and the job becomes [overdue](berth_state::State::is_overdue) a bounded time later.
//!
//! Among the pending jobs of one queue and priority that compete for the same nodes, the oldest qualifies as soon as a
//! later job runs there. So do as many of each user's oldest jobs as would fit in place of that user's later jobs.
//! Beyond that, fair share decides between users, unless it is disabled.
//!
//! For a user who is [above their share](super::overload), only their own starts in this round count as later jobs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::teams::TeamQueueKey;
use berth_state::{Job, PendingCursor, PendingKey, State};
use berth_types::JobId;

use crate::capacity::shape::ShapeId;
use crate::index::pending::RequestGroupRef;
use crate::queues::depth::QUEUE_DEPTH;
use crate::round::SchedulingRound;

/// Maximum number of FIFO starts in one plan, which keeps their command small. The next round with a start records the
/// rest.
const MAX_FIFO_STARTS: usize = 2_048;

/// Identifies a set of pending jobs that compete with each other.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ContentionKey<'a> {
    team_queue: TeamQueueKey<'a>,
    priority: i32,
    classes: Vec<u32>,
    needs_gpus: bool,
}

/// A job that is running or starts in this round, and one class of its nodes.
struct PlacedJob<'a> {
    job: &'a Job,
    class: u32,
}

impl<'a> ContentionKey<'a> {
    /// Returns a job's minimum request in milli-GPUs or milli-CPUs, at least 1.
    fn demand(&self, job: &Job) -> i128 {
        let amount: u64 = if self.needs_gpus {
            job.spec.min_milligpu()
        } else {
            let groups = job.spec.groups.iter();
            groups
                .map(|group| u64::from(group.min_workers) * u64::from(group.resources.millicpu))
                .sum()
        };
        i128::from(amount.max(1))
    }

    /// Returns the placed jobs that compete with this set, oldest first. `placed` must be sorted by team and job id.
    fn competitors(&self, state: &'a State, placed: &[PlacedJob<'a>]) -> Vec<&'a Job> {
        let (_, team) = self.team_queue;
        let start = placed.partition_point(|other| other.job.spec.team() < team);
        let end = placed.partition_point(|other| other.job.spec.team() <= team);
        let mut jobs = Vec::new();
        for &PlacedJob { job, class } in &placed[start..end] {
            if self.classes.binary_search(&class).is_ok()
                && job.spec.priority == self.priority
                && state.team_queue_of(&job.spec) == self.team_queue
            {
                jobs.push(job);
            }
        }
        // A job that spans several classes is listed once for each.
        jobs.dedup_by_key(|job| job.id);
        jobs
    }
}

fn pending_key(priority: i32, job: JobId) -> PendingKey {
    let priority = Reverse(priority);
    PendingKey { priority, job }
}

/// Returns the highest job id and the node classes of `placed`, per team queue and priority.
fn latest_overtakers<'a>(
    state: &'a State,
    placed: &[PlacedJob<'_>],
) -> BTreeMap<(TeamQueueKey<'a>, i32), (JobId, BTreeSet<u32>)> {
    let mut overtakers: BTreeMap<(TeamQueueKey<'_>, i32), (JobId, BTreeSet<u32>)> = BTreeMap::new();
    for &PlacedJob { job, class } in placed {
        let key = (state.team_queue_of(&job.spec), job.spec.priority);
        let (latest, classes) = overtakers.entry(key).or_default();
        // If this job was the oldest pending one, a later job takes that role, and running jobs may have overtaken
        // that one too. So pending jobs of every id are checked.
        let was_overtaken = job.delay.fifo_start_ms.is_some() && job.delay.window.is_some();
        *latest = if was_overtaken {
            JobId(u64::MAX)
        } else {
            job.id.max(*latest)
        };
        classes.insert(class);
    }
    overtakers
}

impl<'a> SchedulingRound<'a> {
    /// Finds the jobs that this round's starts overtake. Without `include_running`, the jobs already running are left
    /// to the background pass.
    pub(crate) fn find_fifo_starts(&mut self, include_running: bool) {
        let mut placed = Vec::new();
        for start in self.plan.bundles.iter().flat_map(|bundle| &bundle.starts) {
            if let Some(job) = self.view.state.job(start.job) {
                let classes = self.capacity.classes_of(&start.placements);
                placed.extend(classes.into_iter().map(|class| PlacedJob { job, class }));
            }
        }
        self.find_overtaken_by(placed, include_running);
    }

    /// Finds the jobs that any running job has overtaken.
    pub(crate) fn find_all_fifo_starts(&mut self) {
        self.find_overtaken_by(
            self.running_from(JobId(0)).collect(),
            /* include_running */ false,
        );
    }

    /// Returns the running jobs from id `first` on that this round leaves alone, each with the class of its first node.
    fn running_from(&self, first: JobId) -> impl Iterator<Item = PlacedJob<'a>> {
        let state = &self.view.state;
        state
            .active
            .range(first..)
            .filter(|id| !self.decided.contains(id))
            .filter_map(|id| {
                let job = state.job(*id)?;
                let task = job.attempt.as_ref()?.tasks.first()?;
                let class = self.capacity.class_of(task.placement.node)?;
                Some(PlacedJob { job, class })
            })
    }

    /// Returns the request groups to check. A quick pass takes only the oldest ones and those of users whose jobs
    /// start; full and background passes cover the rest.
    fn groups_to_check(
        &self,
        placed: &[PlacedJob<'a>],
        team_queue: TeamQueueKey<'a>,
        priority: i32,
    ) -> Vec<RequestGroupRef<'a>> {
        let all = || self.request_groups_of(team_queue);
        let pending = match self.pending_in(team_queue) {
            Some(pending) if self.quick_pass.is_some() && all().nth(QUEUE_DEPTH).is_some() => {
                pending
            }
            _ => return all().collect(),
        };
        let users: BTreeSet<_> = placed.iter().map(|start| &start.job.spec.user).collect();
        let oldest = pending
            .groups_with_priority(priority..=priority)
            .take(QUEUE_DEPTH);
        let same_user = users.iter().flat_map(|user| pending.groups_of_user(user));
        same_user
            .chain(oldest.filter(|(request, _)| !users.contains(&request.spec().user)))
            .collect()
    }

    /// Adds the pending jobs that `placed` have overtaken to the plan's FIFO starts.
    fn find_overtaken_by(&mut self, mut placed: Vec<PlacedJob<'a>>, include_running: bool) {
        let state = &self.view.state;
        // Fast path: every job that stays pending already has a FIFO start.
        let decided = self.decided.iter().filter_map(|id| state.job(*id));
        let started = decided.filter(|job| job.is_pending() && job.delay.fifo_start_ms.is_none());
        if state.overtaken.len() + started.count() == state.pending.len() {
            return;
        }

        let mut oldest_overtaken = JobId(u64::MAX);
        let mut overtaken: BTreeMap<ContentionKey<'a>, Vec<_>> = BTreeMap::new();
        for ((team_queue, priority), (latest, used_classes)) in latest_overtakers(state, &placed) {
            for (request, jobs) in self.groups_to_check(&placed, team_queue, priority) {
                let range = pending_key(priority, JobId(0))..pending_key(priority, latest);
                let is_undecided = |key: &&PendingKey| !self.decided.contains(&key.job);
                // The head usually qualifies, which saves the range lookup.
                let oldest = jobs
                    .get_min()
                    .filter(|head| range.contains(head) && is_undecided(head))
                    .or_else(|| jobs.range(range).find(is_undecided));
                let Some(oldest) = oldest.and_then(|key| state.job(key.job)) else {
                    continue;
                };
                let shape = self.shape_of(oldest);
                let classes = self.contended_classes(oldest, shape);
                if classes.iter().any(|class| used_classes.contains(class))
                    && self.fits_when_empty(shape)
                {
                    oldest_overtaken = oldest_overtaken.min(oldest.id);
                    let key = ContentionKey {
                        team_queue,
                        priority,
                        classes,
                        needs_gpus: oldest.spec.min_milligpu() > 0,
                    };
                    overtaken.entry(key).or_default().push((request, jobs));
                }
            }
        }
        if overtaken.is_empty() {
            return;
        }

        if include_running {
            placed.extend(self.running_from(oldest_overtaken));
        }
        placed.sort_unstable_by_key(|placed| (placed.job.spec.team(), placed.job.id));
        for (key, groups) in overtaken {
            let from = pending_key(key.priority, JobId(0));
            let cursor = PendingCursor::new(groups.into_iter(), Some(from));
            self.record_fifo_starts(&key, cursor, key.competitors(state, &placed));
        }
        self.plan.fifo_starts.truncate(MAX_FIFO_STARTS);
    }

    /// Returns the node classes on which a pending job competes with other jobs.
    fn contended_classes(&self, job: &Job, shape: ShapeId) -> Vec<u32> {
        // A job that waits for a limit competes with the jobs on all nodes.
        let is_limited = job.spec.min_milligpu() > self.queues.headroom(&job.spec)
            || self.queues.free_job_slots(&job.spec) == 0;
        if is_limited {
            (0..).take(self.capacity.classes.len()).collect()
        } else {
            self.shapes.get(shape).classes().collect()
        }
    }

    /// Records the pending jobs of `cursor` that would run in place of later `competitors`.
    fn record_fifo_starts(
        &mut self,
        contention: &ContentionKey<'a>,
        mut cursor: PendingCursor<'a>,
        competitors: Vec<&'a Job>,
    ) {
        let state = &self.view.state;
        let (queue, _) = contention.team_queue;
        let has_fair_share = state.has_fair_share(queue);
        // Without fair share, all users share one budget.
        let user = |job: &'a Job| {
            if has_fair_share {
                job.spec.user.as_str()
            } else {
                ""
            }
        };
        let overload = self.overload(contention.team_queue);
        let mut classes = contention.classes.iter();
        let is_contested = classes.any(|class| overload.classes.contains(class));
        let is_above_share =
            |job: &Job| is_contested && overload.above_share.contains(job.spec.user.as_str());
        // A competitor that is still pending is one that starts in this round.
        let counts_as_later = |job: &Job| !is_above_share(job) || job.is_pending();

        // Per user: the allocation of later jobs, minus the demand of earlier pending ones.
        let mut budgets: BTreeMap<&str, i128> = BTreeMap::new();
        for jobs in competitors.chunk_by(|a, b| user(a) == user(b)) {
            let counted = jobs.iter().filter(|job| counts_as_later(job));
            let allocated: i128 = counted.map(|job| contention.demand(job)).sum();
            *budgets.entry(user(jobs[0])).or_default() += allocated;
        }

        let mut later = competitors.into_iter().peekable();
        let mut is_oldest = true;
        while let Some((key, group)) = cursor.pop()
            && key.priority == Reverse(contention.priority)
        {
            while let Some(earlier) = later.next_if(|job| job.id < key.job) {
                if counts_as_later(earlier) {
                    *budgets.entry(user(earlier)).or_default() -= contention.demand(earlier);
                }
            }
            // Once no later competitor is left, nothing has overtaken the remaining jobs.
            let (Some(job), Some(_)) = (state.job(key.job), later.peek()) else {
                return;
            };
            let budget = budgets.entry(user(job)).or_default();

            // A job that waits for its user's limit or share does not count as the oldest on behalf of other users.
            let is_limited =
                self.queues.user_limit_reason(&job.spec).is_some() || is_above_share(job);
            let qualifies = *budget > 0 || (is_oldest && !is_limited);
            if !qualifies || self.group_awaits_reservation(job) || self.is_group_at_team_limit(job)
            {
                // Not advancing the cursor also skips the rest of the job's request group.
                continue;
            }
            cursor.advance(group);
            if self.contending_shape(job).is_some() {
                is_oldest &= is_limited;
                *budget -= contention.demand(job);
                if job.delay.fifo_start_ms.is_none() {
                    self.plan.fifo_starts.push(job.id);
                }
            }
        }
    }
}
