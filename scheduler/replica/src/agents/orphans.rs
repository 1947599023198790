//! After a restore: what agents run that the backup lacks.
//!
//! ```text
//! unknown task in an inventory --describe--> described --RecordOrphans--> recorded --all nodes heard--> its end may be recorded
//! ```
//! Nothing is planned until every node is accounted for: a job that waits in the backup may run already, on GPUs that look free.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::{TaskEvent, Tombstone};
use berth_state::command::Command;
use berth_state::{Node, RESTORED_MS, State};
use berth_types::orphan::TaskDescription;
use berth_types::{NodeId, TaskInventory, TaskKey};

use super::session::Session;
use super::task_validity::is_given_up;
use crate::Effect;
use crate::leader::Leader;

/// An agent of an older release describes nothing. After so long, its tasks are taken to hold all of its GPUs.
const DESCRIBE_MS: u64 = 5_000;
/// Nodes that joined after the backup are on no list. Their agents dial several times within this.
const NEWCOMERS_MS: u64 = 2_000;
/// Keeps a command below the size of an entry, also with the longest names.
const TASKS_PER_COMMAND: usize = 100;

/// What a leader has yet to learn.
#[derive(Default)]
pub(super) struct Census {
    /// Nodes of the backup that have not reported to this leader.
    pub(super) unheard: BTreeSet<NodeId>,
    since_ms: u64,
    awaits_newcomers: bool,
    /// By session.
    unrecorded: BTreeMap<u64, Unrecorded>,
    /// Ends and checkpoints of orphans, by session, that wait until the log can take them.
    deferred: Vec<(u64, TaskEvent)>,
}

struct Unrecorded {
    tasks: BTreeMap<TaskKey, Option<TaskDescription>>,
    asked_ms: u64,
    is_proposed: bool,
}

impl Census {
    pub(super) fn new(state: &State, now_ms: u64) -> Self {
        let awaited = state.nodes.values().filter(|node| node.is_awaited(now_ms));
        let unheard = BTreeSet::from_iter(awaited.map(|node| node.id));
        Self {
            awaits_newcomers: !unheard.is_empty(),
            unheard,
            since_ms: now_ms,
            ..Self::default()
        }
    }

    fn is_open(&self) -> bool {
        self.awaits_newcomers || !self.unheard.is_empty() || !self.unrecorded.is_empty()
    }
}

