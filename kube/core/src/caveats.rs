//! What kube-scheduler or a quota would have checked for a binding, and Berth has not. The pod gets an event.

use crate::Bridge;
use crate::read::Kind;
use crate::read::node::Node;
use crate::read::pod::Pod;

impl Bridge {
    /// Each with advice.
    pub(crate) fn caveats(&self, pod: &Pod) -> Vec<String> {
        let mut caveats = Vec::new();
        if !self.charges_slices()
            && (self.takes_replicas(pod) || self.settings.has_renamed_replicas(&pod.load.amounts))
        {
            caveats.push("GPU quotas, limits and budgets, since it gets time-sliced or MPS replicas (a ResourceQuota limits those)".into());
        }
        let node = self
            .place_of(&pod.uid)
            .and_then(|(_, task)| self.mirror.nodes.get(&task.node));
        if let Some(key) = node.and_then(|node| pod.wish.rules.untolerated_preference(node)) {
            caveats.push(format!(
                "its node's taint {key}:PreferNoSchedule (use NoSchedule)"
            ));
        }
        if node.is_some_and(|node| self.may_be_repelled(pod, node)) {
            caveats.push("a nearby pod's podAntiAffinity, which selects namespaces by label (list the namespaces there)".into());
        }
        let is_split = pod
            .gang()
            .is_some_and(|gang| matches!(gang.kind, Kind::LeaderWorkerSet | Kind::Job));
        if is_split
            && self
                .mirror
                .hints_of(pod)
                .any(|hints| hints.has_group_topology)
        {
            caveats.push(
                "its PodGroup's topology between different gangs (give each gang its own PodGroup)"
                    .into(),
            );
        }
        caveats.extend(self.mirror.volumes.caveats(pod).map(String::from));
        caveats
    }

    /// True if the labels of its namespace decide whether a bound pod's anti-affinity rules out the node.
    fn may_be_repelled(&self, pod: &Pod, node: &Node) -> bool {
        let mirror = &self.mirror;
        mirror
            .repelling
            .keys()
            .filter(|term| term.may_mean(pod.load.looks()))
            .any(|term| {
                let mut domains = mirror.repelling.of(term).filter_map(|uid| {
                    mirror
                        .nodes
                        .get(&mirror.pods.get(uid)?.node)?
                        .domain(&term.key)
                });
                domains.any(|domain| node.domain(&term.key) == Some(domain))
            })
    }
}
