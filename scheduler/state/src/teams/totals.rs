//! An amount of each resource that limits know.

use std::collections::BTreeMap;

use berth_types::limits::names_model;
use berth_types::{GroupSpec, JobSpec, NodeId, Resource, TaskPlacement};
use serde::{Deserialize, Serialize};

use crate::State;

/// Held or wanted by one job, or a sum. The units are those of [`Resource`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allocated {
    /// Of all models.
    pub milligpu: u64,
    /// Of the models that some setting names. None is 0.
    pub models: BTreeMap<String, u64>,
    /// CPUs.
    pub millicpu: u64,
    /// Memory.
    pub mem_bytes: u64,
    /// Workers that count as a node each, since they are not in `hosts`.
    pub nodes: u64,
    /// Jobs with a placement.
    pub jobs: u64,
    /// Unfinished jobs.
    pub submitted: u64,
    /// The GPUs of jobs with a time limit, and the sum of those GPUs times their deadlines.
    timed: (u64, u128),
    /// Under a limit of nodes, the workers on each node. A node counts once, however many jobs share it.
    pub hosts: BTreeMap<NodeId, u64>,
}

impl Allocated {
    /// Nothing.
    pub const NONE: Self = Self {
        milligpu: 0,
        models: BTreeMap::new(),
        millicpu: 0,
        mem_bytes: 0,
        nodes: 0,
        jobs: 0,
        submitted: 0,
        timed: (0, 0),
        hosts: BTreeMap::new(),
    };

    /// What a job needs wherever it is placed, with so many workers by group.
    pub fn requested(state: &State, spec: &JobSpec, workers: impl Iterator<Item = u32>) -> Self {
        let mut sum = Self {
            jobs: 1,
            ..Self::NONE
        };
        for (group, workers) in spec.groups.iter().zip(workers.map(u64::from)) {
            let milligpu = sum.add_workers(group, workers);
            let types = &group.resources.gpu_types;
            if !types.is_empty() {
                sum.add_models(state, milligpu, |name| {
                    types.iter().all(|model| names_model(name, model))
                });
            }
        }
        sum
    }

    /// What a job needs at its smallest size.
    pub fn least(state: &State, spec: &JobSpec) -> Self {
        Self::requested(
            state,
            spec,
            spec.groups.iter().map(|group| group.min_workers),
        )
    }

    /// What a job takes with these placements.
    pub fn placed<'p>(
        state: &State,
        spec: &JobSpec,
        placements: impl IntoIterator<Item = &'p TaskPlacement>,
    ) -> Self {
        let mut sum = Self::NONE;
        let mut by_model: BTreeMap<&str, u64> = BTreeMap::new();
        let counts_nodes =
            state.teams.tree.counts_nodes && state.has_limit_of(spec, Resource::Nodes);
        for placement in placements {
            sum.jobs = 1;
            if let Some(group) = spec.groups.get(usize::from(placement.group)) {
                let before = sum.milligpu;
                sum.add_workers(group, 1);
                // The spec of an orphan does not say how many GPUs each task has.
                sum.milligpu = before + placement.milligpu();
                if counts_nodes {
                    sum.nodes -= 1;
                    *sum.hosts.entry(placement.node).or_default() += 1;
                }
            }
            if !state.teams.tree.models.is_empty()
                && let Some(node) = state.nodes.get(&placement.node)
            {
                for share in &placement.gpus {
                    let gpu = node.spec.gpus.get(usize::from(share.gpu));
                    *by_model
                        .entry(gpu.map_or("", |gpu| &gpu.model))
                        .or_default() += u64::from(share.milligpu);
                }
            }
        }
        for (model, milligpu) in by_model {
            sum.add_models(state, milligpu, |name| names_model(name, model));
        }
        sum
    }

    /// A job with all elements of its array.
    pub(crate) fn submission(spec: &JobSpec) -> Self {
        let submitted = spec.array.as_ref().map_or(1, |array| array.len().into());
        Self {
            submitted,
            ..Self::NONE
        }
    }

    /// Returns their GPUs.
    fn add_workers(&mut self, group: &GroupSpec, workers: u64) -> u64 {
        let each = &group.resources;
        let milligpu = workers * each.charged_milligpu();
        self.milligpu += milligpu;
        self.millicpu += workers * u64::from(each.millicpu);
        self.mem_bytes = (self.mem_bytes).saturating_add(workers.saturating_mul(each.mem_bytes));
        self.nodes += workers;
        milligpu
    }

    fn add_models(&mut self, state: &State, milligpu: u64, is_meant: impl Fn(&str) -> bool) {
        for name in &state.teams.tree.models {
            if milligpu > 0 && is_meant(name) {
                *self.models.entry(name.clone()).or_default() += milligpu;
            }
        }
    }

    /// The same, held until a deadline at most.
    #[must_use]
    pub fn until(mut self, deadline_ms: Option<u64>) -> Self {
        self.timed = deadline_ms.map_or((0, 0), |ms| {
            (self.milligpu, u128::from(self.milligpu) * u128::from(ms))
        });
        self
    }

    /// Thousandths of GPUs times the milliseconds that are left of time limits.
    pub(super) fn committed(&self, now_ms: u64) -> u128 {
        (self.timed.1).saturating_sub(u128::from(self.timed.0) * u128::from(now_ms))
    }

    /// One resource.
    pub fn get(&self, resource: Resource<'_>) -> u64 {
        match resource {
            Resource::Gpus => self.milligpu,
            Resource::Model(model) => self.models.get(model).copied().unwrap_or(0),
            Resource::Cpus => self.millicpu,
            Resource::Memory => self.mem_bytes,
            Resource::Nodes => self.nodes + self.hosts.len() as u64,
            Resource::Jobs => self.jobs,
            Resource::Submitted => self.submitted,
        }
    }

    /// How many of its nodes `other` has too.
    pub(super) fn nodes_shared_with(&self, other: &Self) -> u64 {
        self.hosts
            .keys()
            .filter(|node| other.hosts.contains_key(node))
            .count() as u64
    }

    /// Adds `part`, or takes it away.
    pub fn change(&mut self, part: &Self, is_added: bool) {
        let (apply, apply_wide): (fn(_, _) -> _, fn(_, _) -> _) = match is_added {
            true => (u64::saturating_add, u128::saturating_add),
            false => (u64::saturating_sub, u128::saturating_sub),
        };
        for (sum, part) in [
            (&mut self.milligpu, part.milligpu),
            (&mut self.millicpu, part.millicpu),
            (&mut self.mem_bytes, part.mem_bytes),
            (&mut self.nodes, part.nodes),
            (&mut self.jobs, part.jobs),
            (&mut self.submitted, part.submitted),
            (&mut self.timed.0, part.timed.0),
        ] {
            *sum = apply(*sum, part);
        }
        self.timed.1 = apply_wide(self.timed.1, part.timed.1);
        for (node, part) in &part.hosts {
            match apply(self.hosts.get(node).copied().unwrap_or(0), *part) {
                0 => self.hosts.remove(node),
                sum => self.hosts.insert(*node, sum),
            };
        }
        for (model, part) in &part.models {
            match apply(self.get(Resource::Model(model)), *part) {
                0 => self.models.remove(model),
                sum => self.models.insert(model.clone(), sum),
            };
        }
    }
}
