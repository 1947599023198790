//! Buffers the metrics that tasks report, by attempt, and logs them periodically and before a task's end.

use std::sync::Arc;

use berth_state::Job;
use berth_state::command::Command;
use berth_types::cluster_version::RELEASE_0_3;
use berth_types::metric_series::{
    JobMetricSeries, MetricBuffer, MetricReport, MetricValue, PointsByMetric,
};
use berth_types::{Epoch, JobId, TaskKey, TaskProgress};

use crate::leader::Leader;

/// The number of points at which a command is full.
const MAX_POINTS: usize = 4_096;
/// A metric's name takes about as much space as this many points.
const POINTS_PER_NAME: usize = 8;
/// Gives a loss from a progress report a lower precedence than any rank's explicit metrics.
const PROGRESS_RANK_OFFSET: u32 = 1 << 31;

pub(super) type MetricBuffers = imbl::OrdMap<JobId, (Epoch, Arc<MetricBuffer>)>;

/// The buffered points of a job's current attempt, by metric name.
pub(super) fn buffered_series<'a>(
    buffers: &'a MetricBuffers,
    job: &Job,
) -> impl Iterator<Item = (&'a String, &'a [(u64, MetricValue)])> {
    let current = buffers
        .get(&job.id)
        .filter(|(epoch, _)| *epoch == job.epoch);
    current
        .into_iter()
        .flat_map(|(_, buffer)| buffer.all_series())
}

impl Leader<'_> {
    /// The buffer of the task's attempt. Discards the points of any other attempt of the job.
    fn metric_buffer(&mut self, key: TaskKey) -> &mut MetricBuffer {
        let (epoch, buffer) = self.agents.metrics.entry(key.job).or_default();
        if *epoch != key.epoch {
            *epoch = key.epoch;
            *buffer = Arc::default();
        }
        Arc::make_mut(buffer)
    }

    pub(super) fn on_metrics(&mut self, session: u64, key: TaskKey, report: &MetricReport) {
        let node = self.agents.node_of(session);
        if node.is_some_and(|node| self.state.task_on(node, key).is_some()) {
            let buffer = self.metric_buffer(key);
            for (name, points) in &report.points {
                buffer.record(report.rank, name, points);
            }
        }
    }

    /// Records the training loss in a progress report as the metric `loss`.
    pub(super) fn on_training_loss(&mut self, key: TaskKey, progress: &TaskProgress) {
        if let Some(micros) = progress.loss_micros {
            let point = (progress.step, MetricValue::new(micros as f64 / 1e6));
            self.metric_buffer(key)
                .record(PROGRESS_RANK_OFFSET | key.rank.0, "loss", &[point]);
        }
    }

    /// A job's metrics, including points that are not in the log yet.
    pub(crate) fn metric_series(&self, job: &Job) -> JobMetricSeries {
        let mut series = job.metrics.as_deref().cloned().unwrap_or_default();
        let buffered = buffered_series(&self.agents.metrics, job)
            .map(|(name, points)| (name.clone(), points.to_vec()));
        series.add(&buffered.collect());
        series
    }

    pub(crate) fn propose_metrics(&mut self) {
        self.propose_metrics_of(self.agents.metrics.keys().copied().collect::<Vec<_>>());
    }

    pub(super) fn propose_metrics_of(&mut self, jobs: impl IntoIterator<Item = JobId>) {
        if self.state.cluster_version < RELEASE_0_3 {
            return;
        }
        let mut batch = Vec::new();
        let mut size = 0;
        for job in jobs {
            let Some((epoch, buffer)) = self.agents.metrics.get_mut(&job) else {
                continue;
            };
            let points_to_resend = 0;
            let reports = Arc::make_mut(buffer)
                .take_reports(points_to_resend)
                .into_iter();
            let points: PointsByMetric = reports.flat_map(|report| report.points).collect();
            if points.is_empty() {
                continue;
            }
            for series in points.values() {
                size += series.len() + POINTS_PER_NAME;
            }
            batch.push((job, *epoch, points));
            if size >= MAX_POINTS {
                let command = Command::RecordFigures(std::mem::take(&mut batch));
                self.proposals.push(command, None);
                size = 0;
            }
        }
        if !batch.is_empty() {
            self.proposals.push(Command::RecordFigures(batch), None);
        }
    }
}
