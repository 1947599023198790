//! Connections of agents: which one speaks for a node, its registration, and its end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_agent_protocol::{AgentReport, Directive, Tombstone};
use berth_types::Counts;
use berth_types::job_rules::RELEASE_0_3;
use berth_types::{
    Admission, CopyStore, Epoch, HealthCheck, HostReport, JobId, MasterInfo, NodeId, NodeSpec,
    TaskKey,
};

use super::Agents;
use super::task_validity::is_given_up;
use crate::leader::Leader;
use crate::{Effect, Replica};
use berth_state::Node;
use berth_state::codec::{self, Layout};
use berth_state::command::{Command, REQUESTS_SINCE, SETUP_SINCE};

/// One connection.
pub(super) struct Session {
    pub(super) spec: Arc<NodeSpec>,
    pub(super) incarnation: u64,
    /// See [`Input::AgentConnected`](crate::Input::AgentConnected).
    machine: u64,
    /// Known once the node is registered.
    pub(super) node: Option<NodeId>,
    /// Most tasks that the agent holds.
    pub(super) most_tasks: u32,
    /// Tasks that the agent has, as far as this session said or heard.
    pub(super) known: BTreeSet<TaskKey>,
    /// Those of them that have ended.
    pub(super) ended: BTreeSet<TaskKey>,
    /// Tasks that are more than it holds.
    pub(super) surplus: Vec<TaskKey>,
    /// Live tasks that must end before the node may be used (again).
    pub(super) stale: BTreeSet<TaskKey>,
    /// Attempts of which it knows every task that it is to run.
    pub(super) launched: BTreeSet<(JobId, Epoch)>,
    pub(super) told_to_stop: BTreeSet<Tombstone>,
    /// Tasks that it was told to stop by themselves.
    pub(super) told_to_stop_alone: BTreeSet<TaskKey>,
    /// Attempts that it was told will be stopped.
    pub(super) on_notice: BTreeSet<(JobId, Epoch)>,
    /// Checkpoint intervals that it was told.
    pub(super) intervals: BTreeMap<(JobId, Epoch), u64>,
    /// When signals are due, as it was told.
    pub(super) signals: BTreeMap<(JobId, Epoch), u64>,
    /// The newest signal of people that it was told.
    pub(super) delivered: BTreeMap<(JobId, Epoch), u32>,
    /// Tasks that it was told to check; true for those of roles whose last answer was no.
    pub(super) checking: BTreeMap<TaskKey, bool>,
    /// The newest generations that it was told.
    pub(super) generations: BTreeMap<JobId, berth_types::GenerationOrder>,
    /// Jobs that it has a standby for, or was told to.
    pub(super) standbys: BTreeMap<JobId, super::standbys::Told>,
    /// Those for which it is ready. An agent that knows no standbys says nothing.
    pub(super) ready_for: Option<BTreeSet<JobId>>,
    pub(super) told_checks: BTreeSet<HealthCheck>,
    /// The agent has not been told where the masters are and which nodes are revoked, or that has changed since.
    pub(super) peers_due: bool,
    pub(super) out: Directive,
    pub(super) answer_due: bool,
    pub(super) sent_ms: u64,
    pub(super) registering: bool,
    /// It has orphans that the log has yet to record.
    pub(super) has_unrecorded: bool,
    /// What the node says of itself, if it has.
    pub(super) host: Option<HostReport>,
    /// What it keeps of other nodes' checkpoints, if it has said so.
    pub(super) copy_store: Option<CopyStore>,
    /// All its GPUs answer, as far as this session has told.
    pub(super) gpus_answer: bool,
}

