//! Finds capacity for jobs that wait for a lost node, and for pending jobs that could use what those still occupy.
//!
//! Abandoning the wait loses work, so it must benefit some job: free capacity is counted only once, and no job yields
//! to one that would still not fit.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::{Job, Node, State};
use berth_types::{AttemptEnd, AttemptPhase, JobId, NodeId, TeamId};

use crate::capacity::class::BuildRule;
use crate::capacity::free::CapacityMode;
use crate::capacity::shape::{ShapeId, ShapeTable};
use crate::capacity::{BackfillMask, ClusterCapacity};
use crate::evict::live_placements;
use crate::place::{JobPlacement, place_largest_up_to};
use crate::queues::{QueueAccounts, QueueIndex, max_sizes_within};

/// Maximum number of restarting jobs accounted for. Each costs a placement search.
const MAX_MOVING_JOBS: usize = 256;
/// Maximum number of pending jobs examined.
const MAX_PENDING_JOBS: usize = 1_000;
/// Maximum number of distinct requests tried without success. Each costs a placement search.
const MAX_BLOCKED_SHAPES: usize = 32;

/// Free capacity, adjusted for the jobs that are restarting after a node loss.
pub struct FailoverPlanner<'a> {
    state: &'a State,
    capacity: ClusterCapacity,
    shapes: ShapeTable<'a>,
    queues: QueueAccounts<'a>,
    incoming: Vec<NodeId>,
}

impl<'a> FailoverPlanner<'a> {
    /// Considers the schedulable nodes and the `incoming` ones that pools would add, whose ids must be above all
    /// others. Returns `None` while too many jobs are restarting to predict the free capacity.
    pub fn new(state: &'a State, incoming: &'a [Node]) -> Option<Self> {
        let records: Vec<_> = incoming.iter().cloned().map(Arc::new).collect();
        let existing = state.nodes.values().filter(|node| node.is_schedulable());
        let mut planner = Self {
            state,
            capacity: ClusterCapacity::with_build_rule(
                existing.chain(&records),
                CapacityMode::Current,
                BuildRule::Buildable,
            ),
            shapes: ShapeTable::new(),
            queues: QueueAccounts::new(state, state.time_ms),
            incoming: incoming.iter().map(|node| node.id).collect(),
        };

        // Jobs that are already restarting take their capacity first.
        let queued = state.pending.iter().take(MAX_PENDING_JOBS);
        let ids = state.active.iter().chain(queued.map(|key| &key.job));
        let jobs = ids.filter_map(|id| state.jobs.get(id));
        let mut examined = 0;
        let mut blocked = BTreeSet::new();
        for job in jobs.filter(|job| is_moving(state, job)) {
            let key = planner.demand_key(job);
            // A job that is still stopping frees its own resources, so it may fit where an equal request did not.
            if job.is_pending() && blocked.contains(&key) {
                continue;
            }
            if examined == MAX_MOVING_JOBS {
                return None;
            }
            examined += 1;
            if !planner.try_move(job) {
                blocked.insert(key);
            }
        }
        Some(planner)
    }

    /// Moves a job if it could restart at once, counting its current resources as free. Returns whether it could.
    pub fn try_move(&mut self, job: &'a Job) -> bool {
        self.release(job);
        let fits = self.try_place(job);
        if !fits {
            self.allocate(job);
        }
        fits
    }

    /// Returns the jobs to stop for pending jobs that can start only on their resources. `victims` is in order of
    /// preference, and `yields` says whether its first argument gives way to the second.
    pub fn select_victims(
        &mut self,
        mut victims: Vec<&'a Job>,
        yields: impl Fn(&Job, &Job) -> bool,
    ) -> Vec<JobId> {
        let state = self.state;
        // Pending jobs cannot count on incoming nodes, since the policy decides whether a pool grows for them.
        self.capacity.set_closed(&self.incoming, true);
        let mut evicted = Vec::new();
        let mut blocked = BTreeSet::new();
        for key in state.pending.iter().take(MAX_PENDING_JOBS) {
            if victims.is_empty() || blocked.len() == MAX_BLOCKED_SHAPES {
                break;
            }
            let Some(queued) = state.jobs.get(&key.job) else {
                continue;
            };
            if queued.not_before_ms > state.time_ms || state.nominations.contains_key(&queued.id) {
                continue;
            }
            // Later jobs have no higher priority, so a request that failed once would fail again.
            let demand = self.demand_key(queued);
            if blocked.contains(&demand) {
                continue;
            }
            let candidates = victims.iter().copied();
            let candidates: Vec<&Job> = candidates.filter(|job| yields(job, queued)).collect();
            let leaving = self.evict_for(queued, &candidates);
            if leaving.is_empty() {
                blocked.insert(demand);
            }
            victims.retain(|job| !leaving.contains(&job.id));
            evicted.extend(leaving);
        }
        evicted
    }

