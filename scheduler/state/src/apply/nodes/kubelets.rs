//! Applies kubelet status. A Kubernetes node offers only the resources that both its agent and Kubernetes make
//! available.

use std::sync::Arc;

use berth_types::admission::PODS_ONLY_USER;
use berth_types::pods::KubeletStatus;
use berth_types::{JobId, NodeId, NodeSpec, TaskPlacement, TopologyLayer};

use crate::apply::transition::Transition;

impl Transition<'_> {
    /// Stores a node's kubelet status, or clears it if the node has none any more.
    pub(in crate::apply) fn set_kubelet(&mut self, id: NodeId, kubelet: Option<&KubeletStatus>) {
        let Some(node) = self.state.node_mut(id) else {
            return;
        };
        let before = std::mem::replace(&mut node.kubelet, kubelet.cloned().map(Arc::new));
        let before = before.as_deref();
        // An agent that runs in a pod registers with this placeholder as its only user.
        let is_in_pod = node.spec.admission.users == [PODS_ONLY_USER];
        self.fit_to_kubelet(id);
        self.state.refresh_health(id);
        self.drop_excluded_nominations(id);
        self.touched_nodes.insert(id);

        let was_cordoned = before.is_some_and(|status| status.is_cordoned);
        let is_cordoned = kubelet.is_some_and(|status| status.is_cordoned);
        if was_cordoned != is_cordoned {
            let text = if is_cordoned {
                "is cordoned in Kubernetes"
            } else {
                "is no longer cordoned"
            };
            self.node_event("node.changed", id, text);
        }

        let old_rejection = before.map_or("", |status| &status.rejection);
        let rejection = kubelet.map_or("", |status| &status.rejection);
        if rejection != old_rejection && !rejection.is_empty() {
            let text =
                format!("gets no pods for a while, since its kubelet has not started {rejection}");
            self.node_event("node.changed", id, &text);
        }

        let admission = admission_text(kubelet, is_in_pod);
        if admission != admission_text(before, is_in_pod) {
            self.node_event("node.changed", id, admission);
        }
    }

    /// Drops the nominated placements on this node that its new status rules out.
    fn drop_excluded_nominations(&mut self, id: NodeId) {
        let state = &*self.state;
        let Some(node) = state.nodes.get(&id) else {
            return;
        };
        let is_excluded = |job: JobId, placement: &TaskPlacement| {
            let index = usize::from(placement.group);
            let Some(group) = state.job(job).and_then(|job| job.spec.groups.get(index)) else {
                return false;
            };
            let mut gpus = placement.gpus.iter();
            node.is_cordoned()
                || node.spec.admission.rejection_reason(&group.needs).is_some()
                || gpus.any(|share| node.is_blocked(share.gpu))
        };
        let excluded = state.nominations.iter().filter(|(job, nomination)| {
            let mut placements = nomination.placements.iter();
            placements.any(|placement| placement.node == id && is_excluded(**job, placement))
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
            // The capacity never falls below what running tasks use, and never exceeds what the agent offers.
            let used_millicpu = node.used_millicpu.min(before.millicpu);
            let used_mem_bytes = node.used_mem_bytes.min(before.mem_bytes);
            spec.millicpu = spec.millicpu.min(status.millicpu.max(used_millicpu));
            spec.mem_bytes = spec.mem_bytes.min(status.mem_bytes.max(used_mem_bytes));
            spec.admission.only_pods = status.picks_gpus;
            spec.admission.pod_selectors.clone_from(&status.selectors);
            for layer in TopologyLayer::ALL {
                if agent_spec.domain(layer).is_none()
                    && let Some(domain) = status.topology.get(layer.name()).cloned()
                {
                    if layer == TopologyLayer::Rack {
                        spec.rack = domain;
                    } else {
                        spec.labels.insert(layer.name().to_owned(), domain);
                    }
                }
            }
        }
        if spec == *before {
            return;
        }

        self.state.remove_shape(&before);
        self.state.add_shape(&spec);
        if let Some(node) = self.state.node_mut(id) {
            // The agent's own spec is stored only while the effective one differs from it.
            node.agent_spec = (spec != *agent_spec).then_some(agent_spec);
            node.spec = Arc::new(spec);
        }
    }
}

fn admission_text(kubelet: Option<&KubeletStatus>, is_in_pod: bool) -> &'static str {
    match kubelet {
        Some(status) if status.picks_gpus => {
            "takes pods alone, since a device plugin hands out its GPUs"
        }
        Some(_) if is_in_pod => "takes only pods, since its agent runs in a pod",
        Some(_) => "takes pods and plain jobs",
        None => "takes no more pods",
    }
}
