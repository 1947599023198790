//! The promise to a job that does not fit yet, so that a large gang never starves behind small jobs (EASY backfill:
//! Lifka, "The ANL/IBM SP scheduling system", 1995; here with topology, fractions and unknown durations).
//!
//! The first job in order that does not fit gets the place where it can start soonest. What runs is let go one by one,
//! in the order of expected ends, until the job fits; the last one let go tells the time that the promise falls due.
//! Jobs behind may start if they leave the promised GPUs, CPUs and memory alone, or end before the promise falls due.
//!
//! **Nothing is remembered, and yet nothing flaps.** Let *t* be the place in the order of the last attempt that the
//! promise depends on. Nothing that outlasts the promise is put on the promised place, so in the next round the job
//! still fits once everything up to *t* is let go: *t* only ever moves forward in the order, whichever of several
//! equally good places is chosen. That needs an order in which nobody moves back: by enforced limits first, then,
//! where there is none, by start, oldest first (then *t* is a start before the promise was first made, and everything
//! as old ends within the longest run time). Expected durations make a better order, but an attempt that outlasts its
//! expectation moves back in it, and one that merely claims to be short moves to the front. So they count, for the
//! order and for borrowing, only during the head's [window](super::predicted), or with strict backfill while it has waited for less than
//! [`patience_ms`](crate::PlanLimits::patience_ms).
//!
//! **Bound.** The head starts within `D + L` after that: *D* is the longest time that an attempt
//! without a limit runs (for *D* up to a day, see [`release`](crate::backfill::release)), *L* the longest limit with its grace.
//! The tests hold the planner to it. Jobs of higher priority that arrive later go first, as they should, and a new head
//! is promised anew.
//!
//! **No promise for what cannot start.** A job that would not fit even if everything running on nodes in service were
//! let go (it needs nodes that are lost or drain, or that do not exist) gets no promise and blocks nobody; the next
//! one that does not fit is the head. So is a job that can only use classes of nodes that no promise covers yet: a
//! head that waits for one kind of GPU does not leave a gang that waits for another to starve.

use berth_state::{BackfillPhase, Job};
use berth_types::{GroupSpec, JobId, MILLI, NodeId};

use crate::HeadReservation;
use crate::backfill::predicted::BackfillGap;
use crate::backfill::release::{Release, Trust, When};
use crate::capacity::node::Access;
use crate::capacity::shape::Shape;
use crate::capacity::{Capacity, Leeway};
use crate::place::{Placed, place};
use crate::policy::View;
use crate::round::Round;

/// A place and a time for a job that does not fit yet.
#[derive(Clone, Debug)]
pub(crate) struct Promise {
    /// As it is told to others.
    pub(crate) told: HeadReservation,
    /// What the durations of those who may borrow from it are told by.
    pub(crate) trust: Trust,
    pub(crate) phase: BackfillPhase,
    pub(crate) pending_since_ms: u64,
}

impl Promise {
    pub(crate) fn gap(&self) -> BackfillGap {
        BackfillGap {
            start_ms: self.told.start_ms,
            trust: self.trust,
            phase: self.phase,
            pending_since_ms: self.pending_since_ms,
        }
    }

    /// True if it covers one of these classes, which are in ascending order.
    pub(crate) fn concerns(&self, capacity: &Capacity, classes: &[u32]) -> bool {
        let first = self
            .told
            .nodes
            .first()
            .and_then(|node| capacity.seat_of(*node));
        first.is_some_and(|seat| {
            let class = capacity.seats[seat as usize].class;
            classes.binary_search(&class).is_ok()
        })
    }
}