impl Session {
    fn new(hello: &Hello, node: Option<NodeId>) -> Self {
        Session {
            spec: Arc::clone(&hello.spec),
            machine: hello.machine,
            incarnation: hello.incarnation,
            node,
            most_tasks: hello.most_tasks,
            known: BTreeSet::new(),
            ended: BTreeSet::new(),
            surplus: Vec::new(),
            stale: BTreeSet::new(),
            launched: BTreeSet::new(),
            told_to_stop: BTreeSet::new(),
            told_to_stop_alone: BTreeSet::new(),
            on_notice: BTreeSet::new(),
            intervals: BTreeMap::new(),
            signals: BTreeMap::new(),
            delivered: BTreeMap::new(),
            told_checks: BTreeSet::new(),
            peers_due: true,
            out: Directive::default(),
            answer_due: true,
            sent_ms: 0,
            registering: false,
            has_unrecorded: false,
            host: None,
            copy_store: None,
            gpus_answer: hello.spec.simulated_gpus || hello.spec.gpus.is_empty(),
            checking: BTreeMap::new(),
            generations: BTreeMap::new(),
            standbys: BTreeMap::new(),
            ready_for: None,
        }
    }
}

/// An agent's first words.
pub(crate) struct Hello {
    pub(crate) spec: Arc<NodeSpec>,
    pub(crate) incarnation: u64,
    pub(crate) cluster_id: u64,
    pub(crate) inventory: AgentReport,
    pub(crate) most_tasks: u32,
    pub(crate) machine: u64,
}

/// An offer without what masters of 0.1.0 do not know. While there are some, the log has no more of it.
fn as_0_1_0_keeps_it(spec: &NodeSpec) -> NodeSpec {
    NodeSpec {
        metrics: String::new(),
        ..spec.clone()
    }
}

impl Agents {
    /// Lets everybody go.
    pub(crate) fn close_all(
        &self,
        reason: &str,
        leader: Option<&MasterInfo>,
        out: &mut Vec<Effect>,
    ) {
        out.extend(self.sessions.keys().map(|session| Effect::CloseAgent {
            session: *session,
            reason: reason.to_owned(),
            leader: leader.cloned(),
        }));
    }

    fn add_session(&mut self, id: u64, session: Session) {
        let name = session.spec.name.clone();
        self.named.entry(name).or_default().insert(id);
        self.sessions.insert(id, session);
    }

    fn remove_session(&mut self, id: u64) -> Option<Session> {
        let session = self.sessions.remove(&id)?;
        if let Some(ids) = self.named.get_mut(&session.spec.name) {
            ids.remove(&id);
            if ids.is_empty() {
                self.named.remove(&session.spec.name);
            }
        }
        Some(session)
    }
}

impl Replica {
    pub(crate) fn on_agent_connected(&mut self, id: u64, hello: Hello, out: &mut Vec<Effect>) {
        match self.leader() {
            Some(mut leader) => leader.on_agent_connected(id, hello, out),
            None => out.push(Effect::CloseAgent {
                session: id,
                reason: "this master is not the leader".to_owned(),
                leader: self.told.leader(&self.raft),
            }),
        }
    }
}

