//! Applies kubelet status. A Kubernetes node offers only the resources that both its agent and Kubernetes make
//! available.

use std::sync::Arc;

use berth_types::admission::PODS_ONLY_USER;
use berth_types::pods::KubeletStatus;
use berth_types::{JobId, NodeId, NodeSpec, TaskPlacement, TopologyLayer};

use crate::apply::transition::Transition;

impl Transition<'_> {
    pub(in crate::apply) fn set_kubelet(&mut self, id: NodeId, kubelet: Option<&KubeletStatus>) {
        let Some(node) = self.state.node_mut(id) else {
            return;
        };
        let before = std::mem::replace(&mut node.kubelet, kubelet.cloned().map(Arc::new));
        let before = before.as_deref();
        let is_in_pod = node.spec.admission.users == [PODS_ONLY_USER];
        self.fit_to_kubelet(id);
        self.state.refresh_health(id);
        self.drop_excluded_nominations(id);
        self.touched_nodes.insert(id);
        let admission_text =
            |status: Option<&KubeletStatus>| match status.map(|status| status.picks_gpus) {
                Some(true) => "takes pods alone, since a device plugin hands out its GPUs",
                Some(false) if is_in_pod => "takes only pods, since its agent runs in a pod",
                Some(false) => "takes pods and plain jobs",
                None => "takes no more pods",
            };
        let [was_cordoned, is_cordoned] =
            [before, kubelet].map(|status| status.is_some_and(|status| status.is_cordoned));
        if was_cordoned != is_cordoned {
            let text = if is_cordoned {
                "is cordoned in Kubernetes"
            } else {
                "is no longer cordoned"
            };
            self.node_event("node.changed", id, text);
        }
        let [old, new] =
            [before, kubelet].map(|status| status.map_or("", |status| &status.rejection));
        if new != old && !new.is_empty() {
            self.node_event(
                "node.changed",
                id,
                &format!("gets no pods for a while, since its kubelet has not started {new}"),
            );
        }
        if admission_text(before) != admission_text(kubelet) {
            self.node_event("node.changed", id, admission_text(kubelet));
        }
    }

    fn drop_excluded_nominations(&mut self, id: NodeId) {
        let state = &*self.state;
        let is_excluded = |job: &JobId, placement: &TaskPlacement| {
            let node = state.nodes.get(&id).filter(|_| placement.node == id)?;
            let group = state
                .job(*job)?
                .spec
                .groups
                .get(usize::from(placement.group))?;
            Some(
                node.is_cordoned()
                    || node.spec.admission.rejection_reason(&group.needs).is_some()
                    || placement
                        .gpus
                        .iter()
                        .any(|share| node.is_blocked(share.gpu)),
            )
        };
        let excluded = state.nominations.iter().filter(|(job, nomination)| {
            nomination
                .placements
                .iter()
                .any(|placement| is_excluded(job, placement) == Some(true))
        });
        for job in Vec::from_iter(excluded.map(|(job, _)| *job)) {
            self.drop_nomination(job);
        }
    }

    /// Derives the node's spec from its agent's spec and its kubelet. Nothing is evicted for a new DaemonSet; the
    /// capacity shrinks as tasks end.
    pub(in crate::apply) fn fit_to_kubelet(&mut self, id: NodeId) {
        let node = self.state.nodes.get(&id);
        let Some(node) = node.filter(|node| node.kubelet.is_some() || node.agent_spec.is_some())
        else {
            return;
        };
        let before = Arc::clone(&node.spec);
        let agent_spec = Arc::clone(node.registered_spec());
        let mut spec = NodeSpec::clone(&agent_spec);
        if let Some(status) = &node.kubelet {
            spec.millicpu = spec
                .millicpu
                .min(status.millicpu.max(node.used_millicpu.min(before.millicpu)));
            spec.mem_bytes = spec.mem_bytes.min(
                status
                    .mem_bytes
                    .max(node.used_mem_bytes.min(before.mem_bytes)),
            );
            spec.admission.only_pods = status.picks_gpus;
            spec.admission.pod_selectors.clone_from(&status.selectors);
            for layer in TopologyLayer::ALL
                .into_iter()
                .filter(|layer| agent_spec.domain(*layer).is_none())
            {
                match status.topology.get(layer.name()).cloned() {
                    Some(domain) if layer == TopologyLayer::Rack => spec.rack = domain,
                    domain => spec
                        .labels
                        .extend(domain.map(|domain| (layer.name().to_owned(), domain))),
                }
            }
        }
        if spec == *before {
            return;
        }
        self.state.remove_shape(&before);
        self.state.add_shape(&spec);
        if let Some(node) = self.state.node_mut(id) {
            node.agent_spec = (spec != *agent_spec).then_some(agent_spec);
            node.spec = Arc::new(spec);
        }
    }
}