impl Leader<'_> {
    /// True while tasks may run that the state does not know.
    pub(crate) fn awaits_inventories(&self) -> bool {
        self.agents.census.is_open()
    }

    /// The first nodes that have not reported since the restore.
    pub(crate) fn unheard_nodes(&self) -> Vec<&str> {
        let nodes = self
            .agents
            .census
            .unheard
            .iter()
            .filter_map(|id| self.state.nodes.get(id));
        nodes.map(|node| node.name()).take(4).collect()
    }

    /// Asks a newly connected agent about its tasks that may be orphans.
    pub(super) fn find_orphans(&mut self, id: u64) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        let (state, census) = (self.state, &mut self.agents.census);
        if let Some(node) = session.node {
            census.unheard.remove(&node);
        }
        let is_recorded = |key: TaskKey| {
            session
                .node
                .is_some_and(|node| state.orphan_task(node, key).is_some())
        };
        let keys = session.known.iter().copied();
        session.out.describe = keys
            .filter(|key| state.may_be_orphan(key.job, key.epoch) && !is_recorded(*key))
            .collect();
        if !session.out.describe.is_empty() {
            session.has_unrecorded = true;
            let tasks = session
                .out
                .describe
                .iter()
                .map(|key| (*key, None))
                .collect();
            census.unrecorded.insert(
                id,
                Unrecorded {
                    tasks,
                    asked_ms: self.now_ms,
                    is_proposed: false,
                },
            );
        }
    }

    pub(super) fn on_described(&mut self, id: u64, mut task: TaskDescription) {
        let asked = self.agents.census.unrecorded.get_mut(&id);
        if let Some(slot) = asked.and_then(|asked| asked.tasks.get_mut(&task.key)) {
            for name in [&mut task.job_name, &mut task.user] {
                name.truncate(name.floor_char_boundary(berth_types::job::MAX_NAME_LEN));
            }
            task.gpus.truncate(berth_types::job::MAX_ITEMS);
            task.ports.truncate(berth_types::job::MAX_ITEMS);
            if self.state.cluster_version < berth_state::command::RELEASE_0_5 {
                task.ports.clear();
            }
            *slot = Some(task);
        }
    }

    /// Returns the event unless it has to wait. An orphan must not end while other nodes may have more of its tasks.
    pub(super) fn defer_for_orphan(&mut self, id: u64, event: TaskEvent) -> Option<TaskEvent> {
        let census = &mut self.agents.census;
        let waits = match &event {
            TaskEvent::State(key, TaskInventory::Ended(_)) => {
                census.is_open() && self.state.may_be_orphan(key.job, key.epoch)
            }
            TaskEvent::CheckpointVerified { .. } => census.unrecorded.contains_key(&id),
            _ => false,
        };
        if !waits {
            return Some(event);
        }
        let entry = (id, event);
        if !census.deferred.contains(&entry) {
            census.deferred.push(entry);
        }
        None
    }

    /// Proposes what agents have described, and takes up the events that have waited.
    pub(crate) fn take_census(&mut self) {
        let (census, sessions) = (&mut self.agents.census, &self.agents.sessions);
        census.awaits_newcomers &= self.now_ms < census.since_ms + NEWCOMERS_MS;
        let is_expected = |node: &NodeId| {
            self.state
                .nodes
                .get(node)
                .is_some_and(|node| node.drain.is_none() && !node.lost)
        };
        census
            .unheard
            .retain(|node| self.now_ms < census.since_ms + RESTORED_MS && is_expected(node));
        census.unrecorded.retain(|id, _| sessions.contains_key(id));
        census.deferred.retain(|(id, _)| sessions.contains_key(id));
        for (id, asked) in &mut census.unrecorded {
            let is_due = asked.tasks.values().all(Option::is_some)
                || self.now_ms >= asked.asked_ms + DESCRIBE_MS;
            let session = &sessions[id];
            let Some(node) = session.node.filter(|_| is_due && !asked.is_proposed) else {
                continue;
            };
            asked.is_proposed = true;
            let unknown = |key| TaskDescription {
                key,
                gpus: (0..).take(session.spec.gpus.len()).collect(),
                independent: true,
                ..TaskDescription::default()
            };
            let tasks = Vec::from_iter(
                asked
                    .tasks
                    .iter()
                    .map(|(key, task)| task.clone().unwrap_or_else(|| unknown(*key))),
            );
            for part in tasks.chunks(TASKS_PER_COMMAND) {
                self.proposals
                    .push(Command::RecordOrphans(node, part.to_vec()), None);
            }
        }
        let is_open = census.is_open();
        let is_due =
            |(_, event): &mut (u64, TaskEvent)| !is_open || !matches!(event, TaskEvent::State(..));
        for (id, event) in Vec::from_iter(census.deferred.extract_if(.., is_due)) {
            self.take_events(id, vec![event]);
        }
    }

    pub(crate) fn on_orphans_recorded(
        &mut self,
        node: NodeId,
        tasks: &[TaskDescription],
        out: &mut Vec<Effect>,
    ) -> Option<()> {
        let id = *self.agents.by_node.get(&node)?;
        let asked = self.agents.census.unrecorded.get_mut(&id)?;
        for task in tasks {
            asked.tasks.remove(&task.key);
        }
        asked.tasks.is_empty().then_some(())?;
        self.agents.census.unrecorded.remove(&id);
        self.agents.touched.insert(node);
        let session = self.agents.sessions.get_mut(&id)?;
        session.has_unrecorded = false;
        let mut live = session.known.difference(&session.ended);
        if live.any(|key| !session.stale.contains(key) && is_given_up(self.state, node, *key)) {
            let name = session.spec.name.clone();
            self.close_session_of(
                &name,
                "later attempts have superseded tasks of this node",
                out,
            );
        }
        Some(())
    }
}

/// Has the orphans on a node stopped that are to end. True if that is news to the session.
pub(super) fn stop(state: &State, node: &Node, session: &mut Session) -> bool {
    let before = session.out.stop.len();
    for key in &node.orphans {
        let tombstone = Tombstone {
            job: key.job,
            through: key.epoch,
        };
        let stops = state
            .restored
            .orphans
            .get(&key.job)
            .is_some_and(|orphan| orphan.stops);
        if stops && session.told_to_stop.insert(tombstone) {
            session.out.stop.push(tombstone);
        }
    }
    session.out.stop.len() > before
}
