//! Feeds the masters' speed model with what they would measure.

use berth_placement::SpeedEstimate;
use berth_policy::learned::placement::speeds::{
    FamilySpeedModel, RateSource, SpeedMeasurement, name_key,
};

use super::LeanCluster;
use super::jobs::RunningJob;
use crate::Episode;

/// A job that has run this long has been seen by enough rounds to be measured, even if nothing else has happened.
const SURELY_MEASURED_S: f64 = 600.0;
/// After this many runs of a family on a model, only one in `THINNING` is measured, since they add little.
const SETTLED_RUNS: f64 = 30.0;
const THINNING: usize = 8;

#[derive(Clone, Debug)]
pub(crate) struct SpeedBeliefs {
    model: FamilySpeedModel,
    /// Each family's estimates as last computed, one for each GPU model.
    pub(crate) estimates: Vec<Vec<SpeedEstimate>>,
    /// True for the families whose `estimates` may be out of date.
    is_stale: Vec<bool>,
}

impl SpeedBeliefs {
    pub(super) fn new(episode: &Episode) -> Self {
        let families = episode.families.len();
        Self {
            model: episode.speed_prior.clone(),
            estimates: vec![episode.speed_prior.for_family(0); families],
            is_stale: vec![true; families],
        }
    }

    pub(crate) fn current(&mut self, episode: &Episode, family: usize) -> &[SpeedEstimate] {
        if std::mem::take(&mut self.is_stale[family]) {
            self.estimates[family] = self.model.for_family(name_key(&episode.families[family]));
        }
        &self.estimates[family]
    }

    fn measure(&mut self, episode: &Episode, run: &RunningJob, source: RateSource) {
        let job = &episode.jobs[run.id];
        let Some(model) = run.models.iter().next() else {
            return;
        };
        let known = self.estimates[job.family][model];
        let is_skipped =
            known.runs >= SETTLED_RUNS && known.is_measured && !run.id.is_multiple_of(THINNING);
        if is_skipped || episode.models.len() < 2 || run.models.len() > 1 || run.partner.is_some() {
            return;
        }
        let (rate, bucket) = match source {
            RateSource::Steps => (job.speeds[model], 0),
            RateSource::Runtime => (job.speeds[model] / job.work_s, job.expected_bucket),
        };
        self.model.learn(&SpeedMeasurement {
            family: &episode.families[job.family],
            user: "",
            model: &episode.models[model].name,
            setup: (job.gpus as u64) << u8::BITS | u64::from(bucket),
            source,
            log_rate: rate.ln(),
        });
        self.is_stale[job.family] = true;
        // The critic must see at once what a probe has taught.
        if !known.is_measured {
            self.current(episode, job.family);
        }
    }
}

impl LeanCluster<'_> {
    pub(super) fn report_progress(&mut self, index: usize) {
        let run = &mut self.running[index];
        run.report_s = f64::INFINITY;
        self.speeds.measure(self.episode, run, RateSource::Steps);
    }

    pub(super) fn measure_at_end(&mut self, run: &RunningJob) {
        if run.report_s.is_finite() && self.now_s - run.started_s >= SURELY_MEASURED_S {
            self.speeds.measure(self.episode, run, RateSource::Steps);
        }
        if self.episode.jobs[run.id].succeeds && run.history.ran_s == 0.0 {
            self.speeds.measure(self.episode, run, RateSource::Runtime);
        }
    }
}