/// Finds the soonest place for a job with the fewest workers, and the releases until then; `None` if it would not fit even after all
/// of them. Leaves the capacity as it was.
pub(crate) fn promise<'r>(
    capacity: &mut Capacity,
    mut releases: impl Iterator<Item = Release<'r>>,
    shape: &Shape<'_>,
    job: JobId,
    checks: &mut u64,
) -> Option<(HeadReservation, Vec<Release<'r>>)> {
    capacity.undone(|cleared| {
        cleared.access = Access::Later;
        let mut search = Search {
            cleared,
            gone: 0,
            relevant: Vec::new(),
            further: &mut releases,
            shape,
            checks,
        };
        let found = search.fewest().map(|(fits, placed)| {
            (
                tell(
                    search.cleared,
                    job,
                    shape.groups,
                    placed,
                    &search.relevant[..fits],
                ),
                fits,
            )
        });
        search.go_to(0);
        let (told, fits) = found?;
        search.relevant.truncate(fits);
        Some((told, search.relevant))
    })
}

struct Search<'s, 'r> {
    /// What is free once the first releases have happened.
    cleared: &'s mut Capacity,
    /// How many of them.
    gone: usize,
    /// The releases on nodes that suit the job, as far as they were needed.
    relevant: Vec<Release<'r>>,
    further: &'s mut dyn Iterator<Item = Release<'r>>,
    shape: &'s Shape<'s>,
    checks: &'s mut u64,
}

impl Search<'_, '_> {
    /// The fewest releases after which the job fits, and its place then. It looks no further ahead than twice as far as it
    /// has to, so that a job costs little that only waits for a few.
    fn fewest(&mut self) -> Option<(usize, Placed)> {
        let mut least = self.fewest_by_count();
        let mut fits = least;
        let mut found = loop {
            match self.after(fits) {
                Some(placed) => break placed,
                None => {
                    (0..fits.max(1)).try_for_each(|_| self.look_further().map(drop));
                    if fits == self.relevant.len() {
                        return None;
                    }
                    (least, fits) = (fits + 1, self.relevant.len());
                }
            }
        };
        while least < fits {
            let middle = least + (fits - least) / 2;
            match self.after(middle) {
                Some(placed) => (fits, found) = (middle, placed),
                None => least = middle + 1,
            }
        }
        self.go_to(fits);
        Some((fits, found))
    }

    /// Takes the next release that is of use, and says on how many suitable GPUs it is.
    fn look_further(&mut self) -> Option<usize> {
        loop {
            let release = self.further.next()?;
            let tasks = release
                .placements()
                .filter(|task| self.cleared.suits(self.shape, task.node));
            if let Some(gpus) = tasks.map(|task| task.gpus.len()).reduce(|a, b| a + b) {
                self.relevant.push(release);
                return Some(gpus);
            }
        }
    }

    /// With fewer releases, too few whole GPUs are free.
    fn fewest_by_count(&mut self) -> usize {
        let groups = self.shape.groups.iter().zip(self.shape.least());
        let needed: usize = groups
            .map(|(group, size)| (group.resources.milligpu / MILLI) as usize * size as usize)
            .sum();
        let mut free: usize = self
            .shape
            .classes()
            .map(|class| self.cleared.now.whole_in_class[class as usize] as usize)
            .sum();
        while free < needed
            && let Some(gpus) = self.look_further()
        {
            free += gpus;
        }
        self.relevant.len()
    }

    /// The job's place once the first `count` releases have happened.
    fn after(&mut self, count: usize) -> Option<Placed> {
        self.go_to(count);
        let least = self.shape.least();
        place(self.cleared, self.shape, &least, Leeway::ALL, self.checks)
    }

    fn go_to(&mut self, count: usize) {
        let (from, sign) = match count > self.gone {
            true => (self.gone..count, 1),
            false => (count..self.gone, -1),
        };
        *self.checks += from.len() as u64;
        for release in &self.relevant[from] {
            for placement in release.placements() {
                self.cleared.shift(release.groups(), placement, sign);
            }
        }
        self.gone = count;
    }
}

