//! Backfill reservations, which keep a large gang from starving behind small jobs. This is EASY backfill (Lifka, "The
//! ANL/IBM SP scheduling system", 1995), extended to topology, GPU fractions and unknown runtimes.
//!
//! The head, the first job in queue order that does not fit, reserves the placement where it can start earliest. The
//! search releases running attempts in order of expected end until the head fits; the last release gives its start
//! time. Later jobs may start if they avoid the reserved GPUs, CPUs and memory, or end before that time.
//!
//! **Stability.** Reservations are recomputed in every round, yet do not flap. Let *t* be the position in the release
//! order of the last attempt that the reservation depends on. Nothing that outlasts the reservation is put on the
//! reserved resources, so in the next round the head still fits once everything up to *t* is released. Thus *t* only
//! moves earlier, whichever of several equally good placements is chosen.
//!
//! This needs an order in which no attempt moves back: first by enforced time limit, then, for attempts without one,
//! oldest start first. In the latter case *t* started before the reservation was first made, and everything as old ends
//! within the longest runtime. Expected runtimes give a better order, but an attempt that overruns moves back in it,
//! and one that merely claims to be short moves to the front. So they are used, for ordering and for backfilling, only
//! during the head's [backfill window](super::predicted), or under strict backfill while the head has waited less than
//! [`trust_expected_ms`](crate::PlanLimits::trust_expected_ms).
//!
//! **Bound.** After that, the head starts within `D + L`, as the tests check. *D* is the longest runtime of an attempt
//! without a time limit (up to a day, see [`release`](crate::backfill::release)), and *L* is the longest time limit
//! plus grace period. Later jobs of higher priority still go first, and a new head gets a new reservation.
//!
//! **Unschedulable jobs.** A job that would not fit even if all schedulable nodes were empty (it needs lost, draining
//! or missing nodes) gets no reservation and blocks nobody; the next job that does not fit becomes the head.
//!
//! **Several heads.** A job whose node classes are not yet covered by any reservation gets its own, so a head that
//! waits for one kind of GPU does not let a gang that waits for another starve.

use std::ops::Range;

use berth_state::{BackfillPhase, Job};
use berth_types::{GroupSpec, JobId, MILLI, NodeId};

use crate::BackfillReservation;
use crate::backfill::predicted::BackfillGap;
use crate::backfill::release::{ReleaseTime, ResourceRelease, RuntimeSource};
use crate::capacity::free::CapacityChange;
use crate::capacity::node::NodeAccess;
use crate::capacity::shape::RequestShape;
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::evict::search::{ReleaseSequence, release_until_placed};
use crate::place::{JobPlacement, place};
use crate::policy::ClusterSnapshot;
use crate::round::SchedulingRound;

/// A backfill reservation of the current round, with the rules for backfilling into it.
#[derive(Clone, Debug)]
pub(crate) struct ActiveReservation {
    /// The part that is published in the plan.
    pub(crate) details: BackfillReservation,
    /// Which runtimes decide whether a job ends before the reservation starts.
    pub(crate) source: RuntimeSource,
    pub(crate) phase: BackfillPhase,
    pub(crate) pending_since_ms: u64,
}

impl ActiveReservation {
    pub(crate) fn gap(&self) -> BackfillGap {
        BackfillGap {
            start_ms: self.details.start_ms,
            source: self.source,
            phase: self.phase,
            pending_since_ms: self.pending_since_ms,
        }
    }

    /// True if the reservation's first node is in one of `classes`, which must be sorted.
    pub(crate) fn covers_any_class(&self, capacity: &ClusterCapacity, classes: &[u32]) -> bool {
        let first = self.details.nodes.first();
        let class = first.and_then(|node| capacity.class_of(*node));
        class.is_some_and(|class| classes.binary_search(&class).is_ok())
    }
}

