//! Where an urgent job may go first. Anybody can state a deadline, so it passes other users' jobs only on the nodes
//! that were launched for it.

use std::collections::{BTreeMap, BTreeSet};

use berth_state::pools::nodes_needed;
use berth_state::{Job, State};
use berth_types::{JobId, JobSpec, NodeId, NodeSpec};

use crate::policy::{ClusterSnapshot, NodePool, PoolOffering};

pub(super) struct NodePrecedence<'a> {
    state: &'a State,
    urgent_users: BTreeMap<JobId, &'a str>,
    demands: Vec<OfferingDemand<'a>>,
}

struct OfferingDemand<'a> {
    pool: &'a NodePool,
    offering: &'a PoolOffering,
    /// Up to two users whose waiting jobs could run on its nodes.
    users: BTreeSet<&'a str>,
}

pub(super) fn launched_for(state: &State, node: &str) -> Option<JobId> {
    state.operations.instances.get(node)?.job
}

impl<'a> NodePrecedence<'a> {
    pub(super) fn new(
        view: &'a ClusterSnapshot,
        urgent: &[&'a Job],
        waiting: &[&'a JobSpec],
    ) -> Self {
        let mut demands = Vec::new();
        for pool in view.pools.iter() {
            for offering in &pool.offerings {
                let mut users = BTreeSet::new();
                for &spec in waiting {
                    if users.len() < 2
                        && nodes_needed(&pool.name, &offering.template, spec).is_some()
                    {
                        users.insert(spec.user.as_str());
                    }
                }
                demands.push(OfferingDemand {
                    pool,
                    offering,
                    users,
                });
            }
        }
        Self {
            state: &view.state,
            urgent_users: urgent
                .iter()
                .map(|&job| (job.id, job.spec.user.as_str()))
                .collect(),
            demands,
        }
    }

    /// True if the job may take a rented node, or have it given back, before its turn. One user's urgent jobs share
    /// their nodes.
    pub(super) fn goes_first(&self, job: &Job, node: &NodeSpec) -> bool {
        let user = job.spec.user.as_str();
        if let Some(id) = launched_for(self.state, &node.name)
            && let Some(owner) = self.urgent_users.get(&id)
        {
            return *owner == user;
        }
        let Some(cloud) = &node.cloud else {
            return false;
        };
        self.demands.iter().any(|demand| {
            demand.offering.id == cloud.offering
                && demand.pool.owns(node)
                && demand.users.iter().all(|other| *other == user)
        })
    }

    pub(super) fn is_urgent_for(&self, job: JobId, user: &str) -> bool {
        self.urgent_users
            .get(&job)
            .is_some_and(|owner| *owner == user)
    }

    /// The rented nodes on which the job must wait for its turn.
    pub(super) fn contested_nodes(&self, job: &Job) -> Vec<NodeId> {
        let rented = self
            .state
            .nodes
            .values()
            .filter(|node| !node.lost && node.spec.cloud.is_some());
        rented
            .filter(|node| !self.goes_first(job, &node.spec))
            .map(|node| node.id)
            .collect()
    }
}
