//! The replicated state: what every master knows alike after the same log.
//!
//! Large collections are persistent maps with shared records, so a clone of the whole state (a policy's view, a
//! snapshot) costs nothing noticeable, and a change copies one record.
//!
//! Invariants are re-derived by [`check`](crate::check). Finished jobs are not here: they leave for the history.

mod backfill;
mod batch;
mod certificates;
mod checkpointing;
mod copies;
mod delay;
mod derive;
pub(crate) mod eligibility;
mod event;
mod indexes;
mod job;
mod kind;
mod learned_state;
mod node;
mod outbox;
mod pending_cursor;
pub(crate) mod persistent;
mod pod_outcome;
mod ports;
mod queue;
mod request_groups;
mod resizing;
mod restored;
mod roles;
mod rollout;
mod service;
mod shape;
mod sharing;
mod speculation;
mod submission_marks;
mod summary;
mod table;
mod time_shift;
mod usage;

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{
    CheckpointKey, Epoch, Event, JobId, JobSpec, MasterId, MasterInfo, NodeId, Outcome, QueueTerms,
    Rank, SealedSecret, TaskPhase, TaskRecord, Usage,
};
use imbl::{OrdMap, OrdSet, Vector};
use serde::{Deserialize, Serialize};

use crate::absence::Away;
use crate::checkpoint::failures::Service;
use crate::health::Records;
use crate::ledger::{Account, Hours};
pub use backfill::{BackfillPhase, BackfillWindow};
pub use batch::{BatchProgress, MAX_STEPS, SIGNAL_LASTS_MS};
pub use certificates::{Certificate, Certificates, Revocation, Revocations, TokenUse};
pub use checkpointing::{FRESH_MS, Saving};
pub use copies::Copies;
pub use delay::Delay;
pub use eligibility::{ArrayProgress, Hold, HoldCause, MAX_MISSES, Miss, element_spec};
pub use event::{JobEvent, NodeEvent};
pub use indexes::{Changes, Indexes, NodeTotals};
pub use job::{Fencing, FinishedJob, Job, MAX_PAST, PendingKey, Reservation, Tally};
pub use kind::JobKind;
pub use learned_state::{MAX_NOTE_BYTES, Notes};
pub use node::{GpuUse, Node, RESTORED_MS};
pub use outbox::{MAX_MESSAGES, MAX_SUBSCRIBERS, Outbox};
pub use pending_cursor::Turns;
pub use ports::ports_of;
pub(crate) use queue::decayed;
pub use queue::{COUNTED_MS, Queue, USAGE_DECAY_STEP_MS, held_milligpu, milligpu_of};
pub use request_groups::Asked;
pub use request_groups::Request;
pub use restored::{DEFAULT_BUMP, MAX_BUMP, Orphan, OrphanTask, Restored};
pub use rollout::Rollout;
pub(crate) use service::replica_spec;
pub use service::{ReplicaOf, ServiceProgress};
pub use shape::NodeShape;
pub use speculation::{Speculation, Stake};
pub use submission_marks::KeyMarks;
pub use summary::{Concern, JobSummary, NodeSummary};
pub use table::{Change, Summarise, Table, Visiting, visits};
pub(crate) use time_shift::Shift;
pub(crate) use usage::Claim;

/// The cluster version from which on GPU time is accounted for.
const LEDGER_VERSION: u32 = 3;
/// Newest events kept in the state; older ones are forgotten.
pub const MAX_EVENTS: usize = 10_000;
/// Most entries of [`State::ended_usage`].
pub const MAX_ENDED_USAGE: usize = 1_024;
/// How long an idempotency key is remembered, in state time.
pub const KEY_WINDOW_MS: u64 = 600_000;
/// Most idempotency keys remembered; beyond it the oldest go first and keys as old as those are refused as expired.
pub const MAX_KEYS: usize = 1_000_000;

/// A remembered submission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submission {
    /// Hash of the payload.
    pub hash: u128,
    /// The job that it became.
    pub job: JobId,
}

