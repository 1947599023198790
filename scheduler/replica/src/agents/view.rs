//! A snapshot of agents' unlogged reports, for reads. The maps are persistent, so a snapshot shares them.

use std::sync::Arc;

use berth_state::Job;
use berth_state::health::GpuTelemetry;
use berth_types::{Epoch, JobId, JobProgress, JobView, NodeId, TaskIsolation};
use imbl::OrdMap;

use super::AgentTracker;
use super::metrics::{MetricBuffers, buffered_series};
use super::usage::AttemptMeter;

pub(crate) struct AgentsView {
    pub(crate) connected: OrdMap<NodeId, Arc<TaskIsolation>>,
    pub(crate) telemetry: GpuTelemetry,
    progress: OrdMap<JobId, (Epoch, JobProgress)>,
    meters: OrdMap<JobId, Arc<AttemptMeter>>,
    metrics: MetricBuffers,
    epilogs: OrdMap<JobId, imbl::OrdSet<NodeId>>,
}

impl AgentTracker {
    pub(crate) fn view(&self) -> AgentsView {
        AgentsView {
            connected: self.connected.clone(),
            telemetry: self.telemetry.clone(),
            progress: self.progress.clone(),
            meters: self.meters.clone(),
            metrics: self.metrics.clone(),
            epilogs: self.epilogs.clone(),
        }
    }
}

impl AgentsView {
    /// Adds the newest metrics, progress and usage to the view of a job.
    pub(crate) fn add_live_data(&self, job: &Job, now_ms: u64, view: &mut JobView) {
        if self
            .epilogs
            .get(&job.id)
            .is_some_and(|nodes| super::epilogs::is_completing(job, nodes))
        {
            view.reason = berth_types::slurm_job::EPILOG_REASON.to_owned();
            view.reason_text = "its work has ended, and the epilog runs".to_owned();
        }
        let buffered = buffered_series(&self.metrics, job);
        view.metrics
            .extend(buffered.filter_map(|(name, points)| Some((name.clone(), points.last()?.1))));
        if let Some((epoch, progress)) = self.progress.get(&job.id)
            && *epoch == job.epoch
        {
            view.progress = Some(*progress);
        }
        if let Some(attempt) = &mut view.attempt
            && let Some(usage) = self
                .meters
                .get(&job.id)
                .and_then(|meter| meter.unrecorded(job, now_ms))
        {
            attempt.usage.get_or_insert_default().add(&usage);
        }
    }
}
