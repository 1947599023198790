//! What jobs report, and how they use their GPUs, over time.

use std::sync::Arc;

use berth_types::metric_series::{Curves, Figure, Points};
use berth_types::unreleased::CURVES_SINCE;
use berth_types::{Epoch, JobId, Usage};

use crate::apply::CommandResult;
use crate::apply::transition::Transition;

impl Transition<'_> {
    fn curves_mut(&mut self, id: JobId) -> Option<&mut Curves> {
        let job = self.state.job_mut(id)?;
        Some(Arc::make_mut(job.curves.get_or_insert_default()))
    }

    /// Those of the newest attempt count, also when it has just ended.
    pub(in crate::apply) fn record_figures(
        &mut self,
        all: &[(JobId, Epoch, Points)],
    ) -> CommandResult {
        for (id, epoch, points) in all {
            if self.state.job(*id).is_some_and(|job| job.epoch == *epoch)
                && let Some(curves) = self.curves_mut(*id)
            {
                curves.add(points);
            }
        }
        CommandResult::Done
    }

    pub(in crate::apply) fn record_gpu_use(&mut self, id: JobId, usage: &Usage) {
        let busy_ms = usage.busy_ms.saturating_add(usage.shared_busy_ms);
        let read_ms = usage.read_ms.saturating_add(usage.shared_read_ms);
        let percent = busy_ms.saturating_mul(100).checked_div(read_ms);
        let job = (self.state.job(id)).filter(|_| self.state.cluster_version >= CURVES_SINCE);
        let second = job.map(|job| self.now().saturating_sub(job.submitted_ms) / 1_000);
        if let Some((second, percent)) = second.zip(percent)
            && let Some(curves) = self.curves_mut(id)
        {
            let percent = u8::try_from(percent.min(100)).unwrap_or(100);
            curves.gpu_use.push((second, Figure::new(percent.into())));
        }
    }
}
