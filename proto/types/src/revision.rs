//! A job that waits is to wait for something else, or elsewhere.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{Dependency, JobSpec};

/// What of a job without an attempt is to be different. What is `None` stays.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// What it waits for, in the place of all that it did.
    pub after: Option<Conditions>,
    /// Not before this time; at once if 0.
    pub begin_ms: Option<u64>,
    /// Its queue.
    pub queue: Option<String>,
    /// Who pays.
    pub account: Option<String>,
    /// Its class of service.
    pub qos: Option<String>,
    /// Nodes that none of its groups may have.
    pub exclude_nodes: Option<Vec<String>>,
    /// The job as the leader has admitted it anew, if [`Self::moves`]. No caller sets it.
    pub admitted: Option<Arc<JobSpec>>,
}

/// Jobs that come first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conditions {
    /// [`StartRules::after`](crate::StartRules::after).
    pub jobs: Vec<Dependency>,
    /// [`StartRules::one_of`](crate::StartRules::one_of).
    pub one_of: bool,
    /// [`StartRules::delay_ms`](crate::StartRules::delay_ms).
    pub delay_ms: u64,
}

impl Revision {
    /// True if the job may come to other nodes, or under other terms.
    pub fn moves(&self) -> bool {
        self.queue.is_some()
            || self.account.is_some()
            || self.qos.is_some()
            || self.exclude_nodes.is_some()
    }

    /// Makes it so.
    pub fn apply(&self, spec: &mut JobSpec) {
        if let Some(after) = &self.after {
            spec.starts.after.clone_from(&after.jobs);
            (spec.starts.one_of, spec.starts.delay_ms) = (after.one_of, after.delay_ms);
        }
        spec.starts.begin_ms = self.begin_ms.unwrap_or(spec.starts.begin_ms);
        if let Some(account) = &self.account {
            (Arc::make_mut(spec.booking.get_or_insert_default()).account).clone_from(account);
        }
        if let Some(qos) = &self.qos {
            (Arc::make_mut(spec.booking.get_or_insert_default()).qos).clone_from(qos);
        }
        if let Some(queue) = &self.queue {
            spec.queue.clone_from(queue);
            let batch = spec.batch.as_mut().filter(|own| !own.components.is_empty());
            let components = batch
                .into_iter()
                .flat_map(|own| &mut Arc::make_mut(own).components);
            components.for_each(|own| own.queue.clear());
        }
        if let Some(nodes) = &self.exclude_nodes {
            (spec.groups.iter_mut()).for_each(|group| group.exclude_nodes.clone_from(nodes));
        }
        if let Some(admitted) = &self.admitted {
            take_place(spec, admitted);
        }
    }
}

/// Only what admission decides: other changes may have come between the leader's look and the log.
fn take_place(spec: &mut JobSpec, admitted: &JobSpec) {
    spec.queue.clone_from(&admitted.queue);
    if spec.time_limit_ms == 0 {
        spec.time_limit_ms = admitted.time_limit_ms;
    }
    for (own, new) in spec.groups.iter_mut().zip(&admitted.groups) {
        own.nodes.clone_from(&new.nodes);
        own.node_labels.clone_from(&new.node_labels);
        if own.layout.is_some() {
            (own.layout, own.resources) = (new.layout.clone(), new.resources.clone());
            (own.min_workers, own.max_workers) = (new.min_workers, new.max_workers);
        }
    }
}
