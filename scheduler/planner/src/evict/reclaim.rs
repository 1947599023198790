//! A queue gets its quota whenever it asks: what others have borrowed of it is taken back.
//!
//! A job that does not fit, but that its queue's quota covers, may start in the place of jobs whose queues hold more than
//! their own quotas: of those that cost least to stop, and of only as many as it takes. As every eviction, this one is part
//! of a bundle that is proven to start the job, and the place is kept for it meanwhile. So nobody is stopped in vain, and
//! who was stopped does not come back before the owner has had its turn.
//!
//! What was [lent](crate::resize::lend) is taken back first, and for any job that waits, but only at a checkpoint or in place.
//!
//! In a queue at its limit, a higher priority likewise takes the place of lower ones, if the policy preempts for priorities.
//!
//! Nobody is stopped for the sake of weights: they only say who goes first.

use std::collections::BTreeMap;

use crate::capacity::shape::{Shape, ShapeId};
use crate::capacity::{Capacity, Leeway};
use crate::evict::cost::{lost_gpu_ms, would_lose};
use crate::evict::{held, is_evictable};
use crate::guarantees::preemption::{Ground, is_protected, may_preempt};
use crate::place::{Placed, place};
use crate::policy::ByPriority;
use crate::queues::own_milligpu;
use crate::resize::in_place::{listed_size, numbered, workers_of};
use crate::round::{Round, StartRequest};
use berth_state::{Job, milligpu_of};
use berth_types::TaskPlacement;

/// Most borrowers considered for one start, the cheapest ones. A start that needs more of them gone waits.
pub(crate) const MAX_BORROWERS: usize = 4_096;

/// Tasks of a job that go together or not at all.
pub(crate) type Part<'a> = (&'a Job, Vec<TaskPlacement>);

impl<'a> Round<'a> {
    /// True if others may have to make room for this job, as far as is known.
    pub(crate) fn may_reclaim(&self, job: &Job, shape: ShapeId) -> bool {
        let has_loans = self.limits.lends
            && !self.view.state.resizable.is_empty()
            && !self.index.loans(&self.view.state).is_empty();
        let memo = &self.memos[shape.0 as usize];
        ((has_loans && !memo.loans_are_no_help) || (self.is_owed(job) && !memo.unreclaimable))
            && !memo
                .without_victims
                .contains(&self.queues.lane_of(&job.spec))
    }

    /// True if its queue's quota covers it.
    fn is_owed(&self, job: &Job) -> bool {
        let needs = lacking(job, self.view.state.next_spec(job).min_milligpu());
        needs > 0
            && !job.spec.start_now
            && may_preempt(job)
            && self.view.state.is_preemptible(&job.spec) != Some(true)
            && self.queues.is_covered(&job.spec, needs)
    }

    /// Starts a job that does not fit in the place of loans and borrowers. False if that cannot be, or is not due to it.
    pub(crate) fn reclaim(&mut self, job: &'a Job, shape: ShapeId) -> bool {
        if self.reclaim_for_team(job, shape) {
            return true;
        }
        if !self.may_reclaim(job, shape) {
            return false;
        }
        let is_owed = self.is_owed(job);
        let mut parts = self.loans();
        let loans = parts.len();
        if is_owed {
            add_whole(&mut parts, self.borrowers_for(shape));
        }
        let mut started = false;
        if (is_owed || loans > 0)
            && let Some((gone, placed)) = self.room_among(job, shape, &parts)
        {
            let why = match gone.iter().any(|at| *at >= loans) {
                true => format!("queue {} needs its quota", self.queues.name_of(&job.spec)),
                false => loan_reason(job),
            };
            let gone: Vec<Part<'a>> = gone.into_iter().map(|at| parts[at].clone()).collect();
            started = self.start_instead_of(job, Some(&placed), &gone, &why);
        }
        let is_held_back = !self.holds_against(job).is_empty();
        let memo = &mut self.memos[shape.0 as usize];
        if is_held_back {
            memo.without_victims
                .extend((!started).then(|| self.queues.lane_of(&job.spec)));
            return started;
        }
        memo.loans_are_no_help = !started;
        memo.unreclaimable = !started && (is_owed || memo.unreclaimable);
        started
    }

    /// The same for a running job that was scaled up, if a quota covers what it lacks.
    pub(crate) fn reclaim_for_growth(&mut self, job: &'a Job) {
        let shape = self.shape_of(job);
        if self.is_owed(job) || self.is_owed_by_team(job, shape) {
            self.reclaim(job, shape);
            // A failure says nothing of the pending jobs of this shape.
            self.memos[shape.index()] = Default::default();
            self.team_memo.without_victims.clear();
        }
    }

