//! Amounts of the resources that teams and QOS can limit.

use std::collections::BTreeMap;

use berth_types::limits::matches_model;
use berth_types::{GroupSpec, JobSpec, NodeId, TaskPlacement, TrackedResource};
use serde::{Deserialize, Serialize};

use crate::State;

/// The allocation or request of one job, or a sum of those. The units are those of [`TrackedResource`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceTotals {
    /// GPUs of all models.
    pub milligpu: u64,
    /// GPUs by model, for the models that some setting names. No entry is 0.
    pub models: BTreeMap<String, u64>,
    pub millicpu: u64,
    pub mem_bytes: u64,
    /// Workers that count as one node each, because the nodes that they are on are unknown or not tracked.
    pub nodes: u64,
    /// Jobs with a placement.
    pub jobs: u64,
    /// Unfinished jobs.
    pub submitted: u64,
    /// The GPUs of jobs with a time limit, and the sum of those GPUs times their deadlines. Neither changes as time
    /// passes, yet `committed` can derive the remaining GPU time from them.
    timed: (u64, u128),
    /// Under a limit of nodes, the workers on each node. A node counts once, however many jobs share it.
    #[serde(rename = "hosts")]
    pub workers_by_node: BTreeMap<NodeId, u64>,
}

impl ResourceTotals {
    pub const NONE: Self = Self {
        milligpu: 0,
        models: BTreeMap::new(),
        millicpu: 0,
        mem_bytes: 0,
        nodes: 0,
        jobs: 0,
        submitted: 0,
        timed: (0, 0),
        workers_by_node: BTreeMap::new(),
    };

    /// Returns a job's request wherever it is placed, given the number of workers of each group.
    pub fn requested(state: &State, spec: &JobSpec, workers: impl Iterator<Item = u32>) -> Self {
        let mut sum = Self {
            jobs: 1,
            ..Self::NONE
        };
        for (group, workers) in spec.groups.iter().zip(workers.map(u64::from)) {
            let milligpu = sum.add_workers(group, workers);
            let types = &group.resources.gpu_types;
            // Before placement, a request counts against a model only if it accepts no other.
            if !types.is_empty() {
                sum.add_models(state, milligpu, |name| {
                    types.iter().all(|model| matches_model(name, model))
                });
            }
        }
        sum
    }

    /// Returns a job's request at its minimum size.
    pub fn minimum(state: &State, spec: &JobSpec) -> Self {
        let workers = spec.groups.iter().map(|group| group.min_workers);
        Self::requested(state, spec, workers)
    }