/// Everything replicated.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct State {
    /// Drawn at bootstrap; 0 before.
    pub cluster_id: u64,
    /// Format that all masters can apply.
    pub cluster_version: u32,
    /// Where masters listen.
    #[serde(with = "persistent::map")]
    pub masters: OrdMap<MasterId, MasterInfo>,
    /// State time: never runs backwards, and is only set with all that is measured in it
    /// ([`Command::SetTime`](crate::Command::SetTime)).
    pub time_ms: u64,
    /// Id of the next job.
    pub next_job: u64,
    /// Attempts start above this epoch. A restored cluster raises it: what the old one started after the backup may still
    /// run under numbers that the backup does not know, and must not be taken for what starts now.
    pub epoch_floor: u32,
    /// Unfinished jobs.
    pub jobs: Table<JobId, Job>,
    /// Jobs that wait for resources, in the order of their turn. Derived from `jobs`.
    #[serde(skip)]
    pub pending: OrdSet<PendingKey>,
    /// Those of them whose first-come turn has come. Derived from `jobs`.
    #[serde(skip)]
    pub passed: OrdSet<PendingKey>,
    /// The same jobs by what they ask for. Derived from `jobs`.
    #[serde(skip)]
    pub lines: OrdMap<Asked, OrdSet<PendingKey>>,
    /// Jobs with a current attempt. Derived from `jobs`.
    #[serde(skip)]
    pub active: OrdSet<JobId>,
    /// All nodes ever seen and not removed.
    pub nodes: Table<NodeId, Node>,
    /// Node names. Derived from `nodes`.
    #[serde(skip)]
    pub node_ids: OrdMap<String, NodeId>,
    /// How many nodes there are of each shape, lost and draining ones included. Derived from `nodes`.
    #[serde(skip)]
    pub shapes: OrdMap<Arc<NodeShape>, u32>,
    /// GPUs kept for jobs whose evictions are under way.
    #[serde(with = "persistent::map")]
    pub reservations: OrdMap<JobId, Arc<Reservation>>,
    /// Idempotency keys; UUIDv7 keys sort by age.
    #[serde(with = "persistent::map")]
    pub submissions: OrdMap<u128, Submission>,
    /// Keys whose time is before this are refused as expired.
    pub keys_from_ms: u64,
    /// Finished jobs so far; the newest one's sequence number in the history.
    pub finished: u64,
    /// Finished jobs by outcome class: completed, failed, cancelled, timed out.
    pub finished_by_class: [u64; 4],
    /// Newest events, oldest first.
    #[serde(with = "persistent::vector")]
    pub events: Vector<Arc<Event>>,
    /// Sequence number of the next event.
    pub next_event: u64,
    /// Who was given a certificate, and whose is no longer good.
    pub certificates: Certificates,
    /// A broken invariant that stopped scheduling. Set by the replica that saw it, for itself: neither replicated nor
    /// read by [`apply`](crate::apply).
    #[serde(skip)]
    pub alarm: Option<String>,
    /// How GPUs and nodes are doing; nodes that there was never anything to say of have no record.
    #[serde(default)]
    pub health: Records,
    /// What jobs that are not over held, and for what; only of those that were ever placed.
    #[serde(default, with = "persistent::map")]
    pub accounts: OrdMap<JobId, Arc<Account>>,
    /// The same of all jobs, by hour.
    #[serde(default)]
    pub hours: Hours,
    /// Queues that have rules, by name; `default` is among them as soon as there is one.
    #[serde(default, with = "persistent::map")]
    pub queues: OrdMap<Arc<str>, Queue>,
    /// What jobs will ask for from their next attempt on, where it is not what they ask for now.
    #[serde(default, with = "persistent::map")]
    pub next_specs: OrdMap<JobId, Arc<JobSpec>>,
    /// What was seen of nodes since it is counted.
    #[serde(default, with = "persistent::map")]
    pub services: OrdMap<NodeId, Service>,
    /// Where checkpoints lie that nodes have on their own disks; only of jobs that may save there.
    #[serde(default, with = "persistent::map")]
    pub copies: OrdMap<CheckpointKey, Copies>,
    /// Where other nodes fetch them, `host:port`.
    #[serde(default, with = "persistent::map")]
    pub copy_stores: OrdMap<NodeId, Arc<str>>,
    /// How much say the learned policy has.
    #[serde(default)]
    pub rollout: Arc<Rollout>,
    /// Copies of tasks that take long, of current attempts.
    #[serde(default, with = "persistent::map")]
    pub speculations: OrdMap<(JobId, Rank), Arc<Speculation>>,
    /// When submissions were accepted, as far as keys are remembered for it.
    #[serde(default)]
    pub key_marks: KeyMarks,
    /// For how long nodes were lost, and who waits for one.
    #[serde(default)]
    pub away: Away,
    /// Jobs that did not end well, by the first of several in a row.
    #[serde(default, with = "persistent::map")]
    pub misses: OrdMap<JobId, Miss>,
    /// How jobs with smaller ids ended is no longer known.
    #[serde(default)]
    pub misses_from: u64,
    /// Elements of arrays that were cancelled before they became jobs.
    #[serde(default)]
    pub never_jobs: u64,
    /// Secrets by user and name.
    #[serde(default, with = "persistent::map")]
    pub secrets: OrdMap<(String, String), Arc<SealedSecret>>,
    /// The datasets that nodes have in their stores.
    #[serde(default, with = "persistent::map")]
    pub datasets: OrdMap<NodeId, Arc<BTreeSet<String>>>,
    /// Users for whom a node is kept, or once was.
    #[serde(default)]
    pub node_users: Arc<BTreeSet<String>>,
    /// Jobs that wait for their images. Derived from `jobs`.
    #[serde(skip)]
    pub importing: OrdSet<JobId>,
    /// Unfinished arrays. Derived from `jobs`.
    #[serde(skip)]
    pub arrays: OrdSet<JobId>,
    /// Who waits for a job. Derived from `jobs`.
    #[serde(skip)]
    pub followers: OrdMap<JobId, OrdSet<JobId>>,
    /// Jobs that go one at a time, by user and name. Derived from `jobs`.
    #[serde(skip)]
    pub singles: OrdMap<(String, String), OrdSet<JobId>>,
    /// Names of nodes that jobs ask for or will not have, and how often. Derived from `jobs`.
    #[serde(skip)]
    pub named: OrdMap<String, u32>,
    /// Where snapshots have [`Queue::terms`]. Empty outside the codec.
    #[serde(default, with = "persistent::map")]
    pub stored_terms: OrdMap<Arc<str>, Arc<QueueTerms>>,
    /// What policies have learned.
    #[serde(default)]
    pub notes: Notes,
    /// What the newest attempts that are over have used of their GPUs, oldest first: policies learn from it.
    #[serde(default, with = "persistent::vector")]
    pub ended_usage: Vector<Arc<(JobId, Usage)>>,
    /// Keys to services, by user and name.
    #[serde(default, with = "persistent::map")]
    pub keys: OrdMap<(String, String), Arc<berth_types::AccessKey>>,
    /// Services that are not over. Derived from `jobs`.
    #[serde(skip)]
    pub served: OrdMap<berth_types::ServiceName, OrdSet<JobId>>,
    /// Who is to be told of what, and what has yet to be sent.
    #[serde(default)]
    pub outbox: Outbox,
    /// Jobs with an attempt that regroups, or that may borrow GPUs. Derived from `jobs`.
    #[serde(skip)]
    pub resizable: OrdSet<JobId>,
    /// Reservations by name; some may be over.
    #[serde(default, with = "persistent::map")]
    pub windows: OrdMap<String, Arc<berth_types::Window>>,
    /// What users have had in attempts that are over, by queue and user; only of queues with fair share.
    #[serde(default, with = "persistent::map")]
    pub shares: OrdMap<(Arc<str>, String), Queue>,
    /// The jobs of pods, by UID. Derived from `jobs`.
    #[serde(skip)]
    pub pods: OrdMap<String, JobId>,
    /// What came after the backup from which the cluster was restored.
    #[serde(default)]
    pub restored: Restored,
    /// The scripts and environments of batch jobs.
    #[serde(default)]
    pub pieces: crate::script_payload::Pieces,
    /// Nodes that are to reboot, or do.
    #[serde(default, with = "persistent::map")]
    pub reboots: OrdMap<NodeId, crate::reboot::Reboot>,
    /// Names of removed nodes, which earlier attempts refer to. Their ids are not given again.
    #[serde(default, with = "persistent::map")]
    pub removed_nodes: OrdMap<NodeId, Arc<str>>,
    /// Teams and QOS.
    #[serde(default)]
    pub teams: crate::teams::Teams,
    /// Changes of masters, pools and batch splits that are in progress.
    #[serde(default)]
    pub operations: crate::operations::Operations,
    /// Deadlines, users and counts. Derived.
    #[serde(skip)]
    pub index: Indexes,
    /// The cluster version before the first job; 0 if that was below 18. A new default that could break a working site applies only to
    /// clusters that began with it.
    #[serde(default)]
    pub initial_version: u32,
    /// For users whose jobs have outlasted their `expected`: the recent mean of runtime over estimate, in percent.
    #[serde(default, with = "persistent::map")]
    pub overrun_percent: OrdMap<String, u64>,
}

