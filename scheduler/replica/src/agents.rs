//! The leader's conversations with agents: who is in contact, what each has, and what it must be told.
//!
//! ```text
//! connected --inventory has tasks that must not run--> told to stop them --all gone--> registered (if new, lost, changed)
//!     `------nothing stale------------------------------------------------------------^
//! registered node silent for node_timeout --> MarkNodeLost --> (fence) lease + margin --> FenceNode
//!                                                         `--> (restart) while waiting is cheaper --> ExpireAttempt
//! ```
//! What an agent must be told is always derived from the replicated state and from what this session was told before, so
//! a new session or a new leader needs no memory. A task that the state does not know is never stopped: an empty or
//! restored master kills nothing, and records what it finds (`orphans`).
//!
//! Each side of a conversation is one file: `session` (who is connected, and registrations), `reports` (what agents say),
//! `directives` (what they are told), `notices` (evictions that wait for a checkpoint), `intervals` (how often to save),
//! `copies` (who keeps a copy of that),
//! `health` (what they say of their GPUs), `silence` (nodes that say nothing), `host` (what nodes say of themselves, and
//! their reboots), `namesakes` (two machines with one name), `pace`
//! (how their tasks get on), `usage` (what they use), `readiness` (whether replicas serve), `generations` (attempts that regroup),
//! `standbys` (what nodes make ready), `speculation` (copies of tasks that take long), `verdict` (what the state says of their tasks).

mod checkpoint_copies;
mod checkpoint_intervals;
mod directives;
mod epilogs;
mod eviction_notices;
mod generations;
mod health;
mod host;
mod liveness;
mod metrics;
mod name_conflicts;
mod orphans;
mod pod_usage;
mod readiness;
mod reports;
mod session;
mod speculation;
mod standbys;
mod step_rate;
mod task_validity;
mod timers;
mod usage;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::{JobId, NodeId, Progress, TaskInventory, TaskKey};
use imbl::OrdMap;

use berth_planner::estimate::{Insights, Reported};
use berth_state::command::{Command, CopyNote};
use berth_state::health::{Telemetry, Watch};
use berth_state::{Changes, State};
use checkpoint_copies::Copying;
use checkpoint_intervals::Intervals;
use eviction_notices::Notices;
use liveness::Patience;
pub(super) use session::Hello;
use session::Session;
use step_rate::Paces;
use timers::Timers;

pub(super) use eviction_notices::saves_first;
pub(super) use host::{by_operator, is_by_check};
pub(super) use view::AgentsView;

/// Keeps a command well below the size of an entry.
const MAX_TASKS_PER_COMMAND: usize = 400;

/// What a leader knows about agents.
#[derive(Default)]
pub(super) struct Agents {
    sessions: BTreeMap<u64, Session>,
    /// Their numbers by the names of their nodes.
    named: BTreeMap<String, BTreeSet<u64>>,
    by_node: BTreeMap<NodeId, u64>,
    /// How the nodes of `by_node` isolate tasks.
    connected: OrdMap<NodeId, Arc<berth_types::Isolation>>,
    heard_ms: BTreeMap<NodeId, u64>,
    /// When each node may have to be marked lost or fenced, at the earliest.
    silences: Timers<NodeId>,
    /// When the last directive was sent. It renews the lease also of a node whose answers do not arrive.
    renewed_ms: BTreeMap<NodeId, u64>,
    dirty: BTreeSet<u64>,
    touched: BTreeSet<NodeId>,
    /// Reports to be proposed, by node.
    reports: BTreeMap<NodeId, Vec<(TaskKey, TaskInventory)>>,
    /// Nodes whose loss or fencing is being proposed.
    marking: BTreeSet<NodeId>,
    progress: OrdMap<JobId, (berth_types::Epoch, Progress)>,
    progress_changed: BTreeSet<JobId>,
    /// The nodes that run the epilog of a job's current attempt.
    epilogs: OrdMap<JobId, imbl::OrdSet<NodeId>>,
    meters: OrdMap<JobId, Arc<usage::Meter>>,
    tenants: BTreeMap<NodeId, BTreeMap<u16, pod_usage::Tenant>>,
    figures: metrics::Figures,
    /// What GPUs showed before, to see what changes.
    watches: BTreeMap<NodeId, Watch>,
    telemetry: Telemetry,
    paces: Paces,
    reported: Reported,
    notices: Notices,
    intervals: Intervals,
    copying: Copying,
    patience: Patience,
    searches: speculation::Searches,
    census: orphans::Census,
    generations: generations::Generations,
    standbys: standbys::Standbys,
    namesakes: name_conflicts::Namesakes,
    /// When each kind of warning about a node was last proposed.
    warned_ms: BTreeMap<(NodeId, &'static str), u64>,
    /// When reboots were last looked at.
    reboots_ms: u64,
}

impl Agents {
    pub(super) fn new(state: &State, now_ms: u64) -> Self {
        // Nobody has reported to this leader yet: every node gets the full timeout to do so, and more after a restore.
        let known = (state.nodes.values()).filter(|node| !node.is_awaited(now_ms));
        let mut silences = Timers::default();
        state.nodes.keys().for_each(|node| silences.wake(*node));
        Agents {
            silences,
            heard_ms: known.map(|node| (node.id, now_ms)).collect(),
            reported: Reported::new(now_ms),
            census: orphans::Census::new(state, now_ms),
            ..Agents::default()
        }
    }

