//! Matches jobs against the nodes that pools could launch.

use std::collections::BTreeMap;

use berth_types::{
    GroupSpec, JobSpec, NodeAdmission, NodeAttributes, NodeSpec, ResourceCounts, TopologyScope,
};

use crate::State;

/// True if `node` has the form `<pool>-<number>`, which the leader uses for a pool's nodes.
pub fn is_pool_node_name(pool: &str, node: &str) -> bool {
    node.strip_prefix(pool)
        .and_then(|rest| rest.strip_prefix('-'))
        .is_some_and(|number| number.parse::<u32>().is_ok())
}

/// A lower bound on the nodes of this template that a job needs; `None` if they cannot run it.
pub fn nodes_needed(pool: &str, template: &NodeSpec, spec: &JobSpec) -> Option<u32> {
    let mut needed = 1;
    for group in &spec.groups {
        // Only the bridge can evaluate a pod's selector, once the node exists.
        let is_admitted = match group.needs.pod_selector {
            0 => template.admission.rejection_reason(&group.needs).is_none(),
            _ => spec.spot || !template.admission.spot,
        };
        let per_node = workers_on_template(template, group);
        if !is_admitted || per_node == 0 {
            return None;
        }
        let count = group.min_workers.div_ceil(per_node);
        let named = group
            .nodes
            .iter()
            .filter(|name| is_pool_node_name(pool, name));
        if (!group.nodes.is_empty() && named.count() < count as usize)
            || (group.within == Some(TopologyScope::Node) && count > 1)
        {
            return None;
        }
        needed = count.max(needed);
    }
    Some(needed)
}

pub(super) fn workers_on_template(template: &NodeSpec, group: &GroupSpec) -> u32 {
    let workers = group.max_workers_on(
        &NamelessNode(template),
        template.millicpu,
        template.mem_bytes,
    );
    u32::try_from(workers).unwrap_or(u32::MAX)
}

impl State {
    /// A pool whose new nodes could run the job, or whose provider has yet to describe them.
    pub fn pool_for(&self, spec: &JobSpec) -> Option<&str> {
        for (name, pool) in self.operations.pools.iter() {
            if pool.is_removed {
                continue;
            }
            let offerings = pool.offerings();
            let may_fit = offerings.iter().any(|offering| {
                pool.node_template(name, offering).is_none_or(|template| {
                    nodes_needed(name, &template, spec)
                        .is_some_and(|count| count <= pool.spec.max_nodes)
                })
            });
            if may_fit || offerings.is_empty() {
                return Some(name);
            }
        }
        None
    }
}

/// A node's hardware and labels alone.
struct NamelessNode<'a>(&'a NodeSpec);

impl NodeAttributes for NamelessNode<'_> {
    fn name(&self) -> Option<&str> {
        None
    }

    fn admission(&self) -> Option<&NodeAdmission> {
        None
    }

    fn labels(&self) -> &BTreeMap<String, String> {
        &self.0.labels
    }

    fn millicpu(&self) -> Option<u32> {
        Some(self.0.millicpu)
    }

    fn counted(&self) -> Option<&ResourceCounts> {
        Some(&self.0.counted)
    }

    fn gpus(&self) -> impl Iterator<Item = (&str, u64, u32)> {
        NodeAttributes::gpus(self.0)
    }
}