/// Index into [`State::finished_by_class`].
pub fn outcome_class(outcome: Outcome) -> usize {
    match outcome {
        Outcome::Completed => 0,
        Outcome::Failed { .. } | Outcome::NodeLost | Outcome::Rejected => 1,
        Outcome::Cancelled => 2,
        Outcome::TimedOut => 3,
    }
}

impl State {
    /// A state before its first command.
    pub fn new() -> Self {
        Self {
            next_job: 1,
            next_event: 1,
            ..Self::default()
        }
    }

    /// The secrets of a user, by name.
    pub fn secrets_of<'a>(&'a self, user: &'a str) -> impl Iterator<Item = &'a SealedSecret> {
        let from = self.secrets.range((user.to_owned(), String::new())..);
        from.map(|(_, secret)| &**secret)
            .take_while(move |secret| secret.user == user)
    }

    /// The keys of a user, by name.
    pub fn keys_of<'a>(
        &'a self,
        user: &'a str,
    ) -> impl Iterator<Item = &'a berth_types::AccessKey> {
        let from = self.keys.range((user.to_owned(), String::new())..);
        from.map(|(_, key)| &**key)
            .take_while(move |key| key.user == user)
    }

    /// The queue by which a job goes, and its terms, if it has any.
    pub fn terms_of(&self, spec: &JobSpec) -> Option<(&str, &QueueTerms)> {
        self.terms_in(&spec.queue)
    }

    /// The same for the jobs that name this queue.
    pub fn terms_in(&self, queue: &str) -> Option<(&str, &QueueTerms)> {
        let (name, queue) = self
            .queues
            .get_key_value(queue)
            .or_else(|| self.queues.get_key_value(berth_types::DEFAULT_QUEUE))?;
        Some((name, queue.terms.as_deref()?))
    }

    /// An unfinished job.
    pub fn job(&self, job: JobId) -> Option<&Arc<Job>> {
        self.jobs.get(&job)
    }

    /// Jobs with a current attempt.
    pub fn active_jobs(&self) -> impl Iterator<Item = &Arc<Job>> {
        self.active.iter().filter_map(|id| self.jobs.get(id))
    }

    /// Tasks of a job's current attempt that hold resources on a node, by rank. Copies of others are not among them.
    pub fn tasks_on<'a>(
        &'a self,
        job: &'a Job,
        node: NodeId,
    ) -> impl Iterator<Item = &'a TaskRecord> + 'a {
        let ranks = self.nodes.get(&node).and_then(|n| n.jobs.get(&job.id));
        let attempt = job.attempt.as_deref();
        let tasks = ranks.into_iter().flatten().filter_map(move |rank| {
            let index = usize::try_from(rank.0).ok()?;
            attempt?.tasks.get(index)
        });
        tasks.filter(move |task| {
            let is_over = matches!(task.phase, TaskPhase::Ended { .. });
            task.placement.node == node && !is_over
        })
    }

    /// What a job's next attempt will ask for.
    pub fn next_spec<'a>(&'a self, job: &'a Job) -> &'a Arc<JobSpec> {
        self.next_specs.get(&job.id).unwrap_or(&job.spec)
    }

    /// The epoch of a job's next attempt; `None` if there is none left.
    pub fn next_epoch(&self, job: &Job) -> Option<Epoch> {
        job.epoch.0.max(self.epoch_floor).checked_add(1).map(Epoch)
    }

    /// A job without an attempt joins those that wait.
    pub(crate) fn join_pending(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get(&id) {
            let queue = self.queue_of(&job.spec).cloned();
            request_groups::join(&mut self.pending, &mut self.lines, job, queue);
            if job.delay.turn_ms.is_some() {
                self.passed.insert(job.pending_key());
            }
        }
    }

    /// A job waits no more.
    pub(crate) fn leave_pending(&mut self, id: JobId) {
        if let Some(job) = self.jobs.get(&id) {
            let queue = self.queue_of(&job.spec).cloned();
            request_groups::leave(&mut self.pending, &mut self.lines, job, queue);
            if job.delay.turn_ms.is_some() {
                self.passed.remove(&job.pending_key());
            }
        }
    }

    /// True once every master keeps a ledger.
    pub(crate) fn keeps_ledger(&self) -> bool {
        self.cluster_version >= LEDGER_VERSION
    }

    /// The name of a node, also of a removed one.
    pub fn name_of_node(&self, node: NodeId) -> Option<&str> {
        let known = self.nodes.get(&node).map(|known| known.name());
        known.or_else(|| self.removed_nodes.get(&node).map(AsRef::as_ref))
    }

    /// The greatest id that a node was given; 0 before the first.
    pub fn newest_node(&self) -> u32 {
        let present = self.nodes.get_max().map(|(id, _)| id.0);
        let removed = self.removed_nodes.get_max().map(|(id, _)| id.0);
        present.max(removed).unwrap_or(0)
    }

    /// A node by name.
    pub fn node_named(&self, name: &str) -> Option<&Arc<Node>> {
        self.node_ids.get(name).and_then(|id| self.nodes.get(id))
    }
}