    pub(super) fn is_connected(&self, node: NodeId) -> bool {
        self.by_node.contains_key(&node)
    }

    /// Newest readings.
    pub(super) fn telemetry(&self) -> &Telemetry {
        &self.telemetry
    }

    /// What policies may know of jobs from their reports.
    pub(super) fn insights(&mut self, state: &State, now_ms: u64) -> Insights {
        self.reported.insights(now_ms, state)
    }

    pub(super) fn progress(&self, job: JobId, epoch: berth_types::Epoch) -> Option<Progress> {
        self.progress
            .get(&job)
            .filter(|(of, _)| *of == epoch)
            .map(|(_, progress)| *progress)
    }

    /// The desired tasks of these nodes have changed.
    pub(super) fn touch(&mut self, nodes: &BTreeSet<NodeId>) {
        self.touched.extend(nodes);
    }

    /// The same of the nodes of a job.
    pub(super) fn touch_job(&mut self, state: &State, job: JobId) {
        let attempt = state.job(job).and_then(|job| job.attempt.as_ref());
        let tasks = attempt.into_iter().flat_map(|attempt| &attempt.tasks);
        self.touched.extend(tasks.map(|task| task.placement.node));
    }

    /// The masters have changed, or more nodes are revoked: every agent is told, so that it finds a leader even when all that
    /// it was configured with are gone, and gives nothing to nodes that do not belong here any more.
    pub(super) fn tell_peers(&mut self) {
        for (id, session) in &mut self.sessions {
            session.peers_due = true;
            self.dirty.insert(*id);
        }
    }

    /// For which node a session speaks, once that is registered.
    fn node_of(&self, session: u64) -> Option<NodeId> {
        self.sessions.get(&session)?.node
    }

    fn of_node(&mut self, node: NodeId) -> Option<(u64, &mut Session)> {
        let id = *self.by_node.get(&node)?;
        self.sessions.get_mut(&id).map(|session| (id, session))
    }

    /// The log has these ends: the agent may forget them.
    fn on_recorded(&mut self, state: &State, node: NodeId, tasks: &[(TaskKey, TaskInventory)]) {
        let record = state.nodes.get(&node);
        let has_others = |key: &TaskKey| {
            let is_current = state.job(key.job).is_some_and(|job| job.epoch == key.epoch);
            is_current && record.is_some_and(|node| node.jobs.contains_key(&key.job))
        };
        let Some((id, session)) = self.of_node(node) else {
            return;
        };
        for (key, inventory) in tasks {
            if matches!(inventory, TaskInventory::Ended(_)) {
                session.known.remove(key);
                session.ended.remove(key);
                session.checking.remove(key);
                session.out.forget.push(*key);
                if !has_others(key) {
                    let attempt = (key.job, key.epoch);
                    session.intervals.remove(&attempt);
                    session.signals.remove(&attempt);
                    session.delivered.remove(&attempt);
                    session.on_notice.remove(&attempt);
                    session.launched.remove(&attempt);
                    session.generations.remove(&key.job);
                }
            }
        }
        self.dirty.insert(id);
    }

