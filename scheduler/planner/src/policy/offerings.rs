//! What a pool can rent, what has happened to recent launches, and what a policy asks to launch.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_state::State;
use berth_state::pools::nodes_needed;
use berth_types::pool::{InstancePhase, OfferingId};
use berth_types::{JobId, JobSpec, NodeSpec};

use super::{NodePool, POOL_LABEL};
use crate::{WaitCode, WaitReason};

#[derive(Clone, Debug, Default, PartialEq)]
pub struct PoolOffering {
    pub id: OfferingId,
    /// The spec of a new node, apart from its name.
    pub template: Arc<NodeSpec>,
    /// `None` if unknown.
    pub price_per_hour: Option<f64>,
    /// The earliest time to retry after a refusal, or 0.
    pub unavailable_until_ms: u64,
    /// The most nodes that a launch may ask for until then, since a cloud that refuses a gang may have fewer.
    pub reduced_launch_size: u32,
    /// This offering's part of [`NodePool::provisioning`].
    pub booting: u32,
}

/// Something that the cluster has seen of an offering's capacity.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CapacityObservation {
    /// Grows with each observation, so that a policy learns from each once.
    pub seq: u64,
    pub at_ms: u64,
    pub pool: String,
    pub offering: OfferingId,
    pub outcome: CapacityOutcome,
    /// The number of nodes.
    pub count: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CapacityOutcome {
    Granted,
    Refused,
    Reclaimed,
    /// The cluster gave the nodes back.
    Released,
}

/// Nodes to launch together or not at all.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaunchRequest {
    pub pool: String,
    pub offering: OfferingId,
    pub count: u32,
    /// The job that needs them.
    pub job: Option<JobId>,
    /// True if the launch only tests for spot capacity, so that its nodes are given back as soon as they are granted.
    pub probe: bool,
}

/// Why a job waits for a pool's nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PoolWait {
    /// Nothing hinders a launch.
    Launch,
    Booting,
    /// With the provider's error.
    NoCapacity(String),
    ProviderError(String),
    /// With the reason for the pause.
    Paused(String),
    MaxNodes,
    SpendingLimit,
    /// The policy prefers waiting for spot capacity to renting on demand.
    Spot,
}

impl PoolWait {
    pub fn reason(&self, pool: &str) -> WaitReason {
        let (code, text) = match self {
            Self::Launch => (WaitCode::Resources, "has yet to launch nodes for it"),
            Self::Booting => (WaitCode::NodesBooting, "is booting nodes"),
            Self::NoCapacity(_) => (WaitCode::NoCapacity, "gets no capacity from its provider"),
            Self::ProviderError(_) => (WaitCode::ProviderError, "cannot launch nodes"),
            Self::Paused(_) => (WaitCode::PoolPaused, "is paused"),
            Self::MaxNodes => (WaitCode::PoolMaxNodes, "would exceed its `max_nodes`"),
            Self::SpendingLimit => (
                WaitCode::PoolSpendingLimit,
                "would exceed its spending limit",
            ),
            Self::Spot => (WaitCode::WaitingForSpot, "waits for spot capacity"),
        };
        let mut text = format!("pool {pool} {text}");
        if let Self::NoCapacity(detail) | Self::ProviderError(detail) | Self::Paused(detail) = self
            && !detail.is_empty()
        {
            text = format!("{text}: {detail}");
        }
        WaitReason {
            remedy: Some(self.remedy(pool).into()),
            ..WaitReason::new(code, text)
        }
    }

    /// What would let the job start.
    pub fn remedy(&self, pool: &str) -> String {
        match self {
            Self::Launch => format!("new nodes of pool {pool}"),
            Self::Booting => "wait for the nodes to register".to_owned(),
            Self::NoCapacity(_) => {
                format!("wait for the next try, or give pool {pool} more instance types or zones")
            }
            Self::ProviderError(_) => "fix the error that `berth pools` shows".to_owned(),
            Self::Paused(_) => format!("fix the cause, and run `berth pool resume {pool}`"),
            Self::MaxNodes => format!("wait for other jobs, or raise `max_nodes` of pool {pool}"),
            Self::SpendingLimit => format!("raise `spending_limit` of pool {pool}"),
            Self::Spot => "wait, or submit the job with a `deadline` or without `spot`".to_owned(),
        }
    }
}

