//! Whose first-come turn has come: jobs that would run now but for later submissions. The log keeps the time, and the job is
//! [overdue](berth_state::State::is_overdue) a bounded time after it.
//!
//! Among the waiting jobs of one queue and priority that want the same nodes, that is the oldest as soon as a later job runs there. It is also as many of
//! each user's oldest as would fit in the place of that user's later jobs. Between users fair share decides beyond that, unless it is off.
//!
//! For a user who is [above their share](super::overload), only their own starts of this round count as later jobs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use berth_state::teams::LaneKey;
use berth_state::{Job, PendingKey, State, Turns};
use berth_types::JobId;

use crate::index::pending::LineRef;
use crate::queues::depth::QUEUE_DEPTH;
use crate::round::Round;

/// Most turns in one plan, which keeps their command small. The next start continues.
const MAX_TURNS: usize = 2_048;

/// Waiting jobs that compete: lane, priority, classes of nodes, and whether they want GPUs.
type Rivals<'a> = (LaneKey<'a>, i32, Vec<u32>, bool);

/// A job that runs, or starts in this round, and a class of its nodes.
struct Placed<'a> {
    job: &'a Job,
    class: u32,
}

/// Thousandths of GPUs, or of CPUs.
fn amount(job: &Job, by_gpus: bool) -> u64 {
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

/// By lane and priority: the latest of these jobs, and the classes of their nodes.
fn passers<'a>(
    state: &'a State,
    placed: &[Placed<'_>],
) -> BTreeMap<(LaneKey<'a>, i32), (JobId, BTreeSet<u32>)> {
    let mut passers: BTreeMap<(LaneKey<'_>, i32), (JobId, BTreeSet<u32>)> = BTreeMap::new();
    for start in placed {
        let (latest, classes) = passers
            .entry((state.lane_of(&start.job.spec), start.job.spec.priority))
            .or_default();
        // It may have been the oldest. Then that is now a later job, which the running ones have passed, too.
        let hands_on = start.job.delay.turn_ms.is_some() && start.job.delay.window.is_some();
        *latest = if hands_on {
            JobId(u64::MAX)
        } else {
            start.job.id.max(*latest)
        };
        classes.insert(start.class);
    }
    passers
}

impl<'a> Round<'a> {
    /// Finds the turns that this round's starts have brought. Counting the jobs that run already may be left to a review.
    pub(crate) fn find_turns(&mut self, counts_running: bool) {
        let mut placed = Vec::new();
        for start in self.plan.bundles.iter().flat_map(|bundle| &bundle.starts) {
            let job = self.view.state.job(start.job);
            let classes = self.capacity.classes_of(&start.placements).into_iter();
            placed.extend(classes.filter_map(|class| Some(Placed { job: job?, class })));
        }
        self.find_turns_behind(placed, counts_running);
    }

    /// Finds the turns that all running jobs have brought.
    pub(crate) fn find_all_turns(&mut self) {
        self.find_turns_behind(self.running_from(JobId(0)).collect(), false);
    }

    fn running_from(&self, first: JobId) -> impl Iterator<Item = Placed<'a>> {
        let state = &self.view.state;
        state
            .active
            .range(first..)
            .filter(|id| !self.decided.contains(id))
            .filter_map(|id| {
                let job = state.job(*id)?;
                Some(Placed {
                    job,
                    class: self
                        .capacity
                        .class_of(job.attempt.as_ref()?.tasks.first()?.placement.node)?,
                })
            })
    }

    /// A quick pass takes only the oldest lines and those of the users whose jobs start. Full passes and reviews see to the rest.
    fn lines_passed_by(
        &self,
        placed: &[Placed<'a>],
        lane: LaneKey<'a>,
        priority: i32,
    ) -> Vec<LineRef<'a>> {
        let is_long =
            |_: &_| self.quick_pass.is_some() && self.lines_of(lane).nth(QUEUE_DEPTH).is_some();
        let Some(pending) = self.pending_in(lane).filter(is_long) else {
            return self.lines_of(lane).collect();
        };
        let users = BTreeSet::from_iter(placed.iter().map(|start| &start.job.spec.user));
        let oldest = pending.lines_with(priority..=priority).take(QUEUE_DEPTH);
        let own = users.iter().flat_map(|user| pending.lines_of_user(user));
        own.chain(oldest.filter(|(asked, _)| !users.contains(&asked.spec().user)))
            .collect()
    }

    fn find_turns_behind(&mut self, mut placed: Vec<Placed<'a>>, adds_running: bool) {
        let state = &self.view.state;
        let mut first = JobId(u64::MAX);
        // The usual case: no job that is left waiting has its turn still to come.
        let decided = self.decided.iter().filter_map(|id| state.job(*id));
        let served = decided.filter(|job| job.is_pending() && job.delay.turn_ms.is_none());
        if state.passed.len() + served.count() == state.pending.len() {
            return;
        }
        let mut passed: BTreeMap<Rivals<'a>, Vec<_>> = BTreeMap::new();
        for ((lane, priority), (latest, taken)) in passers(state, &placed) {
            let key = |job| PendingKey {
                priority: Reverse(priority),
                job,
            };
            for line in self.lines_passed_by(&placed, lane, priority) {
                let range = key(JobId(0))..key(latest);
                let is_left = |key: &&PendingKey| !self.decided.contains(&key.job);
                let oldest = line
                    .1
                    .get_min()
                    .filter(|head| range.contains(head) && is_left(head))
                    .or_else(|| line.1.range(range).find(is_left));
                let Some(oldest) = oldest.and_then(|key| state.job(key.job)) else {
                    continue;
                };
                let shape = self.shape_of(oldest);
                // For a limit it competes with the jobs on all nodes.
                let is_limited = oldest.spec.min_milligpu() > self.queues.headroom(&oldest.spec)
                    || self.queues.free_job_slots(&oldest.spec) == 0;
                let classes = match is_limited {
                    true => Vec::from_iter((0..).take(self.capacity.classes.len())),
                    false => Vec::from_iter(self.shapes.get(shape).classes()),
                };
                if classes.iter().any(|class| taken.contains(class)) && self.fits_when_empty(shape)
                {
                    first = first.min(oldest.id);
                    passed
                        .entry((lane, priority, classes, oldest.spec.min_milligpu() > 0))
                        .or_default()
                        .push(line);
                }
            }
        }
        if passed.is_empty() {
            return;
        }
        if adds_running {
            placed.extend(self.running_from(first));
        }
        placed.sort_unstable_by_key(|placed| (placed.job.spec.team(), placed.job.id));
        for (rivals, lines) in passed {
            let from = PendingKey {
                priority: Reverse(rivals.1),
                job: JobId(0),
            };
            let team = rivals.0.1;
            let placed = &placed[placed.partition_point(|placed| placed.job.spec.team() < team)..];
            let placed = &placed[..placed.partition_point(|placed| placed.job.spec.team() == team)];
            self.find_turns_of(&rivals, Turns::of(lines.into_iter(), Some(from)), placed);
        }
        self.plan.turns.truncate(MAX_TURNS);
    }

    fn find_turns_of(
        &mut self,
        (lane, priority, classes, by_gpus): &Rivals<'a>,
        mut waiting: Turns<'a>,
        placed: &[Placed<'a>],
    ) {
        let state = &self.view.state;
        let is_fair = state.has_fair_share(lane.0);
        let user = |job: &'a Job| if is_fair { job.spec.user.as_str() } else { "" };
        let overload = self.overload(*lane);
        let is_contested = classes.iter().any(|class| overload.classes.contains(class));
        let is_above = |job: &Job| is_contested && overload.above.contains(job.spec.user.as_str());
        let competes = |placed: &&Placed<'a>| {
            classes.binary_search(&placed.class).is_ok()
                && placed.job.spec.priority == *priority
                && state.lane_of(&placed.job.spec) == *lane
        };
        let mut rivals = Vec::from_iter(placed.iter().filter(competes).map(|placed| placed.job));
        rivals.dedup_by_key(|job| job.id);
        // By user: what later jobs hold, less what earlier waiting ones would take of it.
        let mut room: BTreeMap<&str, i128> = BTreeMap::new();
        for jobs in rivals.chunk_by(|a, b| user(a) == user(b)) {
            let counts = |job: &&&Job| !is_above(job) || job.is_pending();
            let held: u64 = jobs
                .iter()
                .filter(counts)
                .map(|job| amount(job, *by_gpus))
                .sum();
            *room.entry(user(jobs[0])).or_default() += i128::from(held);
        }
        let (mut later, mut is_oldest) = (rivals.into_iter().peekable(), true);
        while let Some((key, line)) = waiting.pop().filter(|(key, _)| key.priority.0 == *priority) {
            while let Some(earlier) = later.next_if(|job| job.id < key.job) {
                if !is_above(earlier) || earlier.is_pending() {
                    *room.entry(user(earlier)).or_default() -=
                        i128::from(amount(earlier, *by_gpus));
                }
            }
            let Some(job) = later.peek().and(state.job(key.job)) else {
                return;
            };
            let room = room.entry(user(job)).or_default();

            // One that waits for its user's limit or share does not stand in for other users' jobs.
            let is_limited = self.queues.at_user_limit(&job.spec).is_some() || is_above(job);
            if *room <= 0 && (!is_oldest || is_limited)
                || self.is_line_shut_out(job)
                || self.is_line_at_team_limit(job)
            {
                continue;
            }
            waiting.move_up(line);
            if self.contender(job).is_some() {
                is_oldest &= is_limited;
                *room -= i128::from(amount(job, *by_gpus));
                self.plan
                    .turns
                    .extend(job.delay.turn_ms.is_none().then_some(job.id));
            }
        }
    }
}
