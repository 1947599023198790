//! Updates of a job's settings: one kind of [`JobChange`], beside holds, signals and others.
//!
//! Fields that only masters set stand among the client's, because the log stores fields by position. The protobuf
//! messages lack them, so no client can set them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{JobChange, JobDependency, JobSpec};

/// An atomic update of a job. `None` leaves a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobUpdate {
    #[serde(rename = "amendment")]
    pub anytime: Option<AnytimeSettings>,
    #[serde(rename = "revision")]
    pub pre_start: Option<PreStartSettings>,
    /// The time limit, also of the current attempt; 0 lifts it.
    pub time_limit_ms: Option<u64>,
    /// How many elements of an array may run at a time; 0 lifts the limit.
    pub array_limit: Option<u32>,
    /// Set by masters if the caller is an admin, who may extend a running job and exceed its queue's time limit.
    pub by_admin: bool,
}

impl JobUpdate {
    /// Builds an update, omitting parts that change nothing.
    pub fn new(anytime: AnytimeSettings, pre_start: PreStartSettings) -> Self {
        Self {
            anytime: (anytime != AnytimeSettings::default()).then_some(anytime),
            pre_start: (pre_start != PreStartSettings::default()).then_some(pre_start),
            ..Self::default()
        }
    }

    /// Applies the update to `spec`, without resolving its queues.
    pub fn apply(&self, spec: &mut JobSpec) {
        if let Some(anytime) = &self.anytime {
            anytime.apply(spec);
        }
        if let Some(pre_start) = &self.pre_start {
            pre_start.apply(spec);
        }
        if let Some(limit_ms) = self.time_limit_ms {
            spec.time_limit_ms = limit_ms;
            if let Some(requested) = &mut spec.requested {
                // Otherwise the queue's default would replace this limit when the job is next resolved.
                Arc::make_mut(requested).default_time = false;
            }
        }
    }
}

/// A time limit as users give it, in milliseconds. Clients convert it to a total, so that a retried call does not
/// apply an increase twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NewTimeLimit {
    /// Replaces the limit; 0 means unlimited.
    Total(u64),
    Increase(u64),
    Decrease(u64),
}

impl NewTimeLimit {
    /// The new limit; `None` for a relative change to a job without a limit.
    pub fn resolve(self, current_ms: u64) -> Option<u64> {
        match self {
            Self::Total(ms) => Some(ms),
            _ if current_ms == 0 => None,
            Self::Increase(ms) => Some(current_ms.saturating_add(ms)),
            // Stop at 1, since 0 would lift the limit.
            Self::Decrease(ms) => Some(current_ms.saturating_sub(ms).max(1)),
        }
    }
}

impl JobChange {
    /// The equivalent update, if this change only affects settings.
    pub fn as_update(&self) -> Option<JobUpdate> {
        let mut update = JobUpdate::default();
        match self {
            Self::Update(full) => update.clone_from(full),
            Self::Amend(anytime) => update.anytime = Some(anytime.clone()),
            Self::Revise(pre_start) => update.pre_start = Some(PreStartSettings::clone(pre_start)),
            Self::Limit(limit) => update.array_limit = Some(*limit),
            Self::TimeLimit { limit_ms, by_admin } => {
                update.time_limit_ms = Some(*limit_ms);
                update.by_admin = *by_admin;
            }
            _ => return None,
        }
        Some(update)
    }
}

/// Settings that can change at any time. `None` leaves a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnytimeSettings {
    pub name: Option<String>,
    pub comment: Option<String>,
    /// Excludes the part that the job's QOS adds.
    pub priority: Option<i32>,
    /// 0 removes the timeout.
    #[serde(default)]
    pub idle_timeout_ms: Option<u64>,
}

impl AnytimeSettings {
    pub fn apply(&self, spec: &mut JobSpec) {
        if let Some(name) = &self.name {
            spec.name.clone_from(name);
            // Components without a name of their own take the job's.
            for component in spec.components_mut() {
                component.name.clear();
            }
        }
        if let Some(comment) = &self.comment {
            spec.accounting_mut().comment.clone_from(comment);
        }
        if let Some(timeout_ms) = self.idle_timeout_ms {
            spec.idle_timeout_ms = timeout_ms;
        }
        if let Some(priority) = self.priority {
            // The stored priority includes the QOS's part.
            spec.priority = priority.saturating_add(spec.qos_priority());
        }
    }
}

/// A job's new dependencies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DependencyUpdate {
    pub jobs: Vec<JobDependency>,
    /// The job may start once any one dependency is met, instead of all.
    pub one_of: bool,
    /// How long a job must have run to satisfy a dependency on its start.
    pub delay_ms: u64,
}