/// Finds the earliest placement for a job at its minimum size, and the releases up to then. Returns `None` if the job
/// does not fit even after all releases. Leaves `capacity` unchanged.
pub(crate) fn find_earliest_start<'r>(
    capacity: &mut ClusterCapacity,
    mut releases: impl Iterator<Item = ResourceRelease<'r>>,
    shape: &RequestShape<'_>,
    job: JobId,
    checks: &mut u64,
) -> Option<(BackfillReservation, Vec<ResourceRelease<'r>>)> {
    capacity.dry_run(|capacity| {
        capacity.access = NodeAccess::Later;
        let mut search = ReleaseSearch {
            capacity,
            relevant: Vec::new(),
            remaining: &mut releases,
            shape,
            checks,
        };
        let min_count = search.min_releases_by_gpu_count();
        let (count, placement) = release_until_placed(&mut search, min_count)?;
        let awaited = &search.relevant[..count];
        let reservation = build_reservation(search.capacity, job, shape.groups, placement, awaited);
        // Undo the search's releases.
        search.adjust(0..count, CapacityChange::Allocate);
        search.relevant.truncate(count);
        Some((reservation, search.relevant))
    })
}

struct ReleaseSearch<'s, 'r> {
    capacity: &'s mut ClusterCapacity,
    /// The releases fetched so far that are on nodes the job can use.
    relevant: Vec<ResourceRelease<'r>>,
    remaining: &'s mut dyn Iterator<Item = ResourceRelease<'r>>,
    shape: &'s RequestShape<'s>,
    checks: &'s mut u64,
}

impl ReleaseSearch<'_, '_> {
    /// Fetches the next release on a node that the job can use, and returns how many GPUs it frees on such nodes.
    fn fetch_next_release(&mut self) -> Option<usize> {
        loop {
            let release = self.remaining.next()?;
            let mut tasks = release
                .placements()
                .filter(|task| self.capacity.can_host(self.shape, task.node))
                .peekable();
            if tasks.peek().is_some() {
                let gpus = tasks.map(|task| task.gpus.len()).sum();
                self.relevant.push(release);
                return Some(gpus);
            }
        }
    }

    /// Returns a lower bound on the releases needed, by counting free whole GPUs.
    fn min_releases_by_gpu_count(&mut self) -> usize {
        let groups = self.shape.groups.iter().zip(self.shape.min_sizes());
        let needed: usize = groups
            .map(|(group, size)| (group.resources.milligpu / MILLI) as usize * size as usize)
            .sum();
        let mut free: usize = self
            .shape
            .classes()
            .map(|class| self.capacity.free.whole_in_class[class as usize] as usize)
            .sum();
        while free < needed
            && let Some(gpus) = self.fetch_next_release()
        {
            free += gpus;
        }
        self.relevant.len()
    }
}

impl ReleaseSequence for ReleaseSearch<'_, '_> {
    fn fetch(&mut self, count: usize) -> usize {
        while self.relevant.len() < count && self.fetch_next_release().is_some() {}
        count.min(self.relevant.len())
    }

    /// Rounds up, unlike the search for victims.
    fn midpoint(too_few: usize, enough: usize) -> usize {
        (too_few + enough).div_ceil(2)
    }

    fn try_place(&mut self) -> Option<JobPlacement> {
        let sizes = self.shape.min_sizes();
        place(
            self.capacity,
            self.shape,
            &sizes,
            BackfillMask::ALL,
            self.checks,
        )
    }

    fn adjust(&mut self, range: Range<usize>, change: CapacityChange) {
        *self.checks += range.len() as u64;
        for release in &self.relevant[range] {
            for task in release.placements() {
                self.capacity.adjust_free(release.groups(), task, change);
            }
        }
    }
}

