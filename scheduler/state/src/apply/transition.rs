//! The context in which one log entry is applied: the state, and the effects to report afterwards.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::{ClusterEvent, JobId, NodeId};

use super::{ApplyOutput, CommandResult};
use crate::{FinishedJob, MAX_EVENTS, State};

/// The length limit for stored free text, such as an agent's or an operator's reason.
const MAX_REASON_BYTES: usize = 512;

/// Applies commands and collects their effects.
pub(super) struct Transition<'a> {
    pub(super) state: &'a mut State,
    pub(super) finished: Vec<FinishedJob>,
    pub(super) touched_nodes: BTreeSet<NodeId>,
    /// Jobs that have started or ended, whose dependents must be checked.
    pub(super) dependents_due: Vec<JobId>,
    /// Arrays whose elements have started or ended.
    pub(super) arrays_due: BTreeSet<JobId>,
    /// Services whose replicas must be reconciled.
    pub(super) services_due: BTreeSet<berth_types::ServiceName>,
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

    pub(super) fn into_applied(self, results: Vec<CommandResult>) -> ApplyOutput {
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

/// Truncates external free text, to bound the size of the state.
pub(super) fn truncate_reason(text: &str) -> String {
    if text.len() <= MAX_REASON_BYTES {
        return text.to_owned();
    }
    let cut = (0..=MAX_REASON_BYTES)
        .rev()
        .find(|i| text.is_char_boundary(*i))
        .unwrap_or(0);
    format!("{}…", &text[..cut])
}
