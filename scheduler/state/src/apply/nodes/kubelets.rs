//! A node with a kubelet offers what both its agent and Kubernetes have to give.

use std::sync::Arc;

use berth_types::admission::ONLY_PODS;
use berth_types::pods::Kubelet;
use berth_types::{JobId, Layer, NodeId, NodeSpec, TaskPlacement};

use crate::apply::transition::Transition;

impl Transition<'_> {
    pub(in crate::apply) fn set_kubelet(&mut self, id: NodeId, kubelet: Option<&Kubelet>) {
        let Some(node) = self.state.node_mut(id) else {
            return;
        };
        let before = std::mem::replace(&mut node.kubelet, kubelet.cloned().map(Arc::new));
        let (before, is_in_pod) = (before.as_deref(), node.spec.admission.users == [ONLY_PODS]);
        self.fit_to_kubelet(id);
        self.state.refresh_health(id);
        self.drop_barred_reservations(id);
        self.touched.insert(id);
        let words = |own: Option<&Kubelet>| match own.map(|own| own.picks_gpus) {
            Some(true) => "takes pods alone, since a device plugin hands out its GPUs",
            Some(false) if is_in_pod => "takes only pods, since its agent runs in a pod",
            Some(false) => "takes pods and plain jobs",
            None => "takes no more pods",
        };
        let [was_cordoned, is_cordoned] =
            [before, kubelet].map(|own| own.is_some_and(|own| own.is_cordoned));
        if was_cordoned != is_cordoned {
            let text = if is_cordoned {
                "is cordoned in Kubernetes"
            } else {
                "is no longer cordoned"
            };
            self.node_event("node.changed", id, text);
        }
        let [old, new] = [before, kubelet].map(|own| own.map_or("", |own| &own.rejection));
        if new != old && !new.is_empty() {
            self.node_event(
                "node.changed",
                id,
                &format!("gets no pods for a while, since its kubelet has not started {new}"),
            );
        }
        if words(before) != words(kubelet) {
            self.node_event("node.changed", id, words(kubelet));
        }
    }

    fn drop_barred_reservations(&mut self, id: NodeId) {
        let state = &*self.state;
        let is_barred = |job: &JobId, place: &TaskPlacement| {
            let node = state.nodes.get(&id).filter(|_| place.node == id)?;
            let group = state.job(*job)?.spec.groups.get(usize::from(place.group))?;
            Some(
                node.is_cordoned()
                    || node.spec.admission.refusal(&group.needs).is_some()
                    || place.gpus.iter().any(|share| node.is_blocked(share.gpu)),
            )
        };
        let barred = state.reservations.iter().filter(|(job, own)| {
            own.placements
                .iter()
                .any(|place| is_barred(job, place) == Some(true))
        });
        for job in Vec::from_iter(barred.map(|(job, _)| *job)) {
            self.drop_reservation(job);
        }
    }

    /// Nothing is evicted for a new DaemonSet: the offer shrinks as tasks end.
    pub(in crate::apply) fn fit_to_kubelet(&mut self, id: NodeId) {
        let node = self.state.nodes.get(&id);
        let Some(node) = node.filter(|node| node.kubelet.is_some() || node.of_agent.is_some())
        else {
            return;
        };
        let (before, offer) = (Arc::clone(&node.spec), Arc::clone(node.offer()));
        let mut spec = NodeSpec::clone(&offer);
        if let Some(own) = &node.kubelet {
            spec.millicpu =
                (spec.millicpu).min(own.millicpu.max(node.used_millicpu.min(before.millicpu)));
            spec.mem_bytes =
                (spec.mem_bytes).min(own.mem_bytes.max(node.used_mem_bytes.min(before.mem_bytes)));
            spec.admission.only_pods = own.picks_gpus;
            spec.admission.pod_selectors.clone_from(&own.selectors);
            for layer in Layer::ALL
                .into_iter()
                .filter(|layer| offer.domain(*layer).is_none())
            {
                match own.topology.get(layer.name()).cloned() {
                    Some(domain) if layer == Layer::Rack => spec.rack = domain,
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
            node.of_agent = (spec != *offer).then_some(offer);
            node.spec = Arc::new(spec);
        }
    }
}
