//! A queue gets its quota whenever it asks: what others have borrowed of it is taken back.
//!
//! A job that does not fit, but that its queue's quota covers, may start in the place of jobs whose queues hold more than
//! their own quotas: of those that cost least to stop, and of only as many as it takes. As every eviction, this one is part
//! of a bundle that is proven to start the job, and the place is kept for it meanwhile. So nobody is stopped in vain, and
//! who was stopped does not come back before the owner has had its turn.
//!
//! Nobody is stopped for the sake of weights: they only say who goes first.

use std::collections::BTreeMap;

use crate::capacity::shape::{Shape, ShapeId};
use crate::capacity::{Capacity, Leeway};
use crate::evict::price::lost_gpu_ms;
use crate::evict::{held, is_evictable};
use crate::place::{Placed, place};
use crate::round::{Round, StartRequest};
use berth_state::{Job, held_milligpu};

/// Most borrowers considered for one start, the cheapest ones. A start that needs more of them gone waits.
const MAX_BORROWERS: usize = 4_096;

impl<'a> Round<'a> {
    /// True if others may have to make room for this job, as far as is known.
    pub(crate) fn may_reclaim(&self, job: &Job, shape: ShapeId) -> bool {
        let needs = self.view.state.next_spec(job).min_milligpu();
        needs > 0
            && !job.spec.start_now
            && !self.memos[shape.0 as usize].unreclaimable
            && self.queues.is_covered(&job.spec, needs)
    }

    /// Starts a job that does not fit in the place of borrowers. False if that cannot be, or is not due to it.
    pub(crate) fn reclaim(&mut self, job: &'a Job, shape: ShapeId) -> bool {
        if !self.may_reclaim(job, shape) {
            return false;
        }
        self.promise_deferred();
        let borrowers = self.borrowers_for(shape);
        let leeway = self.leeway(job);
        let (capacity, checks) = (&mut self.capacity, &mut self.checks);
        let found = make_room(capacity, self.shapes.get(shape), &borrowers, leeway, checks);
        let started = found.is_some_and(|(evicted, placed)| {
            let why = format!("queue {} needs its quota", self.queues.name_of(&job.spec));
            let request = StartRequest {
                job: job.id,
                workers: Some(&placed.sizes),
                slots: Some(&placed.tasks),
                why: &why,
            };
            self.try_bundle(&evicted, &[(job, request)], &why).is_ok()
        });
        self.memos[shape.0 as usize].unreclaimable = !started;
        started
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
                *left = left.saturating_sub(held_milligpu(job));
                chosen.push(*job);
            }
        }
        chosen
    }

    fn all_borrowers(&self) -> Vec<&'a Job> {
        let state = &self.view.state;
        let active = state.active.iter().filter_map(|id| state.jobs.get(id));
        let mut borrowers: Vec<&Job> = active
            .map(|job| &**job)
            .filter(|job| self.queues.borrowed(&job.spec) > 0 && held_milligpu(job) > 0)
            .filter(|job| is_evictable(state, job))
            .collect();
        borrowers.sort_by_cached_key(|job| (lost_gpu_ms(job, self.view), job.id));
        borrowers
    }
}

/// Who has to go for a shape to fit, and where it fits then: the first of these jobs, and of them only those that are in the
/// way. Leaves the capacity as it was.
fn make_room<'j>(
    capacity: &mut Capacity<'_>,
    shape: &Shape<'_>,
    jobs: &[&'j Job],
    leeway: Leeway,
    checks: &mut u64,
) -> Option<(Vec<&'j Job>, Placed)> {
    let places: Vec<_> = jobs.iter().map(|job| held(job)).collect();
    let mut gone = 0;
    let mut vacate = |capacity: &mut Capacity<'_>, wanted: usize| {
        for at in gone.min(wanted)..gone.max(wanted) {
            let groups = &jobs[at].spec.groups;
            match wanted > gone {
                true => capacity.give(groups, &places[at]),
                false => capacity.take(groups, &places[at], Leeway::ALL),
            }
        }
        gone = wanted;
    };
    let mut fit = |capacity: &Capacity<'_>| place(capacity, shape, &shape.least(), leeway, checks);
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
        capacity.take(groups, &places[at], Leeway::ALL);
        if !capacity.is_sound(groups, &places[at]) {
            capacity.give(groups, &places[at]);
            evicted.push(at);
        }
    }
    capacity.give(shape.groups, &placed.tasks);
    for &at in &evicted {
        capacity.take(&jobs[at].spec.groups, &places[at], Leeway::ALL);
    }
    evicted.reverse();
    Some((evicted.into_iter().map(|at| jobs[at]).collect(), placed))
}