    /// Starts a job for which its queue's limit lacks so much, in the place of that queue's loans and lower priorities.
    pub(crate) fn reclaim_within_limit(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        lacks: u64,
    ) -> bool {
        let (queue, lane) = (
            self.queues.index_of(&job.spec),
            self.queues.lane_of(&job.spec),
        );
        let has_loans = self.limits.lends && self.queues.lent(&job.spec) >= lacks;
        // What is being vacated may be enough, and nobody is to be stopped in vain.
        let preempts = self.by_priority != ByPriority::Never
            && self.view.state.has_guarantees()
            && may_preempt(job)
            && !job.spec.start_now
            && !self.queues.is_vacating(&job.spec);
        if !has_loans && !preempts || self.memos[shape.index()].without_victims.contains(&lane) {
            return false;
        }
        let mut parts = self.loans();
        parts.retain(|(other, _)| self.queues.index_of(&other.spec) == queue);
        let loans = parts.len();
        if preempts {
            add_whole(&mut parts, self.outranked_by(job));
        }
        let started = self
            .make_room_within_limit(job, shape, &parts, lacks)
            .is_some_and(|gone| {
                let why = match gone.iter().any(|at| *at >= loans) {
                    true => format!(
                        "job {} has a higher priority, and their queue is at its limit",
                        job.id
                    ),
                    false => loan_reason(job),
                };
                let gone = Vec::from_iter(gone.into_iter().map(|at| parts[at].clone()));
                self.start_instead_of(job, None, &gone, &why)
            });
        self.memos[shape.index()]
            .without_victims
            .extend((!started).then_some(lane));
        started
    }

    /// Starts a job in the place of lower priorities on nodes that are not held. The policy knows no holds, and would choose the same
    /// victims on a held node in every round.
    pub(crate) fn preempt_behind_holds(&mut self, job: &'a Job) -> bool {
        if self.by_priority == ByPriority::Never
            || self.stopped
            || self.holds_against(job).is_empty()
        {
            return false;
        }
        let (shape, mut parts) = (self.shape_of(job), Vec::new());
        add_whole(&mut parts, self.outranked_by(job));
        self.room_among(job, shape, &parts)
            .is_some_and(|(gone, placed)| {
                let gone = Vec::from_iter(gone.into_iter().map(|at| parts[at].clone()));
                let why = format!("job {} has a higher priority", job.label());
                !gone.is_empty() && self.start_instead_of(job, Some(&placed), &gone, &why)
            })
    }

