//! A pod is in one job at most, and a node takes the pods that its kubelet does.

use super::Report;
use crate::State;

pub(super) fn check(state: &State, report: &mut Report) {
    let mut count = 0;
    for job in state.jobs.values() {
        for pod in job.spec.pods.iter().flat_map(|pods| &pods.members) {
            let known = state.pods.get(&pod.uid);
            count += 1;
            report.expect(known == Some(&job.id), "POD_TWICE", || {
                format!(
                    "pod {} of job {} is known as one of {known:?}",
                    pod.name, job.id
                )
            });
        }
    }
    report.expect(count == state.pods.len(), "POD_INDEX", || {
        format!("{} pods in the index, {count} in jobs", state.pods.len())
    });
    for node in state.nodes.values() {
        let takes = &node.spec.admission;
        let agrees = node.kubelet.as_ref().is_none_or(|own| {
            own.selectors == takes.pod_selectors && own.picks_gpus == takes.only_pods
        });
        report.expect(agrees, "KUBELET", || {
            format!("node {} takes {takes:?} with {:?}", node.id, node.kubelet)
        });
    }
}
