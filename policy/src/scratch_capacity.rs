//! Tries placements and preemptions on a scratch copy of the free capacity, so that no job is evicted for a start that
//! does not fit. The planner verifies the result again.

use berth_planner::policy::ClusterSnapshot;
use berth_planner::{
    BackfillMask, CandidateSearch, ClusterCapacity, GpuModel, GpuSupply, Job, JobPlacement,
    PlacementCandidates, ShapeId, ShapeTable, SuspectHardware, VictimCandidate, VictimSearch,
    place, place_largest,
};
use berth_types::NodeId;

/// Limit on the victims considered for one start. A job that needs more evictions waits.
const MAX_VICTIMS: usize = 4_096;

/// Limit on trial releases and restores of victims (about 500 ns each), which bounds a round's time. The next round
/// continues the work.
const MAX_TRIAL_MOVES: usize = 100_000;

/// Free capacity, adjusted for the starts and evictions of the proposal being built.
pub(crate) struct ScratchCapacity<'v> {
    capacity: ClusterCapacity,
    shapes: ShapeTable<'v>,
    /// Victims released or restored so far.
    trial_moves: usize,
    node_checks: u64,
    /// One bit for each node reservation whose nodes are excluded from searches.
    excluded_reservations: u64,
}

/// A placement, and the evictions that it needs, if any.
#[derive(Debug)]
pub(crate) struct PreemptionPlan<'v> {
    pub(crate) evicted: Vec<&'v Job>,
    pub(crate) placed: JobPlacement,
}

impl PreemptionPlan<'_> {
    pub(crate) fn evicts(&self, job: &Job) -> bool {
        self.evicted.iter().any(|victim| victim.id == job.id)
    }
}

/// Equal for jobs that have the same request, are excluded from the same nodes and, priority aside, may preempt the
/// same jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PreemptorKey<'v> {
    shape: ShapeId,
    queue: &'v str,
    account: &'v str,
    qos: &'v str,
    user: &'v str,
    may_preempt: bool,
    excluded_reservations: u64,
    reservation: &'v str,
}

impl<'v> ScratchCapacity<'v> {
    pub(crate) fn from_view(view: &'v ClusterSnapshot) -> Self {
        Self::new(ClusterCapacity::from_state(&view.state))
    }

    pub(crate) fn new(capacity: ClusterCapacity) -> Self {
        Self {
            capacity,
            shapes: ShapeTable::new(),
            trial_moves: 0,
            node_checks: 0,
            excluded_reservations: 0,
        }
    }

    pub(crate) fn into_capacity(self) -> ClusterCapacity {
        self.capacity
    }

    /// Returns the id of the job's shape: its resource request and constraints, which equal jobs share.
    pub(crate) fn intern_shape(&mut self, job: &'v Job) -> ShapeId {
        self.shapes.intern_cached(&job.spec, &mut self.capacity)
    }

    /// Returns the matching and free GPUs of each model.
    pub(crate) fn supply(&self, shape: ShapeId) -> Vec<GpuSupply> {
        self.capacity.gpu_supply(self.shapes.get(shape))
    }

    /// Derives a shape that avoids these GPU models wherever it can use another.
    pub(crate) fn avoiding(&mut self, shape: ShapeId, models: &[GpuModel]) -> ShapeId {
        self.shapes.avoiding_models(shape, models, &self.capacity)
    }

