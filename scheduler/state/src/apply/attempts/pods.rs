//! What a bridge says of pods. It has no say over other jobs.

use berth_types::pods::{PodNews, PodReport, PodStep, PodStop, StopKind};
use berth_types::{AttemptEnd, AttemptPhase, JobId, Outcome, TaskExit, TaskInventory, TaskPhase};

use crate::Job;
use crate::apply::Rejection;
use crate::apply::transition::{Transition, short};

impl Transition<'_> {
    pub(in crate::apply) fn record_pods(&mut self, report: &PodReport) -> Result<(), Rejection> {
        let kubelets = report.kubelets.iter().flat_map(|(_, own)| own);
        if let Some(faults) = kubelets
            .map(|own| own.faults())
            .find(|faults| !faults.is_empty())
        {
            return Err(Rejection::BadNode(faults));
        }
        for (name, kubelet) in &report.kubelets {
            if let Some(id) = self.state.node_ids.get(name).copied() {
                self.set_kubelet(id, kubelet.as_ref());
            }
        }
        for stop in &report.stops {
            self.stop_pods(stop);
        }
        // Workers may be deleted because their launcher has ended.
        let (left, others): (Vec<_>, Vec<_>) = report
            .tasks
            .iter()
            .partition(|news| news.step == PodStep::Left);
        for news in others.into_iter().chain(left) {
            self.record_pod(news);
        }
        Ok(())
    }

    fn job_of_pods(&self, id: JobId) -> Option<&Job> {
        let job = self.state.job(id)?;
        job.spec.pods.is_some().then_some(job)
    }

    fn stop_pods(&mut self, stop: &PodStop) {
        let Some(job) = self
            .job_of_pods(stop.job)
            .filter(|job| job.epoch == stop.epoch)
        else {
            return;
        };
        let (id, reason) = (job.id, short(&stop.reason));
        match (stop.kind, job.attempt.as_ref().map(|own| &own.phase)) {
            (StopKind::Withdraw, None) => self.finish(id, Outcome::Cancelled, reason),
            (StopKind::Retry, Some(AttemptPhase::Starting)) => {
                self.stop(id, AttemptEnd::NotStarted { reason });
            }
            (StopKind::Evict, Some(AttemptPhase::Starting | AttemptPhase::Running)) => {
                self.job_event("job.evicted", id, &format!("is evicted: {reason}"));
                self.stop(id, AttemptEnd::Evicted { reason });
            }
            _ => {}
        }
    }

    fn record_pod(&mut self, news: &PodNews) {
        let (key, at_ms) = (news.key, news.at_ms.unwrap_or(self.now()));
        let attempt = self
            .job_of_pods(key.job)
            .and_then(|job| job.attempt.as_ref());
        let attempt = attempt.filter(|attempt| attempt.epoch == key.epoch);
        let task = attempt.and_then(|attempt| attempt.tasks.get(key.rank.0 as usize));
        let Some(task) = task.filter(|task| !matches!(task.phase, TaskPhase::Ended { .. })) else {
            return;
        };
        let node = task.placement.node;
        match news.step {
            PodStep::Runs => {
                self.record_task(node, key, &TaskInventory::Running { since_ms: at_ms });
            }
            PodStep::Exited(code) => {
                let exit = TaskExit {
                    code,
                    at_ms,
                    reason: short(&news.reason),
                    node_fault: false,
                    usage: None,
                };
                self.record_task(node, key, &TaskInventory::Ended(exit));
            }
            // That says nothing against the program or the node.
            PodStep::Left => {
                self.end_task(key.job, key.rank, -1, at_ms);
                if !self.job_of_pods(key.job).is_some_and(has_done_group) {
                    self.attempt_failed(key.job, key.rank, AttemptEnd::Cancelled);
                }
            }
        }
        self.review(key.job);
    }
}

/// True if all pods of one group have exited 0.
fn has_done_group(job: &Job) -> bool {
    let mut tasks = job.attempt.as_ref().map_or(&[][..], |own| &own.tasks);
    let mut groups = job
        .spec
        .groups
        .iter()
        .filter_map(|group| tasks.split_off(..group.min_workers as usize));
    groups.any(|own| {
        own.iter()
            .all(|task| matches!(task.phase, TaskPhase::Ended { code: 0, .. }))
    })
}
