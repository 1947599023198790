//! Records jobs' reported metrics and their GPU utilisation over time.

use std::sync::Arc;

use berth_types::metric_series::{JobMetricSeries, MetricValue, PointsByMetric};
use berth_types::unreleased::METRICS_SINCE;
use berth_types::{Epoch, JobId, MeasuredUsage};

use crate::apply::CommandResult;
use crate::apply::transition::Transition;

impl Transition<'_> {
    fn metrics_mut(&mut self, id: JobId) -> Option<&mut JobMetricSeries> {
        let job = self.state.job_mut(id)?;
        Some(Arc::make_mut(job.metrics.get_or_insert_default()))
    }

    /// Accepts metrics only from each job's newest attempt, even if it has just ended.
    pub(in crate::apply) fn record_metrics(
        &mut self,
        reports: &[(JobId, Epoch, PointsByMetric)],
    ) -> CommandResult {
        for (id, epoch, points) in reports {
            if self.state.job(*id).is_some_and(|job| job.epoch == *epoch)
                && let Some(metrics) = self.metrics_mut(*id)
            {
                metrics.add(points);
            }
        }
        CommandResult::Done
    }

    /// Adds a point to the job's chart of GPU utilisation, over both exclusive and shared GPUs.
    pub(in crate::apply) fn record_gpu_utilisation(&mut self, id: JobId, usage: &MeasuredUsage) {
        let busy_ms = usage.busy_ms.saturating_add(usage.shared_busy_ms);
        let sampled_ms = usage.sampled_ms.saturating_add(usage.shared_sampled_ms);
        if sampled_ms == 0 || self.state.cluster_version < METRICS_SINCE {
            return;
        }
        let Some(job) = self.state.job(id) else {
            return;
        };
        let since_submission_s = self.now().saturating_sub(job.submitted_ms) / 1_000;
        let percent = (busy_ms.saturating_mul(100) / sampled_ms).min(100) as u8;
        if let Some(metrics) = self.metrics_mut(id) {
            let point = (since_submission_s, MetricValue::new(percent.into()));
            metrics.gpu_utilisation.push(point);
        }
    }
}
