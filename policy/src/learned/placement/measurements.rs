//! All that placement has measured: it follows the views, outlives the leader in notes, and makes each round's [`Agent`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use berth_planner::policy::{Note, View};
use berth_planner::{Job, NodeShape, Notes, State};
use berth_types::{MILLI, PlacementReport, RuntimeError};
use imbl::OrdMap;

use super::conditions::Conditions;
use super::features::{COUNT, Load};
use super::speeds::{self, Measurement, Source, Speeds};
use super::{Agent, Placement};
use crate::learned::durations::span;
use crate::learned_state::{self, hash};
use crate::{duration, priors};

/// Most families, and most GPUs and nodes, in the report.
pub(super) const MAX_REPORTED: usize = 40;
/// A report is written again after this many milliseconds for each of its bytes, which bounds its share of the log.
const REPORT_MS_PER_BYTE: u64 = 4;
/// The newest decisions whose rows the network sees.
const MAX_RECENT: usize = 16;

/// See the [module](self).
#[derive(Clone, Debug, Default)]
pub(in crate::learned) struct Knowledge {
    speeds: Arc<Speeds>,
    conditions: Conditions,
    /// As of the last view.
    shapes: OrdMap<Arc<NodeShape>, u32>,
    /// True if GPUs differ in model or memory.
    is_mixed: bool,
    now_ms: u64,
    /// The last report, and when the next may be written.
    reported: (Vec<u8>, u64),
    recent: VecDeque<Vec<f32>>,
}

impl Knowledge {
    pub(in crate::learned) fn observe(&mut self, view: &View) {
        self.now_ms = view.now_ms;
        self.conditions.observe(view);
        if !self.shapes.ptr_eq(&view.state.shapes) {
            self.shapes = view.state.shapes.clone();
            let gpus = self.shapes.keys().flat_map(|shape| shape.gpus.keys());
            self.is_mixed =
                BTreeSet::from_iter(gpus.map(|(model, bytes)| (model, bytes >> 30))).len() > 1;
            Arc::make_mut(&mut self.speeds).set_models(&models(&view.state));
        }
    }

    /// True if the cluster has GPU models to compare.
    fn compares_models(&self) -> bool {
        self.speeds.models().len() > 1
    }

    /// A job was measured to make so many steps a second, with its GPUs to itself.
    pub(in crate::learned) fn on_step_rate(&mut self, job: &Job, view: &View, steps_per_s: f64) {
        self.measure(job, view, Source::Steps, steps_per_s);
    }

    /// A job's record has changed, perhaps by its first checkpoint.
    pub(in crate::learned) fn on_change(&mut self, job: &Job) {
        if !self.compares_models() || job.checkpoints.is_empty() || job.saves_on_own_schedule() {
            return;
        }
        let family = speeds::key(&priors::family(job));
        if self.speeds.may_learn_saves(family) {
            Arc::make_mut(&mut self.speeds).learn_saves(family);
        }
    }

    /// A job has completed after so long, in the attempt that this record has.
    pub(in crate::learned) fn on_completed(&mut self, job: &Job, view: &View, ran_ms: u64) {
        if job.past.is_empty() && job.replica.is_none() && job.spec.pods.is_none() {
            self.measure(job, view, Source::Runtime, 1_000.0 / ran_ms as f64);
        }
    }

    fn measure(&mut self, job: &Job, view: &View, source: Source, rate: f64) {
        let Some(attempt) = job
            .attempt
            .as_ref()
            .filter(|attempt| self.compares_models() && attempt.beside.is_none())
        else {
            return;
        };
        let mut gpus = attempt.gpus();
        gpus.sort_unstable();
        let mut models = gpus.iter().map(|(node, gpu)| {
            Some(
                &view
                    .state
                    .nodes
                    .get(node)?
                    .spec
                    .gpus
                    .get(usize::from(*gpu))?
                    .model,
            )
        });
        let has_whole_gpus = duration::held_milligpu(job) == gpus.len() as u64 * u64::from(MILLI);
        let Some(model) = models
            .next()
            .flatten()
            .filter(|first| has_whole_gpus && models.all(|model| model == Some(first)))
        else {
            return;
        };
        let mut nodes = Vec::from_iter(gpus.iter().map(|(node, _)| *node));
        nodes.dedup();
        let paces = self
            .conditions
            .summary()
            .of(&nodes, &gpus)
            .map(|(_, condition)| condition.pace);
        let expected = match source {
            Source::Steps => 0,
            Source::Runtime => span(job.spec.expected_ms),
        };
        let run = Measurement {
            family: &priors::family(job),
            user: &job.spec.user,
            model,
            setup: hash(gpus.len() as u64, &[expected]),
            source,
            log_rate: (rate / paces.fold(1.0, f64::min)).ln(),
        };
        Arc::make_mut(&mut self.speeds).learn(&run);
    }

