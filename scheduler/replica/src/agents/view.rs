//! A snapshot of agents' unlogged reports, for reads. The maps are persistent, so a snapshot shares them.

use std::sync::Arc;

use berth_state::Job;
use berth_state::health::GpuTelemetry;
use berth_types::slurm_job::EPILOG_REASON;
use berth_types::{Epoch, JobId, JobProgress, JobView, NodeId, TaskIsolation};
use imbl::{OrdMap, OrdSet};

use super::AgentTracker;
use super::epilogs::is_completing;
use super::metrics::{MetricBuffers, buffered_series};
use super::usage::AttemptMeter;

#[derive(Clone)]
pub(crate) struct AgentsView {
    pub(crate) connected: OrdMap<NodeId, Arc<TaskIsolation>>,
    pub(crate) telemetry: GpuTelemetry,
    progress: OrdMap<JobId, (Epoch, JobProgress)>,
    meters: OrdMap<JobId, Arc<AttemptMeter>>,
    metrics: MetricBuffers,
    epilogs: OrdMap<JobId, OrdSet<NodeId>>,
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
    /// Adds the newest metrics, progress and usage to the view of a job, and shows whether its epilog is running.
    pub(crate) fn add_live_data(&self, job: &Job, now_ms: u64, view: &mut JobView) {
        if let Some(nodes) = self.epilogs.get(&job.id)
            && is_completing(job, nodes)
        {
            view.reason = EPILOG_REASON.to_owned();
            view.reason_text = "its work has ended, and the epilog runs".to_owned();
        }
        for (name, points) in buffered_series(&self.metrics, job) {
            if let Some(&(_, newest)) = points.last() {
                view.metrics.insert(name.clone(), newest);
            }
        }
        if let Some((epoch, progress)) = self.progress.get(&job.id)
            && *epoch == job.epoch
        {
            view.progress = Some(*progress);
        }
        if let Some(attempt) = &mut view.attempt
            && let Some(meter) = self.meters.get(&job.id)
            && let Some(usage) = meter.unrecorded(job, now_ms)
        {
            attempt.usage.get_or_insert_default().add(&usage);
        }
    }
}
