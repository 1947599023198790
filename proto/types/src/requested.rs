//! The submitted values of the spec fields that masters resolve from a queue or reservation.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{GroupSpec, JobSpec, TimeLimitSignal};

/// The submitted value of each field that masters resolve. All other fields of a [`JobSpec`] are the user's own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalRequest {
    /// The first queue that the job lists.
    pub queue: String,
    /// The job specified no time limit.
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
    /// The queue of a script's component; the job's if empty.
    pub queue: String,
    /// [`GroupSpec::nodes`].
    pub nodes: Vec<String>,
    /// [`GroupSpec::node_labels`].
    pub node_labels: BTreeMap<String, String>,
    /// The layout requests no memory.
    pub default_memory: bool,
    /// The layout requests no CPUs per task or GPU.
    #[serde(default)]
    pub default_cpus: bool,
}

impl OriginalRequest {
    /// Captures the values of a spec that is not resolved yet.
    pub fn from_spec(spec: &JobSpec) -> Self {
        let group = |(index, group): (usize, &GroupSpec)| {
            let component = spec
                .batch
                .as_ref()
                .and_then(|batch| batch.components.get(index));
            RequestedGroup {
                queue: component
                    .map(|component| component.queue.clone())
                    .unwrap_or_default(),
                nodes: group.nodes.clone(),
                node_labels: group.node_labels.clone(),
                default_memory: group
                    .layout
                    .as_ref()
                    .is_some_and(|layout| !layout.specifies_memory()),
                default_cpus: group
                    .layout
                    .as_ref()
                    .is_some_and(|layout| !layout.specifies_cpus()),
            }
        };
        Self {
            queue: spec.queue.clone(),
            default_time: spec.time_limit_ms == 0,
            signal: spec.tasks.signal,
            groups: spec.groups.iter().enumerate().map(group).collect(),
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
        for (group, requested) in spec.groups.iter_mut().zip(&requested.groups) {
            group.nodes.clone_from(&requested.nodes);
            group.node_labels.clone_from(&requested.node_labels);
            group.needs.outside_queue = false;
            if let Some(layout) = group.layout.as_mut()
                && requested.default_memory
            {
                let layout = Arc::make_mut(layout);
                layout.mem_per_cpu_bytes = 0;
                layout.mem_per_gpu_bytes = 0;
            }
            if let Some(layout) = group.layout.as_mut()
                && requested.default_cpus
            {
                Arc::make_mut(layout).cpus_per_gpu = 0;
            }
        }
        for (component, requested) in spec.components_mut().iter_mut().zip(&requested.groups) {
            component.queue.clone_from(&requested.queue);
        }
        spec
    }

    /// The queues in which the job may start, in its owner's order.
    pub fn queues(&self) -> impl Iterator<Item = &str> {
        let others = self
            .accounting
            .as_ref()
            .map_or(&[][..], |booking| &booking.other_queues);
        let requested = self.requested.as_ref().filter(|_| !others.is_empty());
        let first = requested.map_or(&self.queue, |requested| &requested.queue);
        [first].into_iter().chain(others).map(String::as_str)
    }

    pub fn has_several_queues(&self) -> bool {
        self.accounting
            .as_ref()
            .is_some_and(|booking| !booking.other_queues.is_empty())
    }
}
