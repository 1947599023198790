//! Roles become ready, and those that waited for them start.

use berth_types::{AttemptEnd, AttemptPhase, JobId, Readiness, TaskKey, TaskPhase};

use crate::apply::Rejection;
use crate::apply::transition::{Transition, short};

impl Transition<'_> {
    pub(in crate::apply) fn record_role_readiness(
        &mut self,
        key: TaskKey,
        readiness: &Readiness,
    ) -> Result<(), Rejection> {
        let (id, epoch, rank) = (key.job, key.epoch, key.rank);
        let job = self.known_job(id)?;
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
        let (index, name) = (task.placement.group, group.name.clone());
        let unready = match readiness {
            Readiness::Dead(why) => {
                let reason = short(&format!("group {name}: {why}"));
                self.job_event("job.hung", id, &format!("is stopped: {reason}"));
                self.stop(id, AttemptEnd::Hung { reason });
                self.review(id);
                return Ok(());
            }
            _ if job.was_ready(rank) || !job.is_checked(rank) => return Ok(()),
            Readiness::Ready(_) => None,
            Readiness::NotReady(why) => Some(short(why)),
        };
        let is_ready = self.state.job_mut(id).is_some_and(|job| {
            job.readiness.insert(rank, unready);
            job.unready(index).next().is_none()
        });
        if is_ready {
            self.job_event("job.role_ready", id, &format!("has its group {name} ready"));
            self.wake_waiting_roles(id);
        }
        Ok(())
    }

    /// A task has exited with 0. Others may have waited for that, or for a readiness that will never come now.
    pub(super) fn role_task_done(&mut self, key: TaskKey) {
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
        if job.is_checked(rank) && !job.was_ready(rank) {
            let reason = format!(
                "group {} exited 0 before it was ready; a server must stay in the foreground",
                group.name
            );
            self.attempt_failed(
                id,
                rank,
                AttemptEnd::Failed {
                    rank,
                    code: -1,
                    reason,
                },
            );
        } else if job.unready(task.placement.group).next().is_none() {
            self.wake_waiting_roles(id);
        }
    }

    fn wake_waiting_roles(&mut self, id: JobId) {
        if let Some(attempt) = self.state.job(id).and_then(|job| job.attempt.as_ref()) {
            let waiting = attempt
                .tasks
                .iter()
                .filter(|task| task.phase == TaskPhase::Assigned);
            self.touched.extend(waiting.map(|task| task.placement.node));
        }
    }
}
