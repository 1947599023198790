//! Discovers orphans after a restore: tasks that agents run but the backup lacks.
//!
//! ```text
//! unknown task in an inventory --describe--> described --RecordOrphans--> recorded
//!     --all nodes heard--> its end may be recorded
//! ```
//! Nothing is planned until every node is accounted for: a job that waits in the backup may run already, on GPUs that
//! look free.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::TaskEvent;
use berth_state::command::{Command, RELEASE_0_5};
use berth_state::{Node, RESTORE_GRACE_MS, State};
use berth_types::job::{MAX_ITEMS, MAX_NAME_LEN};
use berth_types::orphan::TaskDescription;
use berth_types::{NodeId, TaskInventory, TaskKey};

use super::personal_nodes::is_foreign_job;
use super::session::NodeSession;
use super::task_validity::is_abandoned;
use crate::Effect;
use crate::leader::Leader;

/// Older agents send no descriptions. After this timeout, their tasks are assumed to hold all of the node's GPUs.
const DESCRIBE_TIMEOUT_MS: u64 = 5_000;
/// The wait for nodes that joined after the backup. Their agents try to connect several times within it.
const NEW_NODE_WAIT_MS: u64 = 2_000;
/// Keeps a command below the size limit of a log entry, even with the longest names.
const TASKS_PER_COMMAND: usize = 100;
const MAX_LISTED_NODES: usize = 4;

/// The leader's progress in collecting task inventories after a restore.
#[derive(Default)]
pub(super) struct OrphanCensus {
    /// Nodes of the backup that have not reported to this leader.
    pub(super) unreported: BTreeSet<NodeId>,
    /// When this leader began the census.
    since_ms: u64,
    /// True for the first [`NEW_NODE_WAIT_MS`] of a census.
    awaits_new_nodes: bool,
    /// Orphans that are not in the log yet, by session.
    unrecorded: BTreeMap<u64, UnrecordedOrphans>,
    /// Orphans' exits and checkpoints, with their sessions, deferred until the log can accept them.
    deferred: Vec<(u64, TaskEvent)>,
}

struct UnrecordedOrphans {
    /// `None` until the agent has described the task.
    tasks: BTreeMap<TaskKey, Option<TaskDescription>>,
    requested_ms: u64,
    is_proposed: bool,
}

impl OrphanCensus {
    pub(super) fn new(state: &State, now_ms: u64) -> Self {
        let awaited = state
            .nodes
            .values()
            .filter(|node| node.is_in_restore_grace(now_ms));
        let unreported = BTreeSet::from_iter(awaited.map(|node| node.id));
        Self {
            awaits_new_nodes: !unreported.is_empty(),
            unreported,
            since_ms: now_ms,
            ..Self::default()
        }
    }

    fn is_open(&self) -> bool {
        self.awaits_new_nodes || !self.unreported.is_empty() || !self.unrecorded.is_empty()
    }
}

