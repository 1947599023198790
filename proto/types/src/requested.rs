//! The submitted values of the spec fields that masters resolve from a queue or reservation.

use std::collections::BTreeMap;
use std::iter;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{JobSpec, TimeLimitSignal};

/// The submitted value of each field that masters resolve. All other fields of a [`JobSpec`] are the user's own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalRequest {
    /// The first queue that the job lists.
    pub queue: String,
    /// The job specified no time limit, so it gets the default.
    pub default_time: bool,
    /// The signal before the time limit.
    pub signal: Option<TimeLimitSignal>,
    /// One for each group.
    pub groups: Vec<RequestedGroup>,
    /// The amount that the QOS added to the job's priority.
    #[serde(default)]
    pub qos_priority: i32,
}

/// The submitted values for one group.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestedGroup {
    /// The queue of this component of a heterogeneous Slurm job; the job's own if empty.
    pub queue: String,
    /// [`GroupSpec::nodes`](crate::GroupSpec::nodes).
    pub nodes: Vec<String>,
    /// [`GroupSpec::node_labels`](crate::GroupSpec::node_labels).
    pub node_labels: BTreeMap<String, String>,
    /// The Slurm layout requested no memory, so it gets the queue's default.
    pub default_memory: bool,
    /// The Slurm layout requested no CPUs per task or GPU, so it gets the queue's default.
    #[serde(default)]
    pub default_cpus: bool,
}

impl OriginalRequest {
    /// Captures the values of a spec that is not resolved yet.
    pub fn from_spec(spec: &JobSpec) -> Self {
        let groups = spec.groups.iter().enumerate().map(|(index, group)| {
            let queue = spec.component(index).map(|names| names.queue.clone());
            let layout = group.layout.as_deref();
            RequestedGroup {
                queue: queue.unwrap_or_default(),
                nodes: group.nodes.clone(),
                node_labels: group.node_labels.clone(),
                default_memory: layout.is_some_and(|layout| !layout.specifies_memory()),
                default_cpus: layout.is_some_and(|layout| !layout.specifies_cpus()),
            }
        });
        Self {
            queue: spec.queue.clone(),
            default_time: spec.time_limit_ms == 0,
            signal: spec.tasks.signal,
            groups: groups.collect(),
            qos_priority: 0,
        }
    }
}

impl JobSpec {
    /// The job as it was submitted, with its owner's later updates.
    pub fn as_submitted(&self) -> JobSpec {
        let mut spec = self.clone();
        let Some(requested) = spec.requested.take() else {
            return spec;
        };
        spec.queue.clone_from(&requested.queue);
        spec.tasks.signal = requested.signal;
        spec.priority = self.base_priority();
        if requested.default_time {
            spec.time_limit_ms = 0;
        }
        for (group, original) in spec.groups.iter_mut().zip(&requested.groups) {
            group.nodes.clone_from(&original.nodes);
            group.node_labels.clone_from(&original.node_labels);
            group.needs.outside_queue = false;
            let Some(layout) = &mut group.layout else {
                continue;
            };
            // Clear the fields that a queue's defaults may have filled in.
            if original.default_memory {
                let layout = Arc::make_mut(layout);
                layout.mem_per_cpu_bytes = 0;
                layout.mem_per_gpu_bytes = 0;
            }
            if original.default_cpus {
                Arc::make_mut(layout).cpus_per_gpu = 0;
            }
        }
        for (component, original) in spec.components_mut().iter_mut().zip(&requested.groups) {
            component.queue.clone_from(&original.queue);
        }
        spec
    }

    /// The queues in which the job may start, in its owner's order.
    pub fn queues(&self) -> impl Iterator<Item = &str> {
        // With several queues, `queue` is whichever the masters have chosen.
        let first = match &self.requested {
            Some(requested) if self.has_several_queues() => &requested.queue,
            _ => &self.queue,
        };
        iter::once(first)
            .chain(self.other_queues())
            .map(String::as_str)
    }

    pub fn has_several_queues(&self) -> bool {
        !self.other_queues().is_empty()
    }

    fn other_queues(&self) -> &[String] {
        self.accounting
            .as_ref()
            .map_or(&[], |accounting| &accounting.other_queues)
    }
}
