//! Copies of checkpoints: who is told to keep one, and who to drop it.
//!
//! The log has where checkpoints lie. Which node is copying what is the leader's memory: a new leader chooses the same nodes
//! again, and an agent that is told twice copies once.

use std::collections::{BTreeMap, BTreeSet};

use berth_types::{CheckpointKey, CheckpointRecord, CopyOrder, CopyStore, JobId, NodeId};

use crate::leader::Leader;
use berth_state::apply::MAX_HOLDERS;
use berth_state::checkpoint::copies::{choose_keeper, holders};
use berth_state::command::{Command, CopyNote};
use berth_state::{Job, State};

/// A node that could not copy a checkpoint is asked again after this.
const AGAIN_MS: u64 = 60_000;

/// What a leader remembers of copies on their way.
#[derive(Default)]
pub(super) struct Copying {
    /// Jobs that may lack a copy.
    due: BTreeSet<JobId>,
    /// Nodes to compare with the log again: they keep copies, or it lacks their address.
    keepers: BTreeSet<NodeId>,
    /// One for each job at a time.
    orders: BTreeMap<JobId, Order>,
    /// Nodes that could not take a job's checkpoint, and until when they are left alone.
    refused: BTreeMap<(JobId, NodeId), u64>,
}

/// A copy that was asked for.
struct Order {
    checkpoint: CheckpointKey,
    node: NodeId,
    /// It ends with the connection over which it was asked for.
    session: u64,
}

impl Copying {
    /// The log has something new of a job's checkpoints.
    pub(super) fn look_at(&mut self, job: JobId) {
        self.due.insert(job);
    }
}