    /// The parts that have to go for a job to fit behind promises and holds, and where it fits then.
    pub(crate) fn room_among(
        &mut self,
        job: &Job,
        shape: ShapeId,
        parts: &[Part<'a>],
    ) -> Option<(Vec<usize>, Placed)> {
        self.promise_deferred();
        self.hold_ahead_of(job);
        self.search_behind_holds(job);
        let (leeway, own) = (self.leeway(job), held(job));
        self.capacity.give(&job.spec.groups, &own);
        let room = make_room(
            &mut self.capacity,
            self.shapes.get(shape),
            parts,
            leeway,
            &mut self.checks,
        );
        self.capacity.take(&job.spec.groups, &own, Leeway::ALL);
        room
    }

    /// The parts that are in a job's way, and as many more as free what the limit lacks.
    fn make_room_within_limit(
        &mut self,
        job: &'a Job,
        shape: ShapeId,
        parts: &[Part<'a>],
        lacks: u64,
    ) -> Option<Vec<usize>> {
        let size = |at: usize| milligpu_of(&parts[at].1);
        if (0..parts.len()).map(size).sum::<u64>() < lacks {
            return None;
        }
        let (mut gone, _) = self.room_among(job, shape, parts)?;
        let mut freed: u64 = gone.iter().copied().map(size).sum();
        let mut more = Vec::from_iter((0..parts.len()).filter(|at| !gone.contains(at)));
        freed += more.iter().copied().map(size).sum::<u64>();
        // The dearest stay if they can.
        while let Some(at) = more.pop() {
            match freed - size(at) >= lacks {
                true => freed -= size(at),
                false => gone.push(at),
            }
        }
        Some(gone)
    }

    /// Jobs that may be preempted for this one's priority: the lowest first, then the cheapest.
    pub(crate) fn outranked_by(&mut self, job: &'a Job) -> Vec<&'a Job> {
        let view = self.view;
        let lower = self.index.below(&view.state, &job.spec);
        let mut victims = Vec::from_iter(lower.filter_map(|id| self.evictable(id)));
        victims.retain(|victim| {
            let may_lose = self.by_priority == ByPriority::Always
                || victim.kind().always_yields_to_priority()
                || !would_lose(victim, view);
            may_lose && self.preemptions.ground(victim, job) == Some(Ground::Priority)
        });
        victims.sort_by_cached_key(|victim| {
            (
                victim.spec.priority,
                victim.spec.has_disruption_budget(),
                lost_gpu_ms(victim, view),
                victim.id,
            )
        });
        victims.truncate(MAX_BORROWERS);
        victims
    }

    /// True if a job has waited for its queue's maximum delay since it could last have started.
    pub(crate) fn has_waited_max_delay(&self, job: &Job) -> bool {
        let since_ms = job
            .past
            .last()
            .map_or(job.submitted_ms, |past| past.ended_ms)
            .max(job.not_before_ms);
        self.view.now_ms.saturating_sub(since_ms)
            >= self.view.state.delay_left_ms(job, self.view.now_ms)
    }

    /// True if a job has waited so long for its quota that loans go back without a checkpoint.
    fn is_quota_overdue(&mut self, job: &'a Job) -> bool {
        let shape = self.shape_of(job);
        (self.is_owed(job) || self.is_owed_by_team(job, shape))
            && job.attempt.is_none()
            && self.has_waited_max_delay(job)
    }

    /// Jobs that lose no more than their loans go on with the rest.
    pub(crate) fn start_instead_of(
        &mut self,
        job: &'a Job,
        placed: Option<&Placed>,
        gone: &[Part<'a>],
        why: &str,
    ) -> bool {
        let mut left = remainders(gone);
        let mut evicted: Vec<&Job> = left.iter().map(|(job, _)| *job).collect();
        left.retain(|(job, tasks)| {
            job.lent_milligpu() > 0
                && tasks
                    .first()
                    .is_some_and(|first| workers_of(job).first() == Some(first))
        });
        if left.iter().any(|(other, tasks)| {
            !other.can_regroup(false) && self.restart_delays(job, other, tasks)
        }) {
            return false;
        }
        let left: Vec<_> = (left.into_iter())
            .map(|(job, mut tasks)| {
                tasks.truncate(listed_size(job, tasks.len()));
                let workers = [u32::try_from(tasks.len()).unwrap_or(u32::MAX)];
                (job, workers, numbered(tasks))
            })
            .collect();

        let mut requests: Vec<_> = (left.iter())
            .map(|(job, workers, slots)| {
                (
                    *job,
                    StartRequest {
                        job: job.id,
                        workers: Some(workers),
                        slots: Some(slots),
                        why,
                    },
                )
            })
            .collect();
        if !requests.iter().all(|(other, _)| self.can_change_now(other))
            && !self.is_quota_overdue(job)
        {
            self.return_loans_early(requests, why);
            return false;
        }
        let is_lossless =
            |other: &&&Job| match requests.iter().any(|(shrinks, _)| shrinks.id == other.id) {
                true => self.can_change_now(other),
                false => self.awaits_checkpoint(other),
            };
        let lossless = Vec::from_iter(evicted.iter().filter(is_lossless).map(|other| other.id));
        let least = [job.spec.min_workers()];
        let request = StartRequest {
            job: job.id,
            workers: placed
                .map(|placed| &placed.sizes[..])
                .or(job.only_gang().map(|_| &least[..])),
            slots: placed.map(|placed| &placed.tasks[..]),
            why,
        };
        requests.push((job, request));
        evicted.extend(job.attempt.as_ref().map(|_| job));
        self.try_bundle(&evicted, &requests, &lossless, why).is_ok()
    }

    /// The checkpoints of several borrowers never fall together, so each gives its loan back at its own.
    fn return_loans_early(&mut self, shrinks: Vec<(&'a Job, StartRequest<'_>)>, why: &str) {
        self.awaits_loans = true;
        for (job, request) in shrinks
            .into_iter()
            .filter(|(job, _)| job.saves_on_own_schedule())
        {
            let _ = self.try_bundle(&[job], &[(job, request)], &[job.id], why);
        }
    }

    /// Jobs that may be stopped for one of this shape, the cheapest first, each as long as its queue still borrows without
    /// those before it.
    fn borrowers_for(&mut self, shape: ShapeId) -> Vec<&'a Job> {
        if self.borrowers.is_none() {
            self.borrowers = Some(self.all_borrowers());
        }
        let classes: Vec<u32> = self.shapes.get(shape).classes().collect();
        let mut borrowed = BTreeMap::new();
        let mut chosen = Vec::new();
        for job in self.borrowers.iter().flatten() {
            let sits_on = self.capacity.classes_of(&held(job));
            let is_of_use = sits_on.iter().any(|c| classes.binary_search(c).is_ok());
            if !is_of_use || self.decided.contains(&job.id) || chosen.len() >= MAX_BORROWERS {
                continue;
            }
            let queue = self.queues.index_of(&job.spec);
            let left = borrowed
                .entry(queue)
                .or_insert_with(|| self.queues.borrowed(&job.spec));
            if *left > 0 {
                *left = left.saturating_sub(own_milligpu(job));
                chosen.push(*job);
            }
        }
        chosen
    }

    fn all_borrowers(&self) -> Vec<&'a Job> {
        let state = &self.view.state;
        if !self.queues.has_borrowers() {
            return Vec::new();
        }
        let active = state.active.iter().filter_map(|id| state.jobs.get(id));
        let mut borrowers: Vec<&Job> = active
            .map(|job| &**job)
            .filter(|job| self.queues.borrowed(&job.spec) > 0 && own_milligpu(job) > 0)
            .filter(|job| is_evictable(state, job) && !is_protected(self.view, job))
            .collect();
        // An eviction ends a job that runs once, so those go last.
        borrowers.sort_by_cached_key(|job| {
            (
                job.spec.runs_once(),
                job.spec.has_disruption_budget(),
                lost_gpu_ms(job, self.view),
                job.id,
            )
        });
        borrowers
    }
}

/// What a job lacks of so many GPUs.
pub(crate) fn lacking(job: &Job, milligpu: u64) -> u64 {
    milligpu.saturating_sub(job.attempt.as_ref().map_or(0, |_| own_milligpu(job)))
}

/// The jobs of these parts, each with its other tasks.
fn remainders<'a>(gone: &[Part<'a>]) -> Vec<Part<'a>> {
    let mut left: Vec<Part<'a>> = Vec::new();
    for (other, tasks) in gone {
        let at = left.iter().position(|(known, _)| known.id == other.id);
        let at = at.unwrap_or_else(|| {
            left.push((other, workers_of(other)));
            left.len() - 1
        });
        left[at].1.retain(|task| !tasks.contains(task));
    }
    left
}