    /// Wakes what depends on the records that an entry has changed, and forgets attempts and jobs that are over.
    pub(super) fn on_changes(&mut self, changes: &Changes) {
        for change in &changes.nodes {
            if change.after.is_none() {
                self.watches.remove(&change.id);
                self.telemetry.remove(&change.id);
            }
            if change.before.as_ref().map(|node| node.state)
                != change.after.as_ref().map(|node| node.state)
            {
                self.silences.wake(change.id);
            }
        }
        for change in &changes.jobs {
            let Some(before) = &change.before else {
                continue;
            };
            let job = change.id;
            self.paces.on_job_changed(job);
            self.generations.on_job_changed(job);
            if before.attempt != change.after.as_ref().and_then(|after| after.attempt) {
                self.reported.on_attempt_changed(job);
                self.intervals
                    .forget(job, before.attempt.unwrap_or_default());
                self.meters.remove(&job);
                self.epilogs.remove(&job);
            }
            if change.after.is_none() {
                self.reported.forget(job);
                self.paces.forget(job);
                self.notices.forget(job);
                self.standbys.forget(job);
                self.progress.remove(&job);
                self.figures.remove(&job);
            }
        }
    }

    /// A committed command, at the leader: what agents learn from it.
    pub(super) fn on_committed(&mut self, state: &State, command: &Command, now_ms: u64) {
        match command {
            Command::RecordTasks { node, tasks } => {
                self.on_recorded(state, *node, tasks);
                for (key, inventory) in tasks {
                    let own = state.job(key.job).and_then(|job| job.generation());
                    let was_let_go = own.is_some_and(|own| own.position(key.rank).is_none());
                    let is_asked = state.job(key.job).is_some_and(|job| job.is_asked_to_save());
                    if matches!(inventory, TaskInventory::Ended(_)) && !was_let_go && !is_asked {
                        self.end_notice(state, key.job, key.epoch);
                    }
                }
            }
            Command::RecordCheckpoint {
                job,
                record,
                trains_on,
            } => {
                // One that is still asked has only repeated an earlier report.
                if !state.job(*job).is_some_and(|job| job.is_asked_to_save()) {
                    self.on_saved(state, *job, record.epoch, now_ms);
                    if !trains_on {
                        self.end_notice(state, *job, record.epoch);
                    }
                }
                let attempt = state.job(*job).and_then(|job| job.attempt.as_ref());
                let tasks = attempt
                    .filter(|a| a.epoch == record.epoch)
                    .map(|a| a.tasks.as_slice())
                    .unwrap_or_default();
                let copies = state.speculations_of(*job).map(|(_, copy)| &copy.task);
                let nodes = tasks.iter().chain(copies).map(|t| t.placement.node);
                let orphan = state.restored.orphans.get(job).into_iter();
                let nodes = nodes
                    .chain(orphan.flat_map(|orphan| orphan.tasks.values().map(|task| task.node())));
                for node in nodes.collect::<BTreeSet<_>>() {
                    let Some((id, session)) = self.of_node(node) else {
                        continue;
                    };
                    session
                        .out
                        .checkpoints_recorded
                        .push((*job, record.epoch, record.step));
                    self.dirty.insert(id);
                }
            }
            Command::RecordCopy {
                note: CopyNote::Written(key) | CopyNote::Copied(key) | CopyNote::Lost(key),
                ..
            } => self.copying.look_at(key.job),
            Command::ApplyPlan { bundles, .. } => self.on_plan(state, bundles, now_ms),
            Command::WithdrawEviction { job, epoch } => self.forget_notice(state, *job, *epoch),
            Command::Regroup(order) => self.generations.look_at(order.job),
            Command::RegisterNode { spec, .. } => self.trim_readings(state, &spec.name),
            Command::MarkNodeLost { node, .. } | Command::FenceNode { node, .. } => {
                self.marking.remove(node);
                self.silences.wake(*node);
            }
            _ => {}
        }
    }
}
