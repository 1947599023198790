//! Jobs as the state and the history show them, and the filter that lists them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    Attempt, CheckpointPlaces, CheckpointRecord, Dependency, Element, JobId, JobSpec, JobState,
    NodeId, Outcome, PastAttempt,
};

/// Most jobs or events in one page of an answer.
pub const MAX_PAGE: u32 = 1_000;

/// Which jobs to list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobFilter {
    /// Only these states; all if empty.
    pub states: Vec<JobState>,
    /// Only this user's.
    pub user: Option<String>,
    /// Only this queue's.
    pub queue: Option<String>,
    /// Only names that start so.
    pub name_prefix: Option<String>,
    /// Only ids whose decimal form starts so.
    pub id_prefix: Option<String>,
    /// Finished ones too.
    pub finished: bool,
    /// Continue after this token of the page before.
    pub page_token: Option<u64>,
    /// At most so many, up to [`MAX_PAGE`]; 0 is the default of 100.
    pub limit: u32,
    /// The elements of this array or the replicas of this service, which are left out otherwise.
    #[serde(default)]
    pub array: Option<JobId>,
    /// Only jobs that were submitted together under this name.
    #[serde(default)]
    pub workflow: Option<String>,
    /// Jobs that wait come in the order of their turn, instead of the newest first.
    #[serde(default)]
    pub in_turn: bool,
    /// Elements of arrays too, without naming one.
    #[serde(default)]
    pub elements: bool,
    /// With the records of steps, which lists leave out otherwise.
    #[serde(default)]
    pub steps: bool,
    /// Of finished jobs, only those that ended at this time or later.
    #[serde(default)]
    pub ended_since_ms: u64,
    /// Pending jobs may come as [`JobBrief`]s.
    #[serde(default)]
    pub briefs: bool,
}

impl JobFilter {
    /// All jobs, elements and replicas that have nodes and are not being stopped.
    pub fn placed() -> Self {
        Self {
            states: vec![JobState::Starting, JobState::Running, JobState::Fencing],
            elements: true,
            limit: MAX_PAGE,
            ..Self::default()
        }
    }
}

/// The usual table columns of a pending job with one group and one queue, outside any array or service. All users may see them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobBrief {
    /// Its id.
    pub id: u64,
    /// Its name.
    pub name: String,
    /// Its owner.
    pub user: String,
    /// Its queue.
    pub queue: String,
    /// Its priority.
    pub priority: i32,
    /// 0 if it has none.
    pub time_limit_ms: u64,
    /// The fewest workers that it starts with.
    pub min_workers: u32,
    /// As [`Resources::per_node`](crate::Resources::per_node).
    pub per_node: u32,
    /// When it was accepted.
    pub submitted_ms: u64,
    /// As [`JobView::reason`].
    pub reason: String,
    /// As [`JobView::position`].
    pub position: Option<u32>,
}

impl JobBrief {
    /// Writes its fields into a view, reusing the view's memory.
    pub fn fill(&self, view: &mut JobView) {
        (view.id, view.state) = (JobId(self.id), JobState::Pending);
        (view.submitted_ms, view.position) = (self.submitted_ms, self.position);
        view.reason.clone_from(&self.reason);
        let spec = Arc::make_mut(&mut view.spec);
        spec.name.clone_from(&self.name);
        spec.user.clone_from(&self.user);
        spec.queue.clone_from(&self.queue);
        (spec.priority, spec.time_limit_ms) = (self.priority, self.time_limit_ms);
        spec.groups.resize_with(1, Default::default);
        spec.groups[0].min_workers = self.min_workers;
        spec.groups[0].resources.per_node = self.per_node;
    }
}

/// The newest progress that a job reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// Steps done.
    pub step: u64,
    /// Samples seen.
    pub samples: u64,
    /// Loss in millionths.
    pub loss_micros: Option<i64>,
    /// Duration of the last step in microseconds.
    pub step_us: Option<u64>,
    /// When it was reported.
    pub at_ms: u64,
}

