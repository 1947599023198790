//! Pauses an active service by scaling it to zero, so that it keeps its name and keys.

use berth_types::{JobChange, JobId};

use crate::apply::Rejection;
use crate::apply::transition::Transition;
use crate::command::RELEASE_0_5;

impl Transition<'_> {
    /// Returns `None` unless the change pauses or resumes an active service.
    pub(in crate::apply) fn pause_or_resume_service(
        &mut self,
        id: JobId,
        change: &JobChange,
        user: &str,
    ) -> Option<Result<(), Rejection>> {
        let job = self.state.job(id)?;
        let status = job.service.as_ref()?;
        let spec = job.spec.service.as_ref()?;
        if self.state.cluster_version < RELEASE_0_5 || status.start_order.is_none() {
            return None;
        }
        let is_stopped = spec.max_replicas == 0;
        match change.unprivileged() {
            JobChange::Requeue { hold: true } if is_stopped => Some(Ok(())),
            JobChange::Requeue { hold: true } => {
                let range = spec.min_replicas..=spec.max_replicas;
                let result = self.scale_service(id, 0..=0, user);
                if result.is_ok()
                    && let Some(status) = self.service_mut(id)
                {
                    status.paused_replicas = Some(range);
                }
                Some(result)
            }
            JobChange::Release if is_stopped => {
                let range = status.paused_replicas.clone()?;
                Some(self.scale_service(id, range, user))
            }
            _ => None,
        }
    }
}
