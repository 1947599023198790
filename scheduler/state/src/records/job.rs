//! A job's replicated record.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, CheckpointRecord, Dependency, Element, Epoch, JobId,
    JobSpec, JobState, Ledger, NodeId, Outcome, PastAttempt, Progress, Rank, TaskPhase,
    TaskPlacement,
};
use serde::{Deserialize, Serialize};

use super::eligibility::{ArrayProgress, Hold};

/// Past attempts kept in the record; older ones are only counted.
pub const MAX_PAST: usize = 16;

/// An unfinished job.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Job {
    /// Its id.
    pub id: JobId,
    /// What was submitted.
    pub spec: Arc<JobSpec>,
    /// When it was accepted.
    pub submitted_ms: u64,
    /// When its first attempt was placed.
    pub first_started_ms: Option<u64>,
    /// Newest epoch given; 0 before the first attempt.
    pub epoch: Epoch,
    /// The current attempt.
    pub attempt: Option<Box<Attempt>>,
    /// Ended attempts, oldest first, the newest [`MAX_PAST`].
    pub past: Vec<PastAttempt>,
    /// Restarts charged to the budget.
    pub restarts: u32,
    /// Attempts that ended through a node's fault (lost, or unable to start it); not charged, but bounded.
    pub node_faults: u32,
    /// Attempts in a row that a node could not start; reset once an attempt runs.
    pub start_faults: u32,
    /// Attempts that asked to be queued again by their exit code; not charged, but bounded.
    pub requeues: u32,
    /// First failure of a task that does not stop its attempt (a group that is no gang): the attempt's end once the
    /// other tasks have ended by themselves.
    pub failure: Option<Box<AttemptEnd>>,
    /// Not to be placed before this time.
    pub not_before_ms: u64,
    /// Waits for lost nodes, if it does; only while it has an attempt.
    pub fencing: Option<Fencing>,
    /// Registered checkpoints, newest first; at most `spec.checkpoint.keep` (and 16).
    pub checkpoints: Vec<CheckpointRecord>,
    /// Newest progress.
    pub progress: Option<Box<Progress>>,
    /// GPU-milliseconds attained by ended attempts (thousandths of GPUs times milliseconds / 1000).
    pub attained_gpu_ms: u64,
    /// How far it is, if it is an array.
    #[serde(default)]
    pub array: Option<Box<ArrayProgress>>,
    /// Which element of which array it is.
    #[serde(default)]
    pub element: Option<Element>,
    /// It waits until somebody releases it.
    #[serde(default)]
    pub hold: Option<Box<Hold>>,
    /// What must have happened before it can start.
    #[serde(default)]
    pub waits_for: Vec<Dependency>,
    /// Attempts in a row that were over within seconds and asked to be queued again.
    #[serde(default)]
    pub short_runs: u32,
    /// Tasks of the current attempt that went with their nodes and are to run elsewhere, because the others go on without them.
    #[serde(default)]
    pub lost: BTreeSet<Rank>,
    /// Its values, if it is an element of an array with parameters: the history has them when the array is gone.
    #[serde(default)]
    pub parameters: Option<Arc<BTreeMap<String, String>>>,
    /// Tasks of the current attempt by phase, so that nobody has to look at thousands after each word of one. Derived.
    #[serde(skip)]
    pub tally: Tally,
    /// Time of the current attempt that its limit does not count: the cluster's time was set forward by so much.
    #[serde(default)]
    pub uncounted_ms: u64,
    /// For how long one of its GPUs had been idle when its owner was told, while that lasts.
    #[serde(default)]
    pub idle_told_ms: Option<u64>,
    /// How far it is, if it is a service.
    #[serde(default)]
    pub service: Option<Box<super::ServiceProgress>>,
    /// Whose replica it is.
    #[serde(default)]
    pub replica: Option<Box<super::ReplicaOf>>,
    /// What it has reported, and what was measured of its GPUs.
    #[serde(default)]
    pub curves: Option<Arc<berth_types::metric_series::Curves>>,
    /// Its owner was sent a message about its wait.
    #[serde(default)]
    pub wait_sent: bool,
    /// The last attempt about whose idle GPUs they were sent one.
    #[serde(default)]
    pub idle_sent: Epoch,
    /// What it was lent.
    #[serde(default)]
    pub loan: Option<Box<berth_types::Loan>>,
    /// Planned changes in a row that have ended in a restart.
    #[serde(default)]
    pub failed_regroups: u32,
    /// Its script, steps and signals.
    #[serde(default)]
    pub batch: Option<Box<super::BatchProgress>>,
    /// What it has shown of its checkpoints.
    #[serde(default)]
    pub saving: Option<Box<super::Saving>>,
    /// How long later submissions have kept it waiting.
    #[serde(default)]
    pub delay: super::Delay,
    /// The checked tasks of the current attempt's roles: why each is not ready yet, or `None` once it has been.
    #[serde(default)]
    pub readiness: BTreeMap<Rank, Option<String>>,
    /// When a hold or a dependency last stopped blocking its first start; 0 if none has.
    #[serde(default)]
    pub unblocked_ms: u64,
}