/// Settings that can change only while the job has no attempt. `None` leaves a setting unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreStartSettings {
    /// Replaces all dependencies.
    pub after: Option<DependencyUpdate>,
    /// The earliest start time; 0 means immediately.
    pub begin_ms: Option<u64>,
    pub queue: Option<String>,
    pub account: Option<String>,
    pub qos: Option<String>,
    /// Replaces the excluded nodes of every group.
    pub exclude_nodes: Option<Vec<String>>,
    /// The spec as the leader has readmitted it, if [`Self::needs_readmission`]. Set by masters.
    pub admitted: Option<Arc<JobSpec>>,
    /// Further queues in which the job may start. Used only if `queue` is set.
    #[serde(default)]
    pub other_queues: Vec<String>,
    /// The owner's Unix groups, freshly looked up. Set by masters.
    #[serde(default)]
    pub unix_groups: Option<Vec<String>>,
    /// Only for a job with one group, which has a layout.
    #[serde(default)]
    pub node_count: Option<NodeCountRange>,
}

/// New values for the fields of a [`SlurmLayout`](crate::SlurmLayout).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCountRange {
    pub nodes: u32,
    pub max_nodes: u32,
}

impl PreStartSettings {
    /// True if the update may change the job's eligible nodes or its limits.
    pub fn needs_readmission(&self) -> bool {
        self.queue.is_some()
            || self.account.is_some()
            || self.qos.is_some()
            || self.exclude_nodes.is_some()
            || self.node_count.is_some()
    }

    pub fn apply(&self, spec: &mut JobSpec) {
        if let Some(after) = &self.after {
            spec.starts.after.clone_from(&after.jobs);
            spec.starts.one_of = after.one_of;
            spec.starts.delay_ms = after.delay_ms;
        }
        if let Some(begin_ms) = self.begin_ms {
            spec.starts.begin_ms = begin_ms;
        }
        if let Some(groups) = &self.unix_groups {
            let authorization = Arc::make_mut(spec.authorization.get_or_insert_default());
            authorization.groups.clone_from(groups);
        }
        if let Some(account) = &self.account {
            spec.accounting_mut().account.clone_from(account);
        }
        if let Some(qos) = &self.qos {
            spec.accounting_mut().qos.clone_from(qos);
        }
        if let Some(queue) = &self.queue {
            move_to_queue(spec, queue, &self.other_queues);
        }
        if let Some(nodes) = &self.exclude_nodes {
            for group in &mut spec.groups {
                group.exclude_nodes.clone_from(nodes);
            }
        }
        if let Some(count) = self.node_count
            && let [group] = spec.groups.as_mut_slice()
            && let Some(layout) = group.layout.as_mut().map(Arc::make_mut)
        {
            layout.nodes = count.nodes;
            layout.max_nodes = count.max_nodes;
        }
        if let Some(admitted) = &self.admitted {
            copy_admitted_fields(spec, admitted);
        }
    }
}

/// Moves the whole job, including components that had queues of their own.
fn move_to_queue(spec: &mut JobSpec, queue: &str, other_queues: &[String]) {
    spec.queue = queue.to_owned();
    for component in spec.components_mut() {
        component.queue.clear();
    }
    // The queue is resolved from the original request, so that has to move too.
    let Some(requested) = spec.requested.as_mut().map(Arc::make_mut) else {
        return;
    };
    requested.queue = queue.to_owned();
    for group in &mut requested.groups {
        group.queue.clear();
    }
    if spec.has_several_queues() || !other_queues.is_empty() {
        spec.accounting_mut().other_queues = other_queues.to_vec();
    }
}

/// Copies only the fields that admission decides, since other updates may have been committed after the leader read the
/// job.
fn copy_admitted_fields(spec: &mut JobSpec, admitted: &JobSpec) {
    spec.queue.clone_from(&admitted.queue);
    // Admission only supplies a default time limit.
    if spec.time_limit_ms == 0 {
        spec.time_limit_ms = admitted.time_limit_ms;
    }
    for (group, new) in spec.groups.iter_mut().zip(&admitted.groups) {
        group.nodes.clone_from(&new.nodes);
        group.node_labels.clone_from(&new.node_labels);
        // The leader derives the workers and their resources from a layout.
        if group.layout.is_some() {
            group.layout = new.layout.clone();
            group.resources = new.resources.clone();
            group.min_workers = new.min_workers;
            group.max_workers = new.max_workers;
        }
    }
}