/// A job as shown to people and scripts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct JobView {
    /// Its id.
    pub id: JobId,
    /// What was submitted.
    pub spec: Arc<JobSpec>,
    /// Where it is in its life.
    pub state: JobState,
    /// Machine-readable reason while it waits (`Resources`, `Priority`, …, Slurm's names where the meaning is the
    /// same), or for its end; empty if there is nothing to say.
    pub reason: String,
    /// The same for people.
    pub reason_text: String,
    /// When it was accepted.
    pub submitted_ms: u64,
    /// When its first attempt was placed.
    pub started_ms: Option<u64>,
    /// When it ended.
    pub ended_ms: Option<u64>,
    /// How it ended.
    pub outcome: Option<Outcome>,
    /// The current attempt.
    pub attempt: Option<Attempt>,
    /// Attempts before, oldest first, the newest 16.
    pub past: Vec<PastAttempt>,
    /// Restarts charged to its budget.
    pub restarts: u32,
    /// Registered checkpoints, newest first.
    pub checkpoints: Vec<CheckpointRecord>,
    /// Where those lie that nodes have on their own disks.
    pub places: Vec<CheckpointPlaces>,
    /// Newest progress.
    pub progress: Option<Progress>,
    /// Names of the nodes that appear in its attempts.
    pub node_names: BTreeMap<NodeId, String>,
    /// How long it would take to be as far again, were it stopped now; `None` unless it runs or waits for a
    /// lost node.
    #[serde(default)]
    pub at_stake_ms: Option<u64>,
    /// True if it would be asked for a checkpoint before it is moved.
    #[serde(default)]
    pub saves_first: bool,
    /// How far its elements are, if it is an array.
    #[serde(default)]
    pub array: Option<ArrayView>,
    /// Which element of which array it is.
    #[serde(default)]
    pub element: Option<Element>,
    /// Jobs that it still waits for.
    #[serde(default)]
    pub waits_for: Vec<Dependency>,
    /// Its values, if it is an element of an array with parameters.
    #[serde(default)]
    pub parameters: BTreeMap<String, String>,
    /// Its replicas, if it is a service.
    #[serde(default)]
    pub service: Option<Box<crate::ServiceView>>,
    /// The service that it is a replica of.
    #[serde(default)]
    pub replica_of: Option<JobId>,
    /// The newest value of each figure that it has reported.
    #[serde(default)]
    pub figures: BTreeMap<String, crate::metric_series::Figure>,
    /// When the policy expects it to start.
    #[serde(default)]
    pub expected: Option<ExpectedStart>,
    /// Thousandths of GPUs that it holds on loan.
    #[serde(default)]
    pub lent_milligpu: u64,
    /// Its newest steps, oldest first.
    #[serde(default)]
    pub steps: Vec<crate::StepRecord>,
    /// Who has cancelled it, if it is a batch job.
    #[serde(default)]
    pub cancelled_by: String,
    /// Its position in the planner's order, from 1, if it is among the first jobs that wait for resources.
    #[serde(default)]
    pub position: Option<u32>,
    /// When a hold or a dependency last stopped blocking its first start; 0 if none has.
    #[serde(default)]
    pub unblocked_ms: u64,
}

impl JobView {
    /// A job that waits, and of which nothing else is known.
    pub fn new(id: JobId, spec: Arc<JobSpec>) -> Self {
        Self {
            id,
            spec,
            state: JobState::Pending,
            reason: String::new(),
            reason_text: String::new(),
            submitted_ms: 0,
            started_ms: None,
            ended_ms: None,
            outcome: None,
            attempt: None,
            past: Vec::new(),
            restarts: 0,
            checkpoints: Vec::new(),
            places: Vec::new(),
            progress: None,
            node_names: BTreeMap::new(),
            at_stake_ms: None,
            saves_first: false,
            array: None,
            element: None,
            waits_for: Vec::new(),
            parameters: BTreeMap::new(),
            service: None,
            replica_of: None,
            lent_milligpu: 0,
            figures: BTreeMap::new(),
            expected: None,
            steps: Vec::new(),
            cancelled_by: String::new(),
            position: None,
            unblocked_ms: 0,
        }
    }
}

/// How far the elements of an array are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArrayView {
    /// Elements that wait.
    pub pending: u32,
    /// Elements that have places.
    pub running: u32,
    /// Elements that ended well.
    pub completed: u32,
    /// Elements that failed.
    pub failed: u32,
    /// Elements that were cancelled.
    pub cancelled: u32,
    /// Elements that ran out of time.
    pub timed_out: u32,
    /// Most elements that have places at a time; 0 if that does not matter.
    pub limit: u32,
    /// Positions below this one are of elements that have become jobs, with the array's id, 1 and the position as their ids.
    pub jobs: u32,
    /// Positions from `jobs` on of elements that were cancelled.
    #[serde(default)]
    pub skipped: crate::Indices,
}

/// When a job is expected to start, and how far such estimates were off on this cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpectedStart {
    /// As likely earlier as later.
    pub at_ms: u64,
    /// Four of five jobs started within the times that were given here; none before enough were seen to start.
    pub between_ms: Option<(u64, u64)>,
    /// Estimates that were compared with the real start.
    pub measured: u64,
}