    /// Evicts only as many candidates as `queued` needs, places it, and returns the evicted jobs.
    fn evict_for(&mut self, queued: &'a Job, candidates: &[&'a Job]) -> Vec<JobId> {
        // If the job already fits, the planner will start it or has a reason not to.
        if candidates.is_empty() || self.find_placement(queued).is_some() {
            return Vec::new();
        }
        candidates.iter().for_each(|job| self.release(job));
        if self.find_placement(queued).is_none() {
            candidates.iter().for_each(|job| self.allocate(job));
            return Vec::new();
        }

        // Spare every candidate that the job can do without, starting with the least preferred victim.
        let mut leaving = Vec::new();
        for job in candidates.iter().rev() {
            self.allocate(job);
            if self.find_placement(queued).is_none() {
                self.release(job);
                leaving.push(job.id);
            }
        }
        self.try_place(queued);
        leaving
    }

    /// Returns a job's request shape and team queue. If a pending job does not fit, others with its key are skipped.
    fn demand_key(&mut self, job: &'a Job) -> (ShapeId, (QueueIndex, TeamId)) {
        let spec = self.state.next_spec(job);
        let shape = self.shapes.intern(spec, &self.capacity);
        (shape, self.queues.team_queue_of(&job.spec))
    }

    /// Allocates the placement that the planner would give a job now. Returns false if it does not fit.
    fn try_place(&mut self, job: &'a Job) -> bool {
        let Some(placement) = self.find_placement(job) else {
            return false;
        };
        let spec = self.state.next_spec(job);
        self.capacity
            .allocate(&spec.groups, &placement.tasks, BackfillMask::ALL);
        self.queues.allocate(&job.spec, &placement.tasks);
        true
    }

    /// Returns the largest placement that fits within the job's limits, without allocating it.
    fn find_placement(&mut self, job: &'a Job) -> Option<JobPlacement> {
        let spec = self.state.next_spec(job);
        let headroom = self.queues.headroom(&job.spec);
        let teams = self.queues.teams.as_ref();
        // A job with an attempt is already charged to its team, so only pending jobs are checked.
        let is_blocked = job.attempt.is_none()
            && (self.state.suspension_reason(spec).is_some()
                || teams.is_some_and(|teams| teams.violation_at_min_size(job).is_some()));
        if is_blocked || spec.min_milligpu() > headroom {
            return None;
        }
        let shape_id = self.shapes.intern(spec, &self.capacity);
        let shape = self.shapes.get(shape_id);
        let max_sizes = max_sizes_within(spec, headroom);
        place_largest_up_to(&self.capacity, shape, max_sizes, BackfillMask::ALL, &mut 0)
    }

    fn release(&mut self, job: &Job) {
        let tasks = live_placements(job);
        self.capacity.release(&job.spec.groups, &tasks);
        self.queues.release(&job.spec, &tasks);
    }

    fn allocate(&mut self, job: &Job) {
        let tasks = live_placements(job);
        self.capacity
            .allocate(&job.spec.groups, &tasks, BackfillMask::ALL);
        self.queues.allocate(&job.spec, &tasks);
    }
}

/// True if a job has lost a node and has not started again since.
fn is_moving(state: &State, job: &Job) -> bool {
    let end = match &job.attempt {
        Some(attempt) => match &attempt.phase {
            AttemptPhase::Stopping(end) => Some(end),
            AttemptPhase::Starting | AttemptPhase::Running => None,
        },
        None => job.past.last().map(|past| &past.end),
    };
    matches!(end, Some(AttemptEnd::NodeLost { .. })) && !state.nominations.contains_key(&job.id)
}
