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

/// Identifies competing jobs: team queue, priority, node classes, and whether they request GPUs.
type ContentionKey<'a> = (TeamQueueKey<'a>, i32, Vec<u32>, bool);

/// A job that is running or starts in this round, and one class of its nodes.
struct PlacedJob<'a> {
    job: &'a Job,
    class: u32,
}

/// Returns a job's minimum request in milli-GPUs or milli-CPUs, at least 1.
fn demand(job: &Job, by_gpus: bool) -> u64 {
    let cpus = job
        .spec
        .groups
        .iter()
        .map(|group| u64::from(group.min_workers) * u64::from(group.resources.millicpu));
    if by_gpus {
        job.spec.min_milligpu()
    } else {
        cpus.sum::<u64>()
    }
    .max(1)
}

/// Returns the highest job id and the node classes of `placed`, per team queue and priority.
fn latest_overtakers<'a>(
    state: &'a State,
    placed: &[PlacedJob<'_>],
) -> BTreeMap<(TeamQueueKey<'a>, i32), (JobId, BTreeSet<u32>)> {
    let mut overtakers: BTreeMap<(TeamQueueKey<'_>, i32), (JobId, BTreeSet<u32>)> = BTreeMap::new();
    for start in placed {
        let (latest, classes) = overtakers
            .entry((
                state.team_queue_of(&start.job.spec),
                start.job.spec.priority,
            ))
            .or_default();
        // If this job was the oldest pending one, a later job now is, and the running jobs may have overtaken that too.
        let was_overtaken =
            start.job.delay.fifo_start_ms.is_some() && start.job.delay.window.is_some();
        *latest = if was_overtaken {
            JobId(u64::MAX)
        } else {
            start.job.id.max(*latest)
        };
        classes.insert(start.class);
    }
    overtakers
}

impl<'a> SchedulingRound<'a> {
    /// Finds the jobs that this round's starts overtake. Without `include_running`, the jobs already running are left
    /// to the background pass.
    pub(crate) fn find_fifo_starts(&mut self, include_running: bool) {
        let mut placed = Vec::new();
        for start in self.plan.bundles.iter().flat_map(|bundle| &bundle.starts) {
            let job = self.view.state.job(start.job);
            let classes = self.capacity.classes_of(&start.placements).into_iter();
            placed.extend(classes.filter_map(|class| Some(PlacedJob { job: job?, class })));
        }
        self.find_overtaken_by(placed, include_running);
    }

    /// Finds the jobs that any running job has overtaken.
    pub(crate) fn find_all_fifo_starts(&mut self) {
        self.find_overtaken_by(self.running_from(JobId(0)).collect(), false);
    }

    fn running_from(&self, first: JobId) -> impl Iterator<Item = PlacedJob<'a>> {
        let state = &self.view.state;
        state
            .active
            .range(first..)
            .filter(|id| !self.decided.contains(id))
            .filter_map(|id| {
                let job = state.job(*id)?;
                Some(PlacedJob {
                    job,
                    class: self
                        .capacity
                        .class_of(job.attempt.as_ref()?.tasks.first()?.placement.node)?,
                })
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
        let is_long = |_: &_| {
            self.quick_pass.is_some()
                && self
                    .request_groups_of(team_queue)
                    .nth(QUEUE_DEPTH)
                    .is_some()
        };
        let Some(pending) = self.pending_in(team_queue).filter(is_long) else {
            return self.request_groups_of(team_queue).collect();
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

    fn find_overtaken_by(&mut self, mut placed: Vec<PlacedJob<'a>>, include_running: bool) {
        let state = &self.view.state;
        let mut first = JobId(u64::MAX);
        // Fast path: every job that stays pending already has a FIFO start.
        let decided = self.decided.iter().filter_map(|id| state.job(*id));
        let started = decided.filter(|job| job.is_pending() && job.delay.fifo_start_ms.is_none());
        if state.overtaken.len() + started.count() == state.pending.len() {
            return;
        }
        let mut overtaken: BTreeMap<ContentionKey<'a>, Vec<_>> = BTreeMap::new();
        for ((team_queue, priority), (latest, used_classes)) in latest_overtakers(state, &placed) {
            let key = |job| PendingKey {
                priority: Reverse(priority),
                job,
            };
            for group in self.groups_to_check(&placed, team_queue, priority) {
                let range = key(JobId(0))..key(latest);
                let is_undecided = |key: &&PendingKey| !self.decided.contains(&key.job);
                let oldest = group
                    .1
                    .get_min()
                    .filter(|head| range.contains(head) && is_undecided(head))
                    .or_else(|| group.1.range(range).find(is_undecided));
                let Some(oldest) = oldest.and_then(|key| state.job(key.job)) else {
                    continue;
                };
                let shape = self.shape_of(oldest);
                let classes = self.contended_classes(oldest, shape);
                if classes.iter().any(|class| used_classes.contains(class))
                    && self.fits_when_empty(shape)
                {
                    first = first.min(oldest.id);
                    overtaken
                        .entry((
                            team_queue,
                            priority,
                            classes,
                            oldest.spec.min_milligpu() > 0,
                        ))
                        .or_default()
                        .push(group);
                }
            }
        }
        if overtaken.is_empty() {
            return;
        }
        if include_running {
            placed.extend(self.running_from(first));
        }
        placed.sort_unstable_by_key(|placed| (placed.job.spec.team(), placed.job.id));
        for (key, groups) in overtaken {
            let from = PendingKey {
                priority: Reverse(key.1),
                job: JobId(0),
            };
            let team = key.0.1;
            let placed = &placed[placed.partition_point(|placed| placed.job.spec.team() < team)..];
            let placed = &placed[..placed.partition_point(|placed| placed.job.spec.team() == team)];
            self.record_fifo_starts(
                &key,
                PendingCursor::new(groups.into_iter(), Some(from)),
                placed,
            );
        }
        self.plan.fifo_starts.truncate(MAX_FIFO_STARTS);
    }

    /// Returns the node classes on which a pending job competes with other jobs.
    fn contended_classes(&self, job: &Job, shape: ShapeId) -> Vec<u32> {
        // A job that waits for a limit competes with the jobs on all nodes.
        let is_limited = job.spec.min_milligpu() > self.queues.headroom(&job.spec)
            || self.queues.free_job_slots(&job.spec) == 0;
        if is_limited {
            (0..).take(self.capacity.classes.len()).collect::<Vec<_>>()
        } else {
            Vec::from_iter(self.shapes.get(shape).classes())
        }
    }

    fn record_fifo_starts(
        &mut self,
        (team_queue, priority, classes, by_gpus): &ContentionKey<'a>,
        mut cursor: PendingCursor<'a>,
        placed: &[PlacedJob<'a>],
    ) {
        let state = &self.view.state;
        let has_fair_share = state.has_fair_share(team_queue.0);
        let user = |job: &'a Job| {
            if has_fair_share {
                job.spec.user.as_str()
            } else {
                ""
            }
        };
        let overload = self.overload(*team_queue);
        let is_contested = classes.iter().any(|class| overload.classes.contains(class));
        let is_above_share =
            |job: &Job| is_contested && overload.above_share.contains(job.spec.user.as_str());
        let competes = |placed: &&PlacedJob<'a>| {
            classes.binary_search(&placed.class).is_ok()
                && placed.job.spec.priority == *priority
                && state.team_queue_of(&placed.job.spec) == *team_queue
        };
        let mut competitors: Vec<_> = placed
            .iter()
            .filter(competes)
            .map(|placed| placed.job)
            .collect();
        competitors.dedup_by_key(|job| job.id);
        // Per user: the allocation of later jobs, minus the demand of earlier pending ones.
        let mut budget: BTreeMap<&str, i128> = BTreeMap::new();
        for jobs in competitors.chunk_by(|a, b| user(a) == user(b)) {
            let counts = |job: &&&Job| !is_above_share(job) || job.is_pending();
            let allocated: u64 = jobs
                .iter()
                .filter(counts)
                .map(|job| demand(job, *by_gpus))
                .sum();
            *budget.entry(user(jobs[0])).or_default() += i128::from(allocated);
        }
        let mut later = competitors.into_iter().peekable();
        let mut is_oldest = true;
        while let Some((key, group)) = cursor.pop().filter(|(key, _)| key.priority.0 == *priority) {
            while let Some(earlier) = later.next_if(|job| job.id < key.job) {
                if !is_above_share(earlier) || earlier.is_pending() {
                    *budget.entry(user(earlier)).or_default() -=
                        i128::from(demand(earlier, *by_gpus));
                }
            }
            let Some(job) = later.peek().and(state.job(key.job)) else {
                return;
            };
            let budget = budget.entry(user(job)).or_default();

            // A job that waits for its user's limit or share does not count as the oldest on behalf of other users.
            let is_limited =
                self.queues.user_limit_reason(&job.spec).is_some() || is_above_share(job);
            if *budget <= 0 && (!is_oldest || is_limited)
                || self.group_awaits_reservation(job)
                || self.is_group_at_team_limit(job)
            {
                continue;
            }
            cursor.advance(group);
            if self.contending_shape(job).is_some() {
                is_oldest &= is_limited;
                *budget -= i128::from(demand(job, *by_gpus));
                self.plan
                    .fifo_starts
                    .extend(job.delay.fifo_start_ms.is_none().then_some(job.id));
            }
        }
    }
}