/// How many tasks of an attempt are how far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Placed; not yet seen to run.
    pub assigned: u32,
    /// Running.
    pub running: u32,
}

/// Lost nodes on which tasks of a job's current attempt may still run, if it waits for them: a `fence` or `wait` job does, and a
/// `restart` job while that costs less than a new start. The attempt keeps them: it goes on if they come back in time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fencing {
    /// Nodes not yet fenced or returned.
    pub nodes: BTreeSet<NodeId>,
    /// True if only an operator (or the node's return) releases it.
    pub operator_only: bool,
}

/// Sort key of a pending job: higher priority first, then by id, which is by arrival.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PendingKey {
    /// Priority.
    pub priority: Reverse<i32>,
    /// The job.
    pub job: JobId,
}

/// GPUs kept for a job whose evictions are under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The job that will start.
    pub job: JobId,
    /// Where.
    pub placements: Vec<TaskPlacement>,
    /// Attempts that vacate; the reservation is ready when none is left.
    pub waits_for: BTreeSet<(JobId, Epoch)>,
    /// Since when.
    pub since_ms: u64,
    /// Why, in the policy's words.
    pub because: String,
    /// The places are for more tasks of its present attempt.
    #[serde(default)]
    pub joins: bool,
}

/// A job that is over, as kept in the history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FinishedJob {
    /// Counted from 1 over the cluster's life.
    pub seq: u64,
    /// Its last record.
    pub job: Job,
    /// How it ended.
    pub outcome: Outcome,
    /// Why, for people.
    pub reason: String,
    /// When.
    pub ended_ms: u64,
    /// Names of the nodes in its attempts.
    pub node_names: Vec<(NodeId, String)>,
    /// What its attempts held, and for what; none of a job that ended before the cluster kept a ledger.
    #[serde(default)]
    pub ledger: Option<Ledger>,
    /// The nodes that wrote its checkpoints to their own disks. Copies go with the job.
    #[serde(default)]
    pub places: Vec<berth_types::CheckpointPlaces>,
}

impl Tally {
    /// Counts the tasks of a job's current attempt.
    pub fn of(job: &Job) -> Self {
        let mut tally = Self::default();
        for task in job.attempt.iter().flat_map(|attempt| &attempt.tasks) {
            tally.count(task.phase, 1);
        }
        tally
    }

    /// Tasks that have not ended.
    pub fn live(self) -> u32 {
        self.assigned.saturating_add(self.running)
    }

    fn count(&mut self, phase: TaskPhase, change: i32) {
        let count = match phase {
            TaskPhase::Assigned => &mut self.assigned,
            TaskPhase::Running { .. } => &mut self.running,
            TaskPhase::Ended { .. } => return,
        };
        *count = count.saturating_add_signed(change);
    }
}

// With this, an `Arc<Job>` equals itself without a look at its fields, which makes comparing two states cheap.
impl Eq for Job {}

