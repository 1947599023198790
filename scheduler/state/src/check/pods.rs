//! Checks that a pod belongs to at most one job, and that a node admits the same pods as its kubelet.

use super::ViolationReport;
use crate::State;

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let mut count = 0;
    for (id, job) in &state.jobs {
        for pod in job.spec.pods.iter().flat_map(|pods| &pods.members) {
            let indexed = state.pods.get(&pod.uid);
            count += 1;
            report.expect(indexed == Some(id), "POD_TWICE", || {
                let name = &pod.name;
                format!("pod {name} of job {id} is known as one of {indexed:?}")
            });
        }
    }
    report.expect(count == state.pods.len(), "POD_INDEX", || {
        format!("{} pods in the index, {count} in jobs", state.pods.len())
    });

    for (id, node) in &state.nodes {
        let admission = &node.spec.admission;
        let agrees = node.kubelet.as_ref().is_none_or(|kubelet| {
            kubelet.selectors == admission.pod_selectors
                && kubelet.picks_gpus == admission.only_pods
        });
        report.expect(agrees, "KUBELET", || {
            format!("node {id} takes {admission:?} with {:?}", node.kubelet)
        });
    }
}