    /// The agent for this round; `None` if all GPUs are equally good, so that the tightest fit is the best.
    pub(in crate::learned) fn agent(
        &self,
        mode: Placement,
        weights: [f32; COUNT],
        view: &View,
        waiting_milligpu: u64,
    ) -> Option<Agent> {
        let conditions = match mode {
            Placement::Tightest => return None,
            Placement::Fastest => Arc::default(),
            Placement::Learned => Arc::clone(self.conditions.summary()),
        };
        (self.is_mixed || !conditions.suspects.is_empty()).then(|| Agent {
            mode,
            speeds: Arc::clone(&self.speeds),
            conditions,
            weights,
            load: Load::of(&view.state, waiting_milligpu),
            probes: view.state.initial_version >= berth_types::job_rules::RELEASE_0_5,
            outlooks: BTreeMap::new(),
        })
    }

    /// The network has seen these rows in one decision.
    pub(in crate::learned) fn on_decision(&mut self, rows: Vec<f32>) {
        if self.recent.len() >= MAX_RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back(rows);
    }

    /// The rows of the newest decisions, and how many each had.
    pub(in crate::learned) fn recent_rows(&self) -> (Vec<f32>, Vec<usize>) {
        let counts = self.recent.iter().map(|rows| rows.len() / COUNT);
        (
            self.recent.iter().flatten().copied().collect(),
            counts.collect(),
        )
    }

    pub(in crate::learned) fn note(
        &mut self,
        runtime_errors: Vec<RuntimeError>,
        news: &mut Vec<Note>,
    ) {
        if self.speeds.has_news() {
            Arc::make_mut(&mut self.speeds).note(news);
        }
        self.conditions.note(news);
        let (last, due_ms) = &self.reported;
        let pause_ms = REPORT_MS_PER_BYTE * last.len() as u64;
        // The second case is a clock that was set back.
        if self.now_ms < *due_ms && *due_ms <= self.now_ms + pause_ms {
            return;
        }
        let families = MAX_REPORTED.min(4 * MAX_REPORTED / self.speeds.models().len().max(1));
        let report = PlacementReport {
            speeds: if self.compares_models() {
                self.speeds.report(families)
            } else {
                Vec::new()
            },
            degraded: self.conditions.report(),
            runtime_errors,
        };
        let (key, bytes) =
            learned_state::write(PlacementReport::SUBJECT, PlacementReport::KEY, &report);
        if bytes != *last && (!last.is_empty() || report != PlacementReport::default()) {
            self.reported = (
                bytes.clone(),
                self.now_ms + REPORT_MS_PER_BYTE * bytes.len() as u64,
            );
            news.push((key, bytes));
        }
    }

    pub(in crate::learned) fn recall(&mut self, notes: &Notes) {
        Arc::make_mut(&mut self.speeds).recall(notes);
        self.conditions.recall(notes);
        let written = notes
            .about(PlacementReport::SUBJECT)
            .find(|(key, _)| *key == PlacementReport::KEY);
        self.reported = (
            written.map(|(_, bytes)| bytes.to_vec()).unwrap_or_default(),
            0,
        );
    }
}

/// The cluster's GPU models, each with the most memory that it comes with.
fn models(state: &State) -> BTreeMap<&str, u64> {
    let gpus = BTreeSet::from_iter(state.shapes.keys().flat_map(|shape| shape.gpus.keys()));
    gpus.into_iter()
        .map(|(model, bytes)| (model.as_str(), *bytes))
        .collect()
}

/// What a cluster has learned of its jobs' speeds: for a job, its speed on each GPU model, by the model's name in lower case.
pub fn measured_speeds(state: &State) -> impl Fn(&Job) -> BTreeMap<String, f64> + use<> {
    let mut speeds = Speeds::default();
    speeds.recall(&state.notes);
    speeds.set_models(&models(state));
    move |job| {
        let names = speeds.models().iter().map(|model| model.name.clone());
        names
            .zip(
                speeds
                    .of(speeds::key(&priors::family(job)))
                    .iter()
                    .map(|speed| speed.log.exp()),
            )
            .collect()
    }
}