impl Job {
    /// A job that was just accepted.
    pub fn new(id: JobId, spec: Arc<JobSpec>, submitted_ms: u64) -> Self {
        Self {
            id,
            spec,
            submitted_ms,
            first_started_ms: None,
            epoch: Epoch(0),
            attempt: None,
            past: Vec::new(),
            restarts: 0,
            node_faults: 0,
            start_faults: 0,
            requeues: 0,
            failure: None,
            not_before_ms: 0,
            fencing: None,
            checkpoints: Vec::new(),
            progress: None,
            attained_gpu_ms: 0,
            array: None,
            element: None,
            hold: None,
            waits_for: Vec::new(),
            short_runs: 0,
            lost: BTreeSet::new(),
            parameters: None,
            tally: Tally::default(),
            uncounted_ms: 0,
            idle_told_ms: None,
            service: None,
            replica: None,
            curves: None,
            wait_sent: false,
            idle_sent: Epoch(0),
            loan: None,
            failed_regroups: 0,
            batch: None,
            saving: None,
            delay: super::Delay::default(),
            readiness: BTreeMap::new(),
            unblocked_ms: 0,
        }
    }

    /// When the current attempt reaches its time limit.
    pub fn deadline_ms(&self) -> Option<u64> {
        let limit_ms = Some(self.lasts_ms()).filter(|ms| *ms > 0)?;
        let from_ms = (self.attempt.as_ref()?.started_ms).saturating_add(self.uncounted_ms);
        Some(from_ms.saturating_add(limit_ms))
    }

    /// How long after their start its tasks get the signal before the time limit, if they get one.
    pub fn signal_after_ms(&self) -> Option<u64> {
        let limit_ms = Some(self.spec.time_limit_ms)
            .filter(|ms| *ms > 0)
            .unwrap_or(u64::MAX)
            .saturating_add(self.uncounted_ms);
        Some(limit_ms.saturating_sub(self.spec.tasks.signal?.before_ms))
    }

    /// What has failed while others went on.
    pub fn failure(&self) -> Option<AttemptEnd> {
        let lost = self.lost.first().and_then(|rank| {
            let index = usize::try_from(rank.0).ok()?;
            let task = self.attempt.as_ref()?.tasks.get(index)?;
            let node = task.placement.node;
            Some(AttemptEnd::NodeLost { node })
        });
        self.failure.as_deref().cloned().or(lost)
    }

    /// Sets how far a task of the current attempt is, which began at the time that `phase` is given.
    pub(crate) fn set_phase(&mut self, rank: Rank, phase: impl FnOnce(u64) -> TaskPhase) {
        let Some(attempt) = &mut self.attempt else {
            return;
        };
        let index = usize::try_from(rank.0).unwrap_or(usize::MAX);
        if let Some(task) = attempt.tasks.get_mut(index) {
            self.tally.count(task.phase, -1);
            task.phase = phase(attempt.started_ms);
            self.tally.count(task.phase, 1);
        }
    }

    /// Sort key among pending jobs.
    pub fn pending_key(&self) -> PendingKey {
        PendingKey {
            priority: Reverse(self.spec.priority),
            job: self.id,
        }
    }

    /// True if it waits for resources (its back-off may still run).
    pub fn is_pending(&self) -> bool {
        self.attempt.is_none() && self.fencing.is_none() && self.is_free()
    }

    /// True if the nodes that it requests have left its queue or reservation.
    pub(crate) fn is_outside_queue(&self) -> bool {
        self.spec
            .groups
            .iter()
            .any(|group| group.needs.outside_queue)
    }

    /// Where it is in its life.
    pub fn state(&self) -> JobState {
        match &self.array {
            Some(array) if array.stops => return JobState::Stopping,
            Some(array) if array.placed > 0 => return JobState::Running,
            _ => {}
        }
        match &self.service {
            Some(service) if service.end.is_some() => return JobState::Stopping,
            Some(service) if service.is_proven() => return JobState::Running,
            Some(service) if service.begun.is_some() => return JobState::Starting,
            _ => {}
        }
        match (&self.attempt, &self.fencing) {
            (_, Some(_)) => JobState::Fencing,
            (None, None) if self.is_orphaned() => JobState::Running,
            (None, None) => JobState::Pending,
            (Some(attempt), None) => match attempt.phase {
                AttemptPhase::Starting => JobState::Starting,
                AttemptPhase::Running => JobState::Running,
                AttemptPhase::Stopping(_) => JobState::Stopping,
            },
        }
    }
}