impl Leader<'_> {
    /// True while tasks may run that the state does not know.
    pub(crate) fn awaits_inventories(&self) -> bool {
        self.agents.census.is_open()
    }

    /// The first few nodes that have not reported since the restore.
    pub(crate) fn unreported_nodes(&self) -> Vec<&str> {
        let ids = self.agents.census.unreported.iter();
        let names = ids.filter_map(|id| Some(self.state.nodes.get(id)?.name()));
        names.take(MAX_LISTED_NODES).collect()
    }

    /// Asks a newly connected agent about its tasks that may be orphans.
    pub(super) fn find_orphans(&mut self, id: u64) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        let state = self.state;
        let census = &mut self.agents.census;
        if let Some(node) = session.node {
            census.unreported.remove(&node);
        }
        let is_recorded = |key: TaskKey| {
            session
                .node
                .is_some_and(|node| state.orphan_task(node, key).is_some())
        };
        let keys = session.tasks.iter().copied();
        session.outbox.describe = keys
            .filter(|key| state.may_be_orphan(key.job, key.epoch) && !is_recorded(*key))
            .filter(|key| !is_foreign_job(state, &session.spec, key.job))
            .collect();
        if !session.outbox.describe.is_empty() {
            session.has_unrecorded_orphans = true;
            let keys = session.outbox.describe.iter();
            let orphans = UnrecordedOrphans {
                tasks: keys.map(|key| (*key, None)).collect(),
                requested_ms: self.now_ms,
                is_proposed: false,
            };
            census.unrecorded.insert(id, orphans);
        }
    }

    pub(super) fn on_described(&mut self, id: u64, mut task: TaskDescription) {
        let pending = self.agents.census.unrecorded.get_mut(&id);
        if let Some(slot) = pending.and_then(|pending| pending.tasks.get_mut(&task.key)) {
            // Bound what the agent sent, since it goes into the log.
            for name in [&mut task.job_name, &mut task.user] {
                name.truncate(name.floor_char_boundary(MAX_NAME_LEN));
            }
            task.gpus.truncate(MAX_ITEMS);
            task.ports.truncate(MAX_ITEMS);
            // Older masters do not know about orphans' ports.
            if self.state.cluster_version < RELEASE_0_5 {
                task.ports.clear();
            }
            *slot = Some(task);
        }
    }

    /// Returns the event unless it has to wait. An orphan must not end while other nodes may have more of its tasks.
    pub(super) fn defer_for_orphan(&mut self, id: u64, event: TaskEvent) -> Option<TaskEvent> {
        let census = &mut self.agents.census;
        let must_defer = match &event {
            TaskEvent::State(key, TaskInventory::Ended(_)) => {
                census.is_open() && self.state.may_be_orphan(key.job, key.epoch)
            }
            TaskEvent::CheckpointVerified { .. } | TaskEvent::ShardVerified(_) => {
                census.unrecorded.contains_key(&id)
            }
            _ => false,
        };
        if !must_defer {
            return Some(event);
        }
        let entry = (id, event);
        if !census.deferred.contains(&entry) {
            census.deferred.push(entry);
        }
        None
    }

    /// Proposes the orphans that agents have described, and processes deferred events.
    pub(crate) fn advance_census(&mut self) {
        let census = &mut self.agents.census;
        let sessions = &self.agents.sessions;
        census.awaits_new_nodes &= self.now_ms < census.since_ms + NEW_NODE_WAIT_MS;
        let is_in_grace = self.now_ms < census.since_ms + RESTORE_GRACE_MS;
        // A lost or drained node is not waited for.
        census.unreported.retain(|id| {
            let node = self.state.nodes.get(id);
            is_in_grace && node.is_some_and(|node| node.drain.is_none() && !node.lost)
        });
        census.unrecorded.retain(|id, _| sessions.contains_key(id));
        census.deferred.retain(|(id, _)| sessions.contains_key(id));
        self.propose_orphans();

        // Exits wait for the end of the census. A checkpoint is deferred again if it is still too early.
        let is_open = self.awaits_inventories();
        let is_due =
            |(_, event): &mut (u64, TaskEvent)| !is_open || !matches!(event, TaskEvent::State(..));
        let due: Vec<_> = self.agents.census.deferred.extract_if(.., is_due).collect();
        for (id, event) in due {
            self.process_events(id, vec![event]);
        }
    }

    fn propose_orphans(&mut self) {
        for (id, pending) in &mut self.agents.census.unrecorded {
            let is_due = pending.tasks.values().all(Option::is_some)
                || self.now_ms >= pending.requested_ms + DESCRIBE_TIMEOUT_MS;
            if !is_due || pending.is_proposed {
                continue;
            }
            let session = &self.agents.sessions[id];
            let Some(node) = session.node else { continue };
            pending.is_proposed = true;
            let placeholder = |key| TaskDescription {
                key,
                gpus: (0..).take(session.spec.gpus.len()).collect(),
                independent: true,
                ..TaskDescription::default()
            };
            let tasks: Vec<_> = pending
                .tasks
                .iter()
                .map(|(key, task)| task.clone().unwrap_or_else(|| placeholder(*key)))
                .collect();
            for chunk in tasks.chunks(TASKS_PER_COMMAND) {
                self.proposals
                    .push(Command::RecordOrphans(node, chunk.to_vec()), None);
            }
        }
    }

    /// Lets the node launch tasks again, once all its orphans are in the log.
    pub(crate) fn on_orphans_recorded(
        &mut self,
        node: NodeId,
        tasks: &[TaskDescription],
        out: &mut Vec<Effect>,
    ) {
        let Some(&id) = self.agents.session_by_node.get(&node) else {
            return;
        };
        let Some(pending) = self.agents.census.unrecorded.get_mut(&id) else {
            return;
        };
        for task in tasks {
            pending.tasks.remove(&task.key);
        }
        if !pending.tasks.is_empty() {
            return;
        }

        self.agents.census.unrecorded.remove(&id);
        self.agents.dirty_nodes.insert(node);
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        session.has_unrecorded_orphans = false;
        let mut live = session.tasks.difference(&session.ended);
        if live.any(|key| !session.stale.contains(key) && is_abandoned(self.state, node, *key)) {
            // The agent reconnects, and those tasks are then found stale in its inventory and stopped.
            let name = session.spec.name.clone();
            let reason = "later attempts have superseded tasks of this node";
            self.close_session_of(&name, reason, out);
        }
    }
}

/// Adds tombstones for the node's orphans that must stop. Returns whether any were added.
pub(super) fn queue_stops(state: &State, node: &Node, session: &mut NodeSession) -> bool {
    let mut added = false;
    for key in &node.orphans {
        let orphan = state.restored.orphans.get(&key.job);
        if orphan.is_some_and(|orphan| orphan.is_stopping) {
            added |= session.queue_tombstone(key.job, key.epoch);
        }
    }
    added
}