impl NodePool {
    pub fn offering(&self, id: &OfferingId) -> Option<&PoolOffering> {
        self.offerings.iter().find(|offering| offering.id == *id)
    }

    /// The offerings whose nodes could run the job within `max_nodes`.
    pub(crate) fn offerings_for<'a>(
        &'a self,
        spec: &'a JobSpec,
    ) -> impl Iterator<Item = &'a PoolOffering> {
        self.offerings.iter().filter(move |offering| {
            nodes_needed(&self.name, &offering.template, spec)
                .is_some_and(|count| count <= self.max_nodes)
        })
    }

    /// How many more nodes `max_nodes` allows.
    pub fn headroom(&self) -> u32 {
        self.max_nodes
            .saturating_sub(self.nodes + self.provisioning)
    }

    /// The names of the pool's next nodes: those that are booting, and then the free ones, lowest number first.
    pub fn future_names<'a>(&'a self, state: &'a State) -> impl Iterator<Item = String> + 'a {
        let booting = state.instances_of(&self.name).filter(|(_, instance)| {
            matches!(
                instance.phase,
                InstancePhase::Launching | InstancePhase::Booting
            )
        });
        let numbered = (0..u32::MAX).map(move |number| format!("{}-{number}", self.name));
        let free = numbered.filter(move |name| !state.operations.instances.contains_key(name));
        let names = booting.map(|(name, _)| name.clone()).chain(free);
        names.filter(move |name| state.node_named(name).is_none_or(|node| node.lost))
    }

    /// The specs of new nodes with these names.
    pub fn future_nodes(
        state: &State,
        template: &NodeSpec,
        names: impl Iterator<Item = String>,
    ) -> Vec<NodeSpec> {
        let mut template = template.clone();
        template.admission.pod_selectors = assumed_selectors(state, &template);
        let named = |name: String| {
            let mut spec = template.clone();
            for (index, gpu) in spec.gpus.iter_mut().enumerate() {
                gpu.uuid = format!("{name}/{index}");
            }
            spec.address.clone_from(&name);
            spec.name = name;
            spec
        };
        names.map(named).collect()
    }

    /// True if the pool may ask its provider for any number of this offering now, given room below `max_nodes`.
    pub fn is_available(&self, offering: &PoolOffering, now_ms: u64) -> bool {
        self.max_launch_size(offering, now_ms) == u32::MAX
    }

    /// The most nodes that a launch may ask for now, given room below `max_nodes`.
    pub fn max_launch_size(&self, offering: &PoolOffering, now_ms: u64) -> u32 {
        let is_stopped = matches!(
            self.obstacle,
            Some(PoolWait::Paused(_) | PoolWait::SpendingLimit)
        );
        if is_stopped || now_ms < self.denied_until_ms {
            0
        } else if now_ms < offering.unavailable_until_ms {
            offering.reduced_launch_size
        } else {
            u32::MAX
        }
    }

    /// Gives the pool one on-demand offering, of its own node and price.
    pub fn with_single_offering(mut self) -> Self {
        self.offerings = vec![PoolOffering {
            template: Arc::clone(&self.node),
            price_per_hour: Some(self.price_per_hour),
            booting: self.provisioning,
            ..PoolOffering::default()
        }];
        self
    }
}

/// The pod selectors that a new node is taken to match. Only the bridge can evaluate them, so the pool's present nodes
/// decide, and without any, all pending pods match that its earlier nodes have not refused.
fn assumed_selectors(state: &State, template: &NodeSpec) -> Vec<u64> {
    if state.pods.is_empty() {
        return Vec::new();
    }
    let pool = template.labels.get(POOL_LABEL);
    let nodes = state.nodes.values();
    let mut present = nodes
        .filter(|node| !node.lost && node.spec.labels.get(POOL_LABEL) == pool)
        .peekable();
    let mut selectors: BTreeSet<u64> = BTreeSet::new();
    if present.peek().is_none() {
        for request in state.request_groups.keys() {
            let groups = request.spec().groups.iter();
            selectors.extend(groups.map(|group| group.needs.pod_selector));
        }
        if let Some(pool) = pool {
            selectors.retain(|selector| !state.pool_refuses_selector(pool, *selector));
        }
    }
    for node in present {
        selectors.extend(node.spec.admission.pod_selectors.iter().copied());
    }
    selectors
        .into_iter()
        .filter(|selector| *selector != 0)
        .collect()
}