impl Leader<'_> {
    /// A checkpoint is on the disk of the node that has verified it.
    pub(super) fn on_checkpoint_written(&mut self, session: u64, checkpoint: CheckpointKey) {
        let job = self.state.job(checkpoint.job);
        let node = self.agents.node_of(session);
        if let (Some(node), true) = (node, job.is_some_and(|job| saves_on_node(job))) {
            let note = CopyNote::Written(checkpoint);
            self.proposals
                .push(Command::RecordCopy { node, note }, None);
        }
    }

    pub(super) fn on_copy_store(&mut self, id: u64, store: CopyStore) {
        if let Some(session) = self.agents.sessions.get_mut(&id) {
            session.copy_store = Some(store);
            self.note_lost_copies(id);
            self.compare_copies(id);
        }
    }

    /// What the node does not name any more, it has lost.
    fn note_lost_copies(&mut self, id: u64) {
        let Some(session) = self.agents.sessions.get(&id) else {
            return;
        };
        let (Some(node), Some(store)) = (session.node, &session.copy_store) else {
            return;
        };
        let has: BTreeSet<&CheckpointKey> = store.copies.iter().collect();
        let copies = self.state.copies.iter();
        for (key, _) in copies.filter(|(key, c)| c.nodes.contains(&node) && !has.contains(key)) {
            let note = CopyNote::Lost(*key);
            self.proposals
                .push(Command::RecordCopy { node, note }, None);
        }
    }

    pub(super) fn on_copy_failed(&mut self, id: u64, checkpoint: CheckpointKey) {
        let until_ms = self.now_ms + AGAIN_MS;
        let copying = &mut self.agents.copying;
        let is_meant = |order: &Order| order.session == id && order.checkpoint == checkpoint;
        if copying.orders.get(&checkpoint.job).is_some_and(is_meant)
            && let Some(order) = copying.orders.remove(&checkpoint.job)
        {
            copying
                .refused
                .insert((checkpoint.job, order.node), until_ms);
            copying.look_at(checkpoint.job);
        }
    }

    /// Brings together what the log has of copies and what agents have, and looks at every job anew.
    pub(crate) fn compare_all_copies(&mut self) {
        let jobs = self.state.copies.keys().map(|key| key.job);
        self.agents.copying.due.extend(jobs);
        for node in std::mem::take(&mut self.agents.copying.keepers) {
            if let Some(&id) = self.agents.by_node.get(&node) {
                self.compare_copies(id);
            }
        }
    }

    /// The log follows what this node says that it keeps; the node drops what no job has any more.
    pub(super) fn compare_copies(&mut self, id: u64) {
        let (state, proposals) = (self.state, &mut *self.proposals);
        let Some(session) = self.agents.sessions.get_mut(&id) else {
            return;
        };
        let (Some(node), Some(store)) = (session.node, &mut session.copy_store) else {
            return;
        };
        let has_moved = state.copy_stores.get(&node).map_or("", |known| &**known) != store.address;
        if has_moved || !store.copies.is_empty() {
            self.agents.copying.keepers.insert(node);
        }
        if has_moved {
            let note = CopyNote::Served(store.address.clone());
            proposals.push(Command::RecordCopy { node, note }, None);
        }
        let is_over = |key: &CheckpointKey| {
            // What a restored master does not know is left alone.
            let is_adopted = state.restored.orphans.contains_key(&key.job);
            let is_known = state.was_issued(key.job)
                && (is_adopted || !state.may_be_orphan(key.job, key.epoch));
            is_known && !is_registered(state, key)
        };
        let (over, kept): (Vec<_>, Vec<_>) = store.copies.iter().partition(|key| is_over(key));
        store.copies = kept;
        if !over.is_empty() {
            session.out.drop_copies.extend(over);
            self.agents.dirty.insert(id);
        }
        for key in &store.copies {
            let known = state.copies.get(key);
            let is_known = known.is_some_and(|copies| {
                copies.nodes.len() >= MAX_HOLDERS || copies.holders().any(|n| n == node)
            });
            if !is_known && is_registered(state, key) {
                let note = CopyNote::Copied(*key);
                proposals.push(Command::RecordCopy { node, note }, None);
            }
        }
    }

    /// Asks for copies that are missing. Of each job only the newest checkpoint is copied: older ones are superseded before
    /// anybody needs them.
    pub(crate) fn ask_for_copies(&mut self) {
        let (state, now_ms, agents) = (self.state, self.now_ms, &mut *self.agents);
        let copying = &mut agents.copying;
        copying.refused.retain(|_, until_ms| *until_ms > now_ms);
        let (by_node, sessions) = (&agents.by_node, &mut agents.sessions);
        copying.orders.retain(|_, order| {
            let copies = state.copies.get(&order.checkpoint);
            let is_done = copies.is_none_or(|copies| copies.nodes.contains(&order.node));
            !is_done && sessions.contains_key(&order.session)
        });
        let due = std::mem::take(&mut copying.due);
        for job in due.into_iter().filter_map(|id| state.job(id)) {
            let Some((record, checkpoint)) = missing(state, job) else {
                continue;
            };
            if copying.orders.contains_key(&job.id) {
                continue;
            }
            let can_take = |node| {
                by_node.contains_key(&node) && !copying.refused.contains_key(&(job.id, node))
            };
            let Some(node) = choose_keeper(state, checkpoint, can_take) else {
                continue;
            };
            let Some(id) = by_node.get(&node).copied() else {
                continue;
            };
            let Some(session) = sessions.get_mut(&id) else {
                continue;
            };
            let holders = holders(state, job.id, std::slice::from_ref(record), node);
            if holders.is_empty() {
                // Whoever has it has not said yet where it can be asked: the next comparison finds it.
                continue;
            }
            session.out.copy.push(CopyOrder {
                job: job.id,
                record: record.clone(),
                holders,
            });
            agents.dirty.insert(id);
            let order = Order {
                checkpoint,
                node,
                session: id,
            };
            copying.orders.insert(job.id, order);
        }
    }
}

/// True if a job may write where other nodes do not reach it: it names no directory, or wants copies.
fn saves_on_node(job: &Job) -> bool {
    job.spec.checkpoint.dir.is_empty() || wanted(job) > 0
}

/// How many copies a job wants of each checkpoint. What lies on a node's own disk is lost with it, unless it has one.
fn wanted(job: &Job) -> usize {
    let copies = (job.spec.checkpoint.copies).unwrap_or(job.spec.checkpoint.dir.is_empty().into());
    usize::try_from(copies).unwrap_or(0)
}

/// A job's newest checkpoint, if it has fewer copies than it should.
fn missing<'a>(state: &State, job: &'a Job) -> Option<(&'a CheckpointRecord, CheckpointKey)> {
    let record = job.checkpoints.first()?;
    let key = record.key(job.id);
    let copies = state.copies.get(&key)?;
    let is_there = |id: &&NodeId| state.nodes.get(*id).is_some_and(|node| !node.lost);
    (copies.nodes.iter().filter(is_there).count() < wanted(job)).then_some((record, key))
}

fn is_registered(state: &State, key: &CheckpointKey) -> bool {
    let job = state.job(key.job);
    job.is_some_and(|job| job.checkpoints.iter().any(|c| c.key(key.job) == *key))
}
