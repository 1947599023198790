//! Room for jobs that wait for a lost node, and for those that could use what such jobs hold meanwhile.
//!
//! Giving up a wait throws work away, so it has to serve somebody: each free place is promised once, and nobody leaves a place
//! for a job that would not fit there all the same.

use std::collections::BTreeSet;

use berth_types::{AttemptEnd, AttemptPhase, JobId, NodeId};

use crate::capacity::free::Look;
use crate::capacity::shape::{ShapeId, Shapes};
use crate::capacity::{Capacity, Leeway};
use crate::evict::held;
use crate::place::{Placed, largest_of};
use crate::queues::{QueueIndex, Queues, most_workers};
use berth_state::{Job, Node, State};

/// Jobs between two places that are counted with; each costs a placement.
const MOST_MOVING: usize = 256;
/// Queued jobs that are looked at,
const MOST_QUEUED: usize = 1_000;
/// as long as they ask for no more different things than this: each costs a placement.
const MOST_SHAPES: usize = 32;

/// What is free, and what jobs that move take and leave of it.
pub struct Elsewhere<'a> {
    state: &'a State,
    capacity: Capacity,
    shapes: Shapes<'a>,
    queues: Queues<'a>,
    coming: Vec<NodeId>,
}

impl<'a> Elsewhere<'a> {
    /// Looks at the nodes in service, and at those that pools would bring, whose ids are above all others. `None` while so many jobs
    /// are on their way that nobody can say what they leave.
    pub fn of(state: &'a State, coming: &'a [Node]) -> Option<Self> {
        let records = Vec::from_iter(coming.iter().cloned().map(std::sync::Arc::new));
        let here = state.nodes.values();
        let here = here.filter(|node| node.is_schedulable());
        let mut elsewhere = Self {
            state,
            capacity: Capacity::of_nodes(here.chain(&records), Look::Now),
            shapes: Shapes::new(),
            queues: Queues::of(state, state.time_ms),
            coming: coming.iter().map(|node| node.id).collect(),
        };
        let active = state.active.iter();
        let queued = state.pending.iter().take(MOST_QUEUED).map(|key| &key.job);
        let jobs = active.chain(queued).filter_map(|id| state.jobs.get(id));
        let (mut looks, mut blocked) = (0, BTreeSet::new());
        for job in jobs.filter(|job| is_moving(state, job)) {
            let asks = elsewhere.asks(job);
            if job.is_pending() && blocked.contains(&asks) {
                continue;
            }
            if looks == MOST_MOVING {
                return None;
            }
            looks += 1;
            if !elsewhere.move_job(job) {
                blocked.insert(asks);
            }
        }
        Some(elsewhere)
    }

    /// Moves a job, if it could start anew at once, were it stopped: what it still holds counts as free.
    pub fn move_job(&mut self, job: &'a Job) -> bool {
        self.give(job);
        let moves = self.seat(job);
        if !moves {
            self.take(job);
        }
        moves
    }

    /// Which of these jobs leave their places for queued ones that can start there and nowhere else. `victims` are in the order in which
    /// they had better leave, and `yields` tells whether the first job makes way for the second.
    pub fn make_way(
        &mut self,
        mut victims: Vec<&'a Job>,
        yields: impl Fn(&Job, &Job) -> bool,
    ) -> Vec<JobId> {
        let state = self.state;
        // A pool may bring a node for a queued job, or not: that is up to the policy.
        self.capacity.set_closed(&self.coming, true);
        let mut left = Vec::new();
        let mut blocked = BTreeSet::new();
        for key in state.pending.iter().take(MOST_QUEUED) {
            if victims.is_empty() || blocked.len() == MOST_SHAPES {
                break;
            }
            let is_ready = |job: &&'a std::sync::Arc<Job>| {
                job.not_before_ms <= state.time_ms && !state.reservations.contains_key(&job.id)
            };
            let Some(queued) = state.jobs.get(&key.job).filter(is_ready) else {
                continue;
            };
            // Those behind it have the same or a lower priority, so nobody makes way for one that asks for the same.
            let asks = self.asks(queued);
            if blocked.contains(&asks) {
                continue;
            }
            let willing = victims.iter().copied();
            let willing: Vec<&Job> = willing.filter(|job| yields(job, queued)).collect();
            let leaving = self.clear(queued, &willing);
            if leaving.is_empty() {
                blocked.insert(asks);
            }
            victims.retain(|job| !leaving.contains(&job.id));
            left.extend(leaving);
        }
        left
    }

    /// Has no more of these jobs leave than it takes for a queued one to fit, and seats that.
    fn clear(&mut self, queued: &'a Job, willing: &[&'a Job]) -> Vec<JobId> {
        // The planner starts it, or has its reasons.
        if willing.is_empty() || self.find(queued).is_some() {
            return Vec::new();
        }
        willing.iter().for_each(|job| self.give(job));
        if self.find(queued).is_none() {
            willing.iter().for_each(|job| self.take(job));
            return Vec::new();
        }
        let mut leaving = Vec::new();
        for job in willing.iter().rev() {
            self.take(job);
            if self.find(queued).is_none() {
                self.give(job);
                leaving.push(job.id);
            }
        }
        self.seat(queued);
        leaving
    }

    /// What a job asks for, and of whose share.
    fn asks(&mut self, job: &'a Job) -> (ShapeId, (QueueIndex, berth_types::TeamId)) {
        let spec = self.state.next_spec(job);
        let shape = self.shapes.intern(spec, &self.capacity);
        (shape, self.queues.lane_of(&job.spec))
    }

    /// Takes the places that a planner would give a job now. False if it does not fit.
    fn seat(&mut self, job: &'a Job) -> bool {
        let Some(placed) = self.find(job) else {
            return false;
        };
        let spec = self.state.next_spec(job);
        (self.capacity).take(&spec.groups, &placed.tasks, Leeway::ALL);
        self.queues.take(&job.spec, &placed.tasks);
        true
    }

    fn find(&mut self, job: &'a Job) -> Option<Placed> {
        let spec = self.state.next_spec(job);
        let headroom = self.queues.headroom(&job.spec);
        let is_kept_back = job.attempt.is_none()
            && (self.state.suspension(spec).is_some()
                || (self.queues.teams.as_ref())
                    .is_some_and(|teams| teams.least_excess(job).is_some()));
        if is_kept_back || spec.min_milligpu() > headroom {
            return None;
        }
        let shape = self.shapes.intern(spec, &self.capacity);
        let (shape, most) = (self.shapes.get(shape), most_workers(spec, headroom));
        largest_of(&self.capacity, shape, most, Leeway::ALL, &mut 0)
    }

    fn give(&mut self, job: &Job) {
        let held = held(job);
        self.capacity.give(&job.spec.groups, &held);
        self.queues.give(&job.spec, &held);
    }

    fn take(&mut self, job: &Job) {
        let held = held(job);
        (self.capacity).take(&job.spec.groups, &held, Leeway::ALL);
        self.queues.take(&job.spec, &held);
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
    matches!(end, Some(AttemptEnd::NodeLost { .. })) && !state.reservations.contains_key(&job.id)
}
