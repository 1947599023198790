//! Records the readiness of roles, and starts the roles that waited for them.

use berth_types::{AttemptEnd, AttemptPhase, JobId, ProbeStatus, TaskKey, TaskPhase};

use crate::apply::Rejection;
use crate::apply::transition::{Transition, truncate_reason};

impl Transition<'_> {
    pub(in crate::apply) fn record_role_readiness(
        &mut self,
        key: TaskKey,
        readiness: &ProbeStatus,
    ) -> Result<(), Rejection> {
        let id = key.job;
        let epoch = key.epoch;
        let rank = key.rank;
        let job = self.require_job(id)?;
        let attempt = job
            .attempt
            .as_ref()
            .filter(|attempt| attempt.epoch == epoch);
        let attempt = attempt.ok_or(Rejection::StaleEpoch { job: id, epoch })?;
        let is_stopping = matches!(attempt.phase, AttemptPhase::Stopping(_));
        let live = job
            .task_and_group(rank)
            .filter(|(task, _)| !is_stopping && !matches!(task.phase, TaskPhase::Ended { .. }));
        let Some((task, group)) = live else {
            return Ok(());
        };
        let index = task.placement.group;
        let name = group.name.clone();
        let unready = match readiness {
            ProbeStatus::Dead(cause) => {
                let reason = truncate_reason(&format!("group {name}: {cause}"));
                self.job_event("job.hung", id, &format!("is stopped: {reason}"));
                self.stop_attempt(id, AttemptEnd::Hung { reason });
                self.advance_attempt(id);
                return Ok(());
            }
            _ if job.was_ready(rank) || !job.is_probed(rank) => return Ok(()),
            ProbeStatus::Ready(_) => None,
            ProbeStatus::NotReady(reason) => Some(truncate_reason(reason)),
        };
        let is_ready = self.state.job_mut(id).is_some_and(|job| {
            job.readiness.insert(rank, unready);
            job.unready_tasks(index).next().is_none()
        });
        if is_ready {
            self.job_event("job.role_ready", id, &format!("has its group {name} ready"));
            self.wake_waiting_roles(id);
        }
        Ok(())
    }

    /// Handles a task that has exited 0. Other roles may be waiting for its completion, or for a readiness that can no
    /// longer come.
    pub(super) fn on_role_task_completed(&mut self, key: TaskKey) {
        let TaskKey { job: id, rank, .. } = key;
        let Some(job) = self.state.job(id) else {
            return;
        };
        let Some((task, group)) = job
            .task_and_group(rank)
            .filter(|(_, group)| job.spec.is_awaited(group))
        else {
            return;
        };
        if job.is_probed(rank) && !job.was_ready(rank) {
            let reason = format!(
                "group {} exited 0 before it was ready; a server must stay in the foreground",
                group.name
            );
            self.fail_attempt(
                id,
                rank,
                AttemptEnd::Failed {
                    rank,
                    code: -1,
                    reason,
                },
            );
        } else if job.unready_tasks(task.placement.group).next().is_none() {
            self.wake_waiting_roles(id);
        }
    }

    fn wake_waiting_roles(&mut self, id: JobId) {
        if let Some(attempt) = self.state.job(id).and_then(|job| job.attempt.as_ref()) {
            let waiting = attempt
                .tasks
                .iter()
                .filter(|task| task.phase == TaskPhase::Assigned);
            self.touched_nodes
                .extend(waiting.map(|task| task.placement.node));
        }
    }
}