impl Leader<'_> {
    fn on_agent_connected(&mut self, id: u64, hello: Hello, out: &mut Vec<Effect>) {
        let (own, theirs) = (self.state.cluster_id, hello.cluster_id);
        if theirs != 0 && theirs != own {
            out.push(Effect::CloseAgent {
                session: id,
                reason: format!("this is cluster {own:016x}, the agent has served {theirs:016x}"),
                leader: self.told.leader(self.raft),
            });
            return;
        }
        let node = self.state.node_ids.get(&hello.spec.name).copied();
        if let Some(reason) = node.and_then(|node| self.refuse_namesake(node, &hello)) {
            let (session, leader) = (id, None);
            return out.push(Effect::CloseAgent {
                session,
                reason,
                leader,
            });
        }
        let session = Session::new(&hello, node);
        self.agents.add_session(id, session);
        self.agents.dirty.insert(id);
        if let Some(node) = node {
            self.adopt_session(node, id, out);
        }
        self.take_inventory(id, hello.inventory);
        self.register_if_clean(id);
    }

    /// This session now speaks for the node; an older one is closed.
    fn adopt_session(&mut self, node: NodeId, id: u64, out: &mut Vec<Effect>) {
        self.hear_node(node);
        if let Some(session) = self.agents.sessions.get(&id) {
            self.agents.namesakes.on_taken(node, session.machine);
        }
        if let Some(old) = self
            .agents
            .by_node
            .insert(node, id)
            .filter(|old| *old != id)
        {
            self.agents.remove_session(old);
            let reason = "a newer connection of this node took over".to_owned();
            out.push(Effect::CloseAgent {
                session: old,
                reason,
                leader: None,
            });
        }
        self.agents.note_isolation(node);
    }

    /// Registers the node of this session if that would change anything and nothing stale runs there.
    pub(super) fn register_if_clean(&mut self, id: u64) {
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        if !session.stale.is_empty() || session.registering {
            return;
        }
        let known = session.node.and_then(|node| self.state.nodes.get(&node));
        let keeps_all = codec::layout(self.state.cluster_version) == Layout::Growing;
        let mut spec = Arc::clone(&session.spec);
        // Older masters would accept places that this one refuses.
        if self.state.cluster_version < SETUP_SINCE {
            Arc::make_mut(&mut spec).admission = Admission::default();
        }
        if self.state.cluster_version < RELEASE_0_3 {
            let abilities = &mut Arc::make_mut(&mut spec).admission.abilities;
            (abilities.services, abilities.scripts) = (false, false);
        }
        if self.state.cluster_version < REQUESTS_SINCE && !spec.counted.is_empty() {
            Arc::make_mut(&mut spec).counted = Counts::default();
        }
        let same = |node: &Arc<Node>| {
            let is_kept =
                *node.offer() == spec || !keeps_all && *node.spec == as_0_1_0_keeps_it(&spec);
            !node.lost && node.incarnation == session.incarnation && is_kept
        };
        if !known.is_some_and(same) {
            session.registering = true;
            let incarnation = session.incarnation;
            self.proposals
                .push(Command::RegisterNode { spec, incarnation }, None);
        }
    }

    /// A registration is committed: its session now has a node.
    pub(crate) fn on_registered(&mut self, name: &str, out: &mut Vec<Effect>) {
        let Some(node) = self.state.node_ids.get(name).copied() else {
            return;
        };
        self.hear_node(node);
        let newest = self.agents.named.get(name).and_then(BTreeSet::last);
        let Some(id) = newest.copied() else { return };
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        session.registering = false;
        session.node = Some(node);
        let mut alive = session.known.difference(&session.ended);
        if alive.any(|key| is_given_up(self.state, node, *key)) {
            // While the registration was on its way. What still runs must end before anything takes its place.
            self.close_session_of(name, "tasks of this node were given up meanwhile", out);
            return;
        }
        self.agents.touched.insert(node);
        self.adopt_session(node, id, out);
        self.heed_fitness(id);
        self.compare_copies(id);
    }

    /// Ends the connection of a node: it was marked lost, or its registration makes no sense. An agent that is still there
    /// connects anew and tells everything it has.
    pub(crate) fn close_session_of(&mut self, name: &str, reason: &str, out: &mut Vec<Effect>) {
        let ids = self.agents.named.get(name).cloned();
        for id in ids.unwrap_or_default() {
            self.on_agent_gone(id);
            out.push(Effect::CloseAgent {
                session: id,
                reason: reason.to_owned(),
                leader: self.told.leader(self.raft),
            });
        }
    }

    pub(crate) fn on_agent_gone(&mut self, id: u64) {
        let Some(session) = self.agents.remove_session(id) else {
            return;
        };
        self.agents.dirty.remove(&id);
        if session.has_unrecorded {
            self.agents.census.unheard.extend(session.node);
        }
        if let Some(node) = session
            .node
            .filter(|node| self.agents.by_node.get(node) == Some(&id))
        {
            self.agents.by_node.remove(&node);
            self.agents.connected.remove(&node);
        }
    }
}
