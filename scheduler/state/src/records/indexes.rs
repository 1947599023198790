//! Indexes for readers and for the leader's periodic work. They follow from an entry's changes once it is applied, so
//! `apply` itself must not read them.

use std::borrow::Borrow;
use std::sync::Arc;

use berth_types::pool::POOL_LABEL;
use berth_types::{JobId, JobState, NodeId, NodeState};
use imbl::{OrdMap, OrdSet};

use super::{Job, JobConcern, JobSummary, NodeSummary, RecordChange, State};

/// The records that an entry has written to, each once, by id.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EntryChanges {
    /// A job that was created and removed within the entry has neither summary.
    pub jobs: Vec<RecordChange<JobId, JobSummary>>,
    pub nodes: Vec<RecordChange<NodeId, NodeSummary>>,
}

/// Sums over all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeTotals {
    /// Nodes that take work.
    pub ready: u32,
    /// Nodes that are out of service only for their health.
    pub quarantined: u32,
    pub draining: u32,
    pub lost: u32,
    /// The lost nodes that belong to pools, and so may be terminated.
    pub lost_in_pools: u32,
    /// Nodes with jobs that a drain is to evict.
    pub evicting: u32,
    /// GPUs allocated to tasks.
    pub used_milligpu: u64,
    /// GPUs in service, on nodes that are not lost.
    pub usable_milligpu: u64,
}

/// Indexes derived from jobs, nodes and health records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StateIndexes {
    /// Unfinished jobs by user.
    pub by_user: OrdMap<Arc<str>, OrdSet<JobId>>,
    /// How many unfinished jobs name each queue.
    pub queue_names: OrdMap<Arc<str>, u64>,
    /// When attempts that are not stopping reach their time limits.
    pub deadlines: OrdSet<(u64, JobId)>,
    /// How many jobs with an attempt are in each state.
    pub active_by_state: OrdMap<JobState, u64>,
    /// Elements of arrays that have yet to become jobs.
    pub elements_left: u64,
    pub nodes: NodeTotals,
    /// How many nodes there are, by the model of their first GPU and their number of GPUs.
    pub gpu_models: OrdMap<(Arc<str>, usize), u64>,
    /// Nodes that are not healthy, or have a GPU that is not.
    pub unhealthy: OrdSet<NodeId>,
    concerns: OrdSet<(JobConcern, JobId)>,
}

impl StateIndexes {
    pub(super) fn build(state: &State) -> Self {
        let mut indexes = Self::default();
        for change in state.jobs.insertions() {
            indexes.on_job(&change);
        }
        for change in state.nodes.insertions() {
            indexes.on_node(&change);
        }
        for change in state.health.insertions() {
            indexes.on_health(&change);
        }
        indexes
    }

    /// Returns the name of the first index that differs from `other`.
    pub(crate) fn first_difference(&self, other: &Self) -> Option<&'static str> {
        let parts = [
            ("jobs by user", self.by_user == other.by_user),
            ("deadlines", self.deadlines == other.deadlines),
            ("concerns", self.concerns == other.concerns),
            ("unhealthy nodes", self.unhealthy == other.unhealthy),
            // This covers all remaining fields.
            ("counts", self == other),
        ];
        let (name, _) = parts.into_iter().find(|(_, is_equal)| !is_equal)?;
        Some(name)
    }

    fn on_job(&mut self, change: &RecordChange<JobId, JobSummary>) {
        let id = change.id;
        for (user, sign) in key_changes(change, |job| Some(&*job.spec.user)) {
            // A user's entry is created with their first job, and removed with their last.
            match self.by_user.get_mut(user) {
                Some(jobs) if sign > 0 || jobs.len() > 1 => update_set(jobs, id, sign),
                _ if sign > 0 => _ = self.by_user.insert(user.into(), OrdSet::unit(id)),
                _ => _ = self.by_user.remove(user),
            }
        }
        for (queue, sign) in key_changes(change, |job| Some(&*job.spec.queue)) {
            update_count(&mut self.queue_names, queue, || queue.into(), sign);
        }
        for (at_ms, sign) in key_changes(change, |job| job.deadline_ms) {
            update_set(&mut self.deadlines, (at_ms, id), sign);
        }
        for (state, sign) in key_changes(change, |job| job.attempt.map(|_| job.state)) {
            update_count(&mut self.active_by_state, &state, || state, sign);
        }
        for (left, sign) in key_changes(change, |job| Some(job.elements_left)) {
            update_sum(&mut self.elements_left, left.into(), sign);
        }
        for concern in JobConcern::ALL {
            let key = |job: &JobSummary| job.has_concern(concern).then_some((concern, id));
            for (key, sign) in key_changes(change, key) {
                update_set(&mut self.concerns, key, sign);
            }
        }
    }

    fn on_node(&mut self, change: &RecordChange<NodeId, NodeSummary>) {
        let totals = &mut self.nodes;
        for (node, sign) in signed(change.before.as_ref(), change.after.as_ref()) {
            let nodes = match node.state {
                NodeState::Ready if node.quarantined => &mut totals.quarantined,
                NodeState::Ready => &mut totals.ready,
                NodeState::Draining => &mut totals.draining,
                NodeState::Lost => &mut totals.lost,
            };
            *nodes = nodes.saturating_add_signed(sign);
            if node.state == NodeState::Lost && node.spec.labels.contains_key(POOL_LABEL) {
                totals.lost_in_pools = totals.lost_in_pools.saturating_add_signed(sign);
            }
            if node.is_evicting {
                totals.evicting = totals.evicting.saturating_add_signed(sign);
            }
            update_sum(&mut totals.used_milligpu, node.used_milligpu, sign);
            update_sum(&mut totals.usable_milligpu, node.usable_milligpu, sign);
        }

        let model_changes = key_changes(change, |node| {
            Some((&*node.spec.gpus.first()?.model, node.spec.gpus.len()))
        });
        for ((model, gpus), sign) in model_changes {
            let key: (Arc<str>, usize) = (model.into(), gpus);
            update_count(&mut self.gpu_models, &key, || key.clone(), sign);
        }
    }

    fn on_health(&mut self, change: &RecordChange<NodeId, bool>) {
        for (id, sign) in key_changes(change, |is_unhealthy| is_unhealthy.then_some(change.id)) {
            update_set(&mut self.unhealthy, id, sign);
        }
    }
}