    /// Excludes the reserved nodes that `job` may not use from all searches until the next call. Returns the key under
    /// which callers can remember a failed search.
    pub(crate) fn prepare_search(
        &mut self,
        view: &ClusterSnapshot,
        job: &'v Job,
        shape: ShapeId,
    ) -> PreemptorKey<'v> {
        let spec = &job.spec;
        let excluded = berth_planner::excluding_reservations(&view.state, spec, view.now_ms);
        self.exclude_reserved(view, excluded);
        PreemptorKey {
            shape,
            queue: &spec.queue,
            account: spec.account(),
            qos: spec.qos(),
            user: &spec.user,
            may_preempt: berth_planner::may_preempt(job),
            excluded_reservations: excluded,
            reservation: spec.reservation(),
        }
    }

    /// Excludes the nodes of `reservations`, a bit mask, from searches.
    pub(crate) fn exclude_reserved(&mut self, view: &ClusterSnapshot, reservations: u64) {
        if self.excluded_reservations != reservations {
            self.excluded_reservations = reservations;
            self.capacity.exclude_reserved(&view.state, reservations);
        }
    }

    /// True if `job` has a task on a node that suits `shape`.
    pub(crate) fn holds_usable_node(&self, shape: ShapeId, job: &Job) -> bool {
        let mut tasks = job.attempt.iter().flat_map(|attempt| &attempt.tasks);
        tasks.any(|task| {
            self.capacity
                .can_host(self.shapes.get(shape), task.placement.node)
        })
    }

    /// Places a request in the free capacity, at the largest size that fits.
    pub(crate) fn fit_largest(&mut self, shape: ShapeId) -> Option<PreemptionPlan<'v>> {
        let shape = self.shapes.get(shape);
        let placed = place_largest(
            &self.capacity,
            shape,
            BackfillMask::ALL,
            &mut self.node_checks,
        )?;
        Some(PreemptionPlan {
            evicted: Vec::new(),
            placed,
        })
    }

    /// Returns alternative placements to the tightest fit.
    pub(crate) fn candidates(
        &mut self,
        view: &ClusterSnapshot,
        job: &Job,
        shape: ShapeId,
        tightest: JobPlacement,
        suspects: &SuspectHardware,
    ) -> PlacementCandidates {
        let search = CandidateSearch {
            capacity: &mut self.capacity,
            state: &view.state,
            job,
            mask: BackfillMask::ALL,
            checks: &mut self.node_checks,
        };
        search.run(self.shapes.get(shape), tightest, suspects)
    }

    /// Returns a running job's current placement and its alternatives.
    pub(crate) fn candidates_for_running(
        &mut self,
        view: &ClusterSnapshot,
        job: &Job,
        shape: ShapeId,
        suspects: &SuspectHardware,
    ) -> Option<PlacementCandidates> {
        let search = CandidateSearch {
            capacity: &mut self.capacity,
            state: &view.state,
            job,
            mask: BackfillMask::ALL,
            checks: &mut self.node_checks,
        };
        search.run_for_running(self.shapes.get(shape), suspects)
    }

    /// Returns the approximate number of free GPUs of each model.
    pub(crate) fn free_by_model(&self) -> Vec<(GpuModel, u32)> {
        self.capacity.free_by_model()
    }

    /// True if a request is known not to fit.
    pub(crate) fn is_unplaceable(&mut self, shape: ShapeId) -> bool {
        self.capacity
            .is_still_blocked(self.shapes.get(shape), &mut self.node_checks)
    }

    /// Records that a request did not fit, so that it is skipped until a node has capacity for it.
    pub(crate) fn mark_unplaceable(&mut self, shape: ShapeId) {
        self.capacity
            .fits_nowhere(self.shapes.get(shape), &mut self.node_checks);
    }

    /// Places a request in the free capacity, at its minimum size.
    pub(crate) fn fit_smallest(&mut self, shape: ShapeId) -> Option<PreemptionPlan<'v>> {
        let shape = self.shapes.get(shape);
        let sizes = shape.min_sizes();
        let checks = &mut self.node_checks;
        Some(PreemptionPlan {
            evicted: Vec::new(),
            placed: place(&self.capacity, shape, &sizes, BackfillMask::ALL, checks)?,
        })
    }

    /// Places a request on the GPUs of the running job `host`.
    pub(crate) fn fit_beside(&mut self, shape: ShapeId, host: &Job) -> Option<PreemptionPlan<'v>> {
        let tasks = berth_planner::live_placements(host);
        let shape = self.shapes.get(shape);
        Some(PreemptionPlan {
            evicted: Vec::new(),
            placed: berth_planner::place_beside(&mut self.capacity, shape, &tasks)?,
        })
    }

    /// Excludes `nodes` from searches, or includes them again.
    pub(crate) fn set_excluded(&mut self, nodes: &[NodeId], excluded: bool) {
        self.node_checks += nodes.len() as u64;
        self.capacity.set_closed(nodes, excluded);
    }

    /// Returns the number of nodes examined so far.
    pub(crate) fn node_checks(&self) -> u64 {
        self.node_checks
    }

    /// Places a request at its minimum size, evicting only as many of `victims` as needed, earlier ones first. Leaves
    /// the capacity unchanged.
    pub(crate) fn plan_preemption(
        &mut self,
        shape: ShapeId,
        victims: &[&'v Job],
    ) -> Option<PreemptionPlan<'v>> {
        if self.trial_moves >= MAX_TRIAL_MOVES {
            return None;
        }
        let search = VictimSearch {
            capacity: &mut self.capacity,
            shape: self.shapes.get(shape),
            candidates: &victims[..victims.len().min(MAX_VICTIMS)],
            mask: BackfillMask::ALL,
            spares_shared_gpus: true,
            checks: &mut self.node_checks,
            trial_moves: &mut self.trial_moves,
        };
        let (indexes, placed) = search.run()?;
        let evicted: Vec<_> = indexes.iter().map(|&index| victims[index]).collect();
        // A successful search leaves its result applied, so undo it.
        for victim in &evicted {
            victim.restore_to(&mut self.capacity);
        }
        let groups = self.shapes.get(shape).groups;
        self.capacity.release(groups, &placed.tasks);
        Some(PreemptionPlan { evicted, placed })
    }

    /// Frees the victims' resources and allocates the placement.
    pub(crate) fn apply(&mut self, shape: ShapeId, plan: &PreemptionPlan<'_>) {
        for victim in &plan.evicted {
            self.release(victim);
        }
        let groups = self.shapes.get(shape).groups;
        let tasks = &plan.placed.tasks;
        self.capacity.allocate(groups, tasks, BackfillMask::ALL);
    }

    /// Counts the resources of `victim` as free.
    pub(crate) fn release(&mut self, victim: &Job) {
        victim.release_from(&mut self.capacity);
    }
}