/// Adds to loans what else these jobs hold.
pub(crate) fn add_whole<'a>(parts: &mut Vec<Part<'a>>, jobs: Vec<&'a Job>) {
    let loans = parts.len();
    for job in jobs {
        let lent = parts[..loans]
            .iter()
            .filter(|(other, _)| other.id == job.id);
        let lent: Vec<&TaskPlacement> = lent.flat_map(|(_, tasks)| tasks).collect();
        let mut rest = held(job);
        rest.retain(|task| !lent.contains(&task));
        parts.push((job, rest));
    }
}

pub(crate) fn loan_reason(job: &Job) -> String {
    format!("borrowed GPUs are reclaimed for job {}", job.id)
}

/// Which parts have to go for a shape to fit, and where it fits then: the first of them, and of those only what is in the
/// way. Leaves the capacity as it was.
fn make_room(
    capacity: &mut Capacity,
    shape: &Shape<'_>,
    parts: &[Part<'_>],
    leeway: Leeway,
    checks: &mut u64,
) -> Option<(Vec<usize>, Placed)> {
    let (jobs, places): (Vec<&Job>, Vec<&[TaskPlacement]>) =
        parts.iter().map(|(job, tasks)| (*job, &tasks[..])).unzip();
    let mut gone = 0;
    let mut vacate = |capacity: &mut Capacity, wanted: usize| {
        for at in gone.min(wanted)..gone.max(wanted) {
            let groups = &jobs[at].spec.groups;
            match wanted > gone {
                true => capacity.give(groups, places[at]),
                false => capacity.take(groups, places[at], Leeway::ALL),
            }
        }
        gone = wanted;
    };
    let mut fit = |capacity: &Capacity| place(capacity, shape, &shape.least(), leeway, checks);
    let (mut fails, mut fits, mut found) = (0, 0, None);
    while found.is_none() && fits < jobs.len() {
        fails = fits;
        fits = (2 * fits).clamp(1, jobs.len());
        vacate(capacity, fits);
        found = fit(capacity);
    }
    while found.is_some() && fits - fails > 1 {
        let middle = fails + (fits - fails) / 2;
        vacate(capacity, middle);
        match fit(capacity) {
            Some(better) => (fits, found) = (middle, Some(better)),
            None => fails = middle,
        }
    }
    let Some(placed) = found else {
        vacate(capacity, 0);
        return None;
    };
    vacate(capacity, fits);
    capacity.take(shape.groups, &placed.tasks, Leeway::ALL);
    // Of those in question, the more expensive ones stay if they can.
    let mut evicted = Vec::new();
    for at in (0..fits).rev() {
        let groups = &jobs[at].spec.groups;
        capacity.take(groups, places[at], Leeway::ALL);
        if !capacity.is_sound(groups, places[at]) {
            capacity.give(groups, places[at]);
            evicted.push(at);
        }
    }
    capacity.give(shape.groups, &placed.tasks);
    for &at in &evicted {
        capacity.take(&jobs[at].spec.groups, places[at], Leeway::ALL);
    }
    evicted.reverse();
    Some((evicted, placed))
}