/// Yields the old value with the sign -1, then the new one with 1.
fn signed<T>(before: Option<T>, after: Option<T>) -> impl Iterator<Item = (T, i32)> {
    let removed = before.map(|old| (old, -1));
    let added = after.map(|new| (new, 1));
    [removed, added].into_iter().flatten()
}

/// A record's old key in an index with -1, then its new one with 1. Nothing if they are equal.
fn key_changes<'a, K, S, T: PartialEq>(
    change: &'a RecordChange<K, S>,
    key: impl Fn(&'a S) -> Option<T>,
) -> impl Iterator<Item = (T, i32)> {
    let before = change.before.as_ref().and_then(&key);
    let after = change.after.as_ref().and_then(&key);
    if before == after {
        signed(None, None)
    } else {
        signed(before, after)
    }
}

fn update_set<T: Ord + Clone>(set: &mut OrdSet<T>, key: T, sign: i32) {
    if sign > 0 {
        set.insert(key);
    } else {
        set.remove(&key);
    }
}

fn update_sum(sum: &mut u64, amount: u64, sign: i32) {
    *sum = sum.saturating_add_signed(amount.cast_signed() * i64::from(sign));
}

/// Changes a count. Keys with a count of 0 are absent, and `owned` allocates the key only if it is new.
fn update_count<K: Ord + Clone + Borrow<Q>, Q: Ord + ?Sized>(
    counts: &mut OrdMap<K, u64>,
    key: &Q,
    owned: impl FnOnce() -> K,
    sign: i32,
) {
    match counts.get_mut(key) {
        Some(count) if sign > 0 || *count > 1 => update_sum(count, 1, sign),
        _ if sign > 0 => _ = counts.insert(owned(), 1),
        _ => _ = counts.remove(key),
    }
}

impl State {
    /// The jobs that a concern applies to, by id.
    pub fn jobs_with(&self, concern: JobConcern) -> impl Iterator<Item = &Job> {
        let range = (concern, JobId(0))..=(concern, JobId(u64::MAX));
        let keys = self.index.concerns.range(range);
        keys.filter_map(|(_, id)| self.job(*id).map(AsRef::as_ref))
    }

    pub(crate) fn track_changes(&mut self) {
        self.jobs.track();
        self.nodes.track();
        self.health.track();
    }

    /// Brings the indexes and the teams' charges up to date with what has changed since
    /// [`track_changes`](Self::track_changes).
    pub(crate) fn index_changes(&mut self) -> EntryChanges {
        let jobs = self.jobs.take_changes();
        let nodes = self.nodes.take_changes();
        for change in &jobs {
            self.index.on_job(change);
        }
        for change in &nodes {
            self.index.on_node(change);
        }
        for change in &self.health.take_changes() {
            self.index.on_health(change);
        }
        let changes = EntryChanges { jobs, nodes };
        self.charge_changes(&changes);
        self.charge_rented_nodes(&changes);
        changes
    }
}
