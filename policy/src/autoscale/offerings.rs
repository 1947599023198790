//! The offerings of all pools, and how much of each a job takes.

use berth_planner::policy::{
    ClusterSnapshot, LaunchRequest, NodePool, PoolOffering, PoolWait, is_pool_node_name,
};
use berth_types::pool::OfferingId;
use berth_types::{GroupSpec, JobId, JobSpec, NodeSpec};

/// The assumed ratio of a spot price to the on-demand price.
const SPOT_PRICE_SHARE: f64 = 1.0 / 3.0;

pub(super) struct PricedOffering<'v> {
    pub(super) pool: &'v NodePool,
    pub(super) offering: &'v PoolOffering,
    /// The offering's name in the availability model.
    pub(super) key: String,
    /// Per node and hour. It is a guess if none is configured.
    pub(super) price: f64,
}

/// What a job takes of an offering.
#[derive(Clone, Copy, Debug)]
pub(super) struct OfferingFit {
    pub(super) offering: usize,
    pub(super) nodes: u32,
    /// The job's part of the nodes, if its peers share them.
    pub(super) share: f64,
    /// The hourly price of that part.
    pub(super) price: f64,
}

pub(super) fn offering_key(pool: &str, id: &OfferingId) -> String {
    format!("{pool}/{}/{}", id.instance_type, id.zone)
}

/// Returns all offerings, cheapest first.
pub(super) fn priced_offerings(view: &ClusterSnapshot) -> Vec<PricedOffering<'_>> {
    let mut all = Vec::new();
    for pool in view.pools.iter() {
        all.extend(pool.offerings.iter().map(|offering| {
            PricedOffering {
                pool,
                offering,
                key: offering_key(&pool.name, &offering.id),
                price: offering
                    .price_per_hour
                    .unwrap_or_else(|| guess_price(pool, offering)),
            }
        }));
    }
    all.sort_by(|a, b| {
        a.price
            .total_cmp(&b.price)
            .then_with(|| a.pool.name.cmp(&b.pool.name))
    });
    all
}

/// Derives a price from the type's other capacity type, or else from its size.
fn guess_price(pool: &NodePool, offering: &PoolOffering) -> f64 {
    if offering.id == OfferingId::default() && pool.offerings.len() == 1 {
        return pool.price_per_hour;
    }
    let share = |id: &OfferingId| if id.is_spot() { SPOT_PRICE_SHARE } else { 1.0 };
    for other in &pool.offerings {
        if other.id.instance_type == offering.id.instance_type
            && let Some(price) = other.price_per_hour
        {
            return price / share(&other.id) * share(&offering.id);
        }
    }
    // A GPU costs about as much as 32 CPUs.
    let node = &offering.template;
    (node.gpus.len() as f64 + f64::from(node.millicpu) / 32_000.0) * share(&offering.id)
}

impl PricedOffering<'_> {
    pub(super) fn is_spot(&self) -> bool {
        self.offering.id.is_spot()
    }

    /// True if waiting does not make the offering available.
    pub(super) fn is_stopped(&self) -> bool {
        matches!(
            self.pool.obstacle,
            Some(PoolWait::Paused(_) | PoolWait::SpendingLimit)
        )
    }

    pub(super) fn available_at_ms(&self, nodes: u32) -> u64 {
        if nodes <= self.offering.reduced_launch_size {
            return self.pool.denied_until_ms;
        }
        self.pool
            .denied_until_ms
            .max(self.offering.unavailable_until_ms)
    }

    pub(super) fn has_name(&self, node: &str) -> bool {
        is_pool_node_name(&self.pool.name, node)
    }

    pub(super) fn owns(&self, node: &NodeSpec) -> bool {
        let is_same = match &node.cloud {
            Some(cloud) => cloud.offering == self.offering.id,
            None => self.offering.id == OfferingId::default(),
        };
        is_same && self.pool.owns(node)
    }

    pub(super) fn request(&self, job: JobId, count: u32) -> LaunchRequest {
        LaunchRequest {
            pool: self.pool.name.clone(),
            offering: self.offering.id.clone(),
            count,
            job: Some(job),
            probe: false,
        }
    }

    /// How many workers fit on an empty node like `node`, under any of the pool's names.
    pub(super) fn workers_on(&self, group: &GroupSpec, node: &NodeSpec) -> u64 {
        let fit = |group: &GroupSpec| group.max_workers_on(node, node.millicpu, node.mem_bytes);
        if group.nodes.is_empty() && group.exclude_nodes.is_empty() {
            return fit(group);
        }
        if !group.nodes.is_empty() && !group.nodes.iter().any(|name| self.has_name(name)) {
            return 0;
        }
        let mut unnamed = group.clone();
        unnamed.nodes.clear();
        unnamed.exclude_nodes.clear();
        fit(&unnamed)
    }

    /// Returns what each of `peers` equal jobs takes, or `None` if the offering alone cannot run one.
    pub(super) fn fit(
        &self,
        index: usize,
        spec: &JobSpec,
        node: &NodeSpec,
        peers: usize,
    ) -> Option<OfferingFit> {
        let mut share = 0.0;
        for group in &spec.groups {
            match self.workers_on(group, node) {
                0 => return None,
                workers => share += f64::from(group.min_workers) / workers as f64,
            }
        }
        let nodes = (share.ceil() as u32).max(1);
        let peers = peers.max(1) as f64;
        (nodes <= self.pool.max_nodes).then_some(OfferingFit {
            offering: index,
            nodes,
            share: (share * peers).ceil() / peers,
            price: self.price * (share * peers).ceil() / peers,
        })
    }
}
