//! What agents have reported and the log does not have, for reads. The maps are persistent, so a view shares them.

use std::sync::Arc;

use berth_state::Job;
use berth_state::health::Telemetry;
use berth_types::{Epoch, Isolation, JobId, JobView, NodeId, Progress};
use imbl::OrdMap;

use super::Agents;
use super::metrics::{Figures, heard_curves};
use super::usage::Meter;

pub(crate) struct AgentsView {
    pub(crate) connected: OrdMap<NodeId, Arc<Isolation>>,
    pub(crate) telemetry: Telemetry,
    progress: OrdMap<JobId, (Epoch, Progress)>,
    meters: OrdMap<JobId, Arc<Meter>>,
    figures: Figures,
    epilogs: OrdMap<JobId, imbl::OrdSet<NodeId>>,
}

impl Agents {
    pub(crate) fn view(&self) -> AgentsView {
        AgentsView {
            connected: self.connected.clone(),
            telemetry: self.telemetry.clone(),
            progress: self.progress.clone(),
            meters: self.meters.clone(),
            figures: self.figures.clone(),
            epilogs: self.epilogs.clone(),
        }
    }
}

impl AgentsView {
    /// Adds the newest metrics, progress and usage to the view of a job.
    pub(crate) fn complete(&self, job: &Job, now_ms: u64, view: &mut JobView) {
        if self
            .epilogs
            .get(&job.id)
            .is_some_and(|nodes| super::epilogs::is_completing(job, nodes))
        {
            view.reason = berth_types::slurm_job::EPILOG_REASON.to_owned();
            view.reason_text = "its work has ended, and the epilog runs".to_owned();
        }
        let heard = heard_curves(&self.figures, job);
        (view.figures)
            .extend(heard.filter_map(|(name, points)| Some((name.clone(), points.last()?.1))));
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
