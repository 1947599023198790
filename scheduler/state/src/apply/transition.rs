//! The context in which one log entry is applied: the state, and the effects to report afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{
    Attempt, AttemptPhase, ClusterEvent, Epoch, JobId, NodeId, Rank, ServiceName, TaskPhase,
    TaskRecord,
};

use super::{ApplyOutput, CommandResult, Rejection};
use crate::{FinishedJob, Job, MAX_EVENTS, State};

/// The length limit for stored free text, such as an agent's or an operator's reason.
const MAX_REASON_BYTES: usize = 512;

/// Applies commands and collects their effects.
pub(super) struct Transition<'a> {
    pub(super) state: &'a mut State,
    pub(super) finished: Vec<FinishedJob>,
    /// Nodes whose agents may need new directives.
    pub(super) touched_nodes: BTreeSet<NodeId>,
    /// Jobs that have started or ended, whose dependents must be checked.
    pub(super) dependents_due: Vec<JobId>,
    /// Arrays whose elements have started or ended.
    pub(super) arrays_due: BTreeSet<JobId>,
    /// Services whose replicas must be reconciled.
    pub(super) services_due: BTreeSet<ServiceName>,
    events: Vec<Arc<ClusterEvent>>,
}

impl<'a> Transition<'a> {
    pub(super) fn new(state: &'a mut State) -> Self {
        state.track_changes();
        Self {
            state,
            finished: Vec::new(),
            touched_nodes: BTreeSet::new(),
            dependents_due: Vec::new(),
            arrays_due: BTreeSet::new(),
            services_due: BTreeSet::new(),
            events: Vec::new(),
        }
    }

    pub(super) fn into_output(self, results: Vec<CommandResult>) -> ApplyOutput {
        ApplyOutput {
            results,
            events: self.events,
            finished: self.finished,
            touched: self.touched_nodes,
            changes: self.state.index_changes(),
        }
    }

    /// Returns the state time in milliseconds.
    pub(super) fn now(&self) -> u64 {
        self.state.time_ms
    }

    /// Looks up an unfinished job. The rejection distinguishes unknown ids from finished jobs.
    pub(super) fn require_job(&self, id: JobId) -> Result<&Arc<Job>, Rejection> {
        match self.state.job(id) {
            Some(job) => Ok(job),
            None if self.state.was_issued(id) => Err(Rejection::AlreadyFinished(id)),
            None => Err(Rejection::NoSuchJob(id)),
        }
    }

    pub(super) fn attempt_of(&self, job: JobId) -> Option<&Attempt> {
        self.state.job(job)?.attempt.as_deref()
    }

    pub(super) fn attempt_of_mut(&mut self, job: JobId) -> Option<&mut Attempt> {
        self.state.job_mut(job)?.attempt.as_deref_mut()
    }

    /// Returns a node's name for messages, or its id if the node is unknown.
    pub(super) fn node_name(&self, node: NodeId) -> String {
        match self.state.name_of_node(node) {
            Some(name) => name.to_owned(),
            None => format!("#{node}"),
        }
    }

    /// Emits an event about an unfinished job.
    pub(super) fn job_event(&mut self, kind: &str, job: JobId, text: &str) {
        let text = match self.state.jobs.get(&job) {
            Some(record) => format!("job {} `{}` {text}", record.label(), record.spec.name),
            None => format!("job {job} `` {text}"),
        };
        self.event(kind, Some(job), None, text);
    }

    pub(super) fn node_event(&mut self, kind: &str, node: NodeId, text: &str) {
        let text = format!("node {} {text}", self.node_name(node));
        self.event(kind, None, Some(node), text);
    }

    /// Emits an event. If it is not about a job, operators who subscribe to its kind are notified too.
    pub(super) fn event(
        &mut self,
        kind: &str,
        job: Option<JobId>,
        node: Option<NodeId>,
        text: String,
    ) {
        if job.is_none() && !self.state.outbox.users.is_empty() {
            self.notify_operators(kind, &text);
        }
        let event = Arc::new(ClusterEvent {
            seq: self.state.next_event,
            at_ms: self.state.time_ms,
            kind: kind.to_owned(),
            job,
            node,
            text,
        });
        self.state.next_event = self.state.next_event.saturating_add(1);
        self.state.events.push_back(Arc::clone(&event));
        while self.state.events.len() > MAX_EVENTS {
            self.state.events.pop_front();
        }
        self.events.push(event);
    }
}

/// Returns a job's attempt, provided that `epoch` is still the current one.
pub(super) fn require_attempt(job: &Job, epoch: Epoch) -> Result<&Attempt, Rejection> {
    match job.attempt.as_deref() {
        Some(attempt) if attempt.epoch == epoch => Ok(attempt),
        _ => Err(Rejection::StaleEpoch { job: job.id, epoch }),
    }
}

pub(super) fn task_of(job: &Job, rank: Rank) -> Option<&TaskRecord> {
    job.attempt.as_ref()?.tasks.get(rank.0 as usize)
}

pub(super) fn is_running(attempt: &Attempt) -> bool {
    attempt.phase == AttemptPhase::Running
}

pub(super) fn is_stopping(attempt: &Attempt) -> bool {
    matches!(attempt.phase, AttemptPhase::Stopping(_))
}

pub(super) fn is_ended(task: &TaskRecord) -> bool {
    matches!(task.phase, TaskPhase::Ended { .. })
}

/// Truncates external free text, to bound the size of the state.
pub(super) fn truncate_reason(text: &str) -> String {
    if text.len() <= MAX_REASON_BYTES {
        return text.to_owned();
    }
    format!("{}…", &text[..text.floor_char_boundary(MAX_REASON_BYTES)])
}