/// Builds the reservation for a placement. `capacity` must have `releases` applied.
fn build_reservation(
    capacity: &mut ClusterCapacity,
    job: JobId,
    groups: &[GroupSpec],
    placement: JobPlacement,
    releases: &[ResourceRelease<'_>],
) -> BackfillReservation {
    let mut nodes: Vec<NodeId> = placement.tasks.iter().map(|task| task.node).collect();
    nodes.sort_unstable();
    nodes.dedup();
    let start_ms = match releases.last().map(|release| release.time) {
        Some(ReleaseTime::At(at_ms)) => Some(at_ms),
        Some(ReleaseTime::Unknown(_) | ReleaseTime::LongRunning(_)) => None,
        // The job waits for no release, so it can start at once.
        None => Some(0),
    };
    let claims: Vec<_> = placement
        .tasks
        .iter()
        .filter_map(|task| capacity.claim(groups, task))
        .collect();
    // Allocate the placement temporarily, to see which jobs conflict with it.
    for claim in &claims {
        capacity.free.amounts.allocate(&capacity.nodes, *claim);
    }
    let waits_for = blocking_jobs(capacity, &nodes, releases);
    for claim in &claims {
        capacity.free.amounts.release(&capacity.nodes, *claim);
    }
    BackfillReservation {
        job,
        start_ms,
        nodes,
        placements: placement.tasks,
        waits_for,
    }
}

/// Returns the jobs whose releases the reserved placement needs. Unneeded releases are dropped latest first.
fn blocking_jobs(
    capacity: &mut ClusterCapacity,
    nodes: &[NodeId],
    releases: &[ResourceRelease<'_>],
) -> Vec<JobId> {
    let mut jobs = Vec::new();
    let mut taken = Vec::new();
    for release in releases.iter().rev() {
        let on_reserved = release
            .placements()
            .filter(|task| nodes.binary_search(&task.node).is_ok());
        let first = taken.len();
        taken.extend(on_reserved.filter_map(|task| capacity.claim(release.groups(), task)));

        // Undo the release. If that overcommits a node, the placement needs it after all.
        let amounts = &mut capacity.free.amounts;
        for claim in &taken[first..] {
            amounts.allocate(&capacity.nodes, *claim);
        }
        let is_needed = taken[first..]
            .iter()
            .any(|claim| !amounts.is_within_capacity(&capacity.nodes, *claim));
        if is_needed {
            for claim in taken.drain(first..) {
                amounts.release(&capacity.nodes, claim);
            }
            if !jobs.contains(&release.job) {
                jobs.push(release.job);
            }
        }
    }
    for claim in taken {
        capacity.free.amounts.release(&capacity.nodes, claim);
    }
    jobs.reverse();
    jobs
}

/// True if a backfill reservation waits for a gang of pods that cannot end without this job. Holding the job back would
/// deadlock both.
fn waits_for_gang_of(reservation: &ActiveReservation, job: &Job, view: &ClusterSnapshot) -> bool {
    let mut awaited = reservation
        .details
        .waits_for
        .iter()
        .filter_map(|id| view.state.job(*id));
    job.spec.completes_gang() && awaited.any(|other| job.spec.completes_workload_of(&other.spec))
}

impl SchedulingRound<'_> {
    /// Returns the reservations that a job may backfill into if it starts now: those that start after it ends.
    pub(crate) fn backfill_mask(&self, job: &Job) -> BackfillMask {
        let mut mask = BackfillMask::excluding_first(self.reservations.len());
        for (index, reservation) in self.reservations.iter().enumerate() {
            if self.fits_gap(job, self.gap_for(job, reservation))
                || reservation.details.job == job.id
                || waits_for_gang_of(reservation, job, self.view)
            {
                mask = mask.with(index);
            }
        }
        mask
    }

    /// Returns the gap that a reservation leaves to `job`. Only time limits are trusted against a higher priority or
    /// class, against a quota, and under strict backfill against another user.
    pub(crate) fn gap_for(&self, job: &Job, reservation: &ActiveReservation) -> BackfillGap {
        let state = &self.view.state;
        let spec = &job.spec;
        let gap = reservation.gap();
        if gap.source == RuntimeSource::Enforced || !state.has_guarantees() {
            return gap;
        }
        let is_trusted = state.job(reservation.details.job).is_some_and(|head| {
            if gap.source == RuntimeSource::Expected {
                head.spec.user == spec.user && head.spec.priority <= spec.priority
            } else if self.queues.team_queue_of(&head.spec) == self.queues.team_queue_of(spec) {
                head.spec.priority <= spec.priority
            } else {
                state.priority_class(&head.spec) <= state.priority_class(spec)
                    && !self.has_quota_against(head, job, |_| true)
            }
        });
        if is_trusted { gap } else { gap.enforced() }
    }
}