    /// Returns a job's allocation with these placements.
    pub fn placed<'p>(
        state: &State,
        spec: &JobSpec,
        placements: impl IntoIterator<Item = &'p TaskPlacement>,
    ) -> Self {
        let mut sum = Self::NONE;
        let mut by_model: BTreeMap<&str, u64> = BTreeMap::new();
        let counts_nodes =
            state.teams.tree.counts_nodes && state.has_limit_of(spec, TrackedResource::Nodes);
        for placement in placements {
            sum.jobs = 1;
            if let Some(group) = spec.groups.get(usize::from(placement.group)) {
                let before = sum.milligpu;
                sum.add_workers(group, 1);
                // The placement's GPUs replace the spec's, which are unknown for a job that a restored backup lacks.
                sum.milligpu = before + placement.milligpu();
                if counts_nodes {
                    // The worker is counted under its node instead.
                    sum.nodes -= 1;
                    *sum.workers_by_node.entry(placement.node).or_default() += 1;
                }
            }
            if !state.teams.tree.models.is_empty()
                && let Some(node) = state.nodes.get(&placement.node)
            {
                for share in &placement.gpus {
                    let gpu = node.spec.gpus.get(usize::from(share.gpu));
                    let model = gpu.map_or("", |gpu| &gpu.model);
                    *by_model.entry(model).or_default() += u64::from(share.milligpu);
                }
            }
        }
        for (model, milligpu) in by_model {
            sum.add_models(state, milligpu, |name| matches_model(name, model));
        }
        sum
    }

    /// Returns the count of a submission: one job, or all elements of an array.
    pub(crate) fn submission(spec: &JobSpec) -> Self {
        let submitted = spec.array.as_ref().map_or(1, |array| array.len().into());
        Self {
            submitted,
            ..Self::NONE
        }
    }

    /// Adds workers of a group, and returns their thousandths of GPUs.
    fn add_workers(&mut self, group: &GroupSpec, workers: u64) -> u64 {
        let per_worker = &group.resources;
        let milligpu = workers * per_worker.charged_milligpu();
        self.milligpu += milligpu;
        self.millicpu += workers * u64::from(per_worker.millicpu);
        self.mem_bytes = self
            .mem_bytes
            .saturating_add(workers.saturating_mul(per_worker.mem_bytes));
        self.nodes += workers;
        milligpu
    }

    /// Adds GPUs to each configured model name that `matches` accepts.
    fn add_models(&mut self, state: &State, milligpu: u64, matches: impl Fn(&str) -> bool) {
        for name in &state.teams.tree.models {
            if milligpu > 0 && matches(name) {
                *self.models.entry(name.clone()).or_default() += milligpu;
            }
        }
    }

    /// Sets the time at which the allocation ends at the latest.
    #[must_use]
    pub fn with_deadline(mut self, deadline_ms: Option<u64>) -> Self {
        self.timed = deadline_ms.map_or((0, 0), |ms| {
            (self.milligpu, u128::from(self.milligpu) * u128::from(ms))
        });
        self
    }

    /// Thousandths of GPUs times the milliseconds that are left of time limits.
    pub(super) fn committed(&self, now_ms: u64) -> u128 {
        let (milligpu, weighted_deadlines) = self.timed;
        weighted_deadlines.saturating_sub(u128::from(milligpu) * u128::from(now_ms))
    }

    pub fn get(&self, resource: TrackedResource<'_>) -> u64 {
        match resource {
            TrackedResource::Gpus => self.milligpu,
            TrackedResource::Model(model) => self.models.get(model).copied().unwrap_or(0),
            TrackedResource::Cpus => self.millicpu,
            TrackedResource::Memory => self.mem_bytes,
            TrackedResource::Nodes => self.nodes + self.workers_by_node.len() as u64,
            TrackedResource::Jobs => self.jobs,
            TrackedResource::Submitted => self.submitted,
        }
    }

    /// Counts the nodes that are also in `other`.
    pub(super) fn nodes_shared_with(&self, other: &Self) -> u64 {
        self.workers_by_node
            .keys()
            .filter(|node| other.workers_by_node.contains_key(node))
            .count() as u64
    }

    /// Adds or subtracts `part`.
    pub fn adjust(&mut self, part: &Self, is_added: bool) {
        let apply = if is_added {
            u64::saturating_add
        } else {
            u64::saturating_sub
        };
        self.milligpu = apply(self.milligpu, part.milligpu);
        self.millicpu = apply(self.millicpu, part.millicpu);
        self.mem_bytes = apply(self.mem_bytes, part.mem_bytes);
        self.nodes = apply(self.nodes, part.nodes);
        self.jobs = apply(self.jobs, part.jobs);
        self.submitted = apply(self.submitted, part.submitted);

        let (milligpu, deadlines) = &mut self.timed;
        let (part_milligpu, part_deadlines) = part.timed;
        *milligpu = apply(*milligpu, part_milligpu);
        *deadlines = if is_added {
            deadlines.saturating_add(part_deadlines)
        } else {
            deadlines.saturating_sub(part_deadlines)
        };

        for (node, workers) in &part.workers_by_node {
            match apply(
                self.workers_by_node.get(node).copied().unwrap_or(0),
                *workers,
            ) {
                0 => self.workers_by_node.remove(node),
                sum => self.workers_by_node.insert(*node, sum),
            };
        }
        for (model, amount) in &part.models {
            match apply(self.get(TrackedResource::Model(model)), *amount) {
                0 => self.models.remove(model),
                sum => self.models.insert(model.clone(), sum),
            };
        }
    }
}