/// `cleared` is what is free after the releases `before`.
fn tell(
    cleared: &mut Capacity,
    job: JobId,
    groups: &[GroupSpec],
    placed: Placed,
    before: &[Release<'_>],
) -> HeadReservation {
    let mut nodes: Vec<NodeId> = placed.tasks.iter().map(|task| task.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    let start_ms = match before.last().map(|release| release.when) {
        Some(When::At(at)) => Some(at),
        Some(When::Unknown(_) | When::Outlived(_)) => None,
        None => Some(0),
    };
    let claims = Vec::from_iter(
        placed
            .tasks
            .iter()
            .filter_map(|task| cleared.claim(groups, task)),
    );
    claims
        .iter()
        .for_each(|claim| cleared.now.amounts.take(&cleared.seats, *claim));
    let waits_for = needed(cleared, &nodes, before);
    claims
        .iter()
        .for_each(|claim| cleared.now.amounts.give(&cleared.seats, *claim));
    HeadReservation {
        job,
        start_ms,
        nodes,
        placements: placed.tasks,
        waits_for,
    }
}

/// The releases that the promised place really needs: those that cannot be left out, the last ones left out first.
fn needed(left: &mut Capacity, nodes: &[NodeId], before: &[Release<'_>]) -> Vec<JobId> {
    let (mut needed, mut taken) = (Vec::new(), Vec::new());
    for release in before.iter().rev() {
        let here = release
            .placements()
            .filter(|task| nodes.binary_search(&task.node).is_ok());
        let first = taken.len();
        taken.extend(here.filter_map(|task| left.claim(release.groups(), task)));
        let (amounts, seats) = (&mut left.now.amounts, &left.seats);
        taken[first..]
            .iter()
            .for_each(|claim| amounts.take(seats, *claim));
        if taken[first..]
            .iter()
            .any(|claim| !amounts.is_sound(seats, *claim))
        {
            taken
                .drain(first..)
                .for_each(|claim| amounts.give(seats, claim));
            if !needed.contains(&release.job) {
                needed.push(release.job);
            }
        }
    }
    taken
        .into_iter()
        .for_each(|claim| left.now.amounts.give(&left.seats, claim));
    needed.reverse();
    needed
}

/// True if a backfill reservation waits for a gang of pods that cannot end without this job. Holding the job back would deadlock both.
fn waits_for_gang_of(promise: &Promise, job: &Job, view: &View) -> bool {
    let mut awaited = promise
        .told
        .waits_for
        .iter()
        .filter_map(|id| view.state.job(*id));
    job.spec
        .pods
        .as_ref()
        .is_some_and(|pods| pods.completes_gang)
        && awaited.any(|other| other.spec.user == job.spec.user && other.spec.name == job.spec.name)
}

impl Round<'_> {
    /// Which promises a job may borrow from if it starts now: those that fall due after it has ended.
    pub(crate) fn leeway(&self, job: &Job) -> Leeway {
        let mut leeway = Leeway::none_of(self.promises.len());
        for (index, promise) in self.promises.iter().enumerate() {
            if self.fits_gap(job, self.gap_for(job, promise))
                || promise.told.job == job.id
                || waits_for_gang_of(promise, job, self.view)
            {
                leeway = leeway.with(index);
            }
        }
        leeway
    }

    /// Only time limits count against a higher priority or class, against a quota, and with strict backfill against another user.
    pub(crate) fn gap_for(&self, job: &Job, promise: &Promise) -> BackfillGap {
        let (state, spec, gap) = (&self.view.state, &job.spec, promise.gap());
        if gap.trust == Trust::Enforced || !state.has_guarantees() {
            return gap;
        }
        let is_believed = state.job(promise.told.job).is_some_and(|head| {
            if gap.trust == Trust::Expected {
                head.spec.user == spec.user && head.spec.priority <= spec.priority
            } else if self.queues.lane_of(&head.spec) == self.queues.lane_of(spec) {
                head.spec.priority <= spec.priority
            } else {
                state.class_of(&head.spec) <= state.class_of(spec)
                    && !self.has_quota_against(head, job, |_| true)
            }
        });
        match is_believed {
            true => gap,
            false => BackfillGap {
                trust: Trust::Enforced,
                ..gap
            },
        }
    }
}
