//! What a leader knows of jobs from what they report: the same [`Insight`] as the twin publishes of its own jobs.
//!
//! Rank 0 speaks for its gang. How far its totals move on in a while without pauses is one [`Observation`] of the shape that
//! the job runs in. A throughput model is fitted to those on each GPU model; what the job says of its batches tells what
//! more workers would be worth. A job that reports neither samples nor batches stays unknown, and has no insight.
//!
//! All of it is the memory of one leader. The next one knows a running job again after two measurements' time, and a waiting
//! one after it has run again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_types::{Attempt, BatchReport, Epoch, JobId, MILLI, Rank, StepTimes, TaskProgress};

use super::Change;
use super::gpu_speeds::Speeds;
use super::{Insight, Insights, Record, Speed};
use crate::goodput::{
    BatchLimits, GpuSpeedModel, GradientNoise, Observation, Seen, SpeedModel, fit,
};
use berth_state::{Job, State};

/// A measurement takes at least so long, and so many steps. The first one of an attempt warms up and does not count.
const MEASURED_MS: u64 = 10_000;
const MEASURED_STEPS: u64 = 10;
/// What a start costs, until the job has shown it.
const USUAL_START_MS: u64 = 30_000;
/// A start that lasts longer is no longer waited for: the job may have stopped reporting.
const LONGEST_START_MS: u64 = 600_000;
/// An attempt that begins so soon after the last one has not waited for room.
const AT_ONCE_MS: u64 = 2_000;

/// What is known of all jobs that report.
#[derive(Debug, Default)]
pub struct Reported {
    /// Attempts that started before were not seen to start.
    since_ms: u64,
    jobs: BTreeMap<JobId, Known>,
    /// Those whose insight may be outdated: they have reported, have a new attempt, or are starting.
    stale: BTreeSet<JobId>,
    speeds: Speeds,
    insights: Insights,
}

/// What is known of one.
#[derive(Debug, Default)]
struct Known {
    /// The generation of the attempt in `epoch`.
    generation: u32,
    /// Its workers.
    size: usize,
    change: Option<Change>,
    /// The attempt that was heard of last.
    epoch: Epoch,
    place: Option<Place>,
    batch: Option<BatchReport>,
    /// Samples of a step of all workers.
    global: f64,
    most_global: f64,
    step: u64,
    /// As reported last, and what of it counted.
    samples: f64,
    done: f64,
    at_ms: u64,
    mark: Option<Mark>,
    is_warm: bool,
    start_ms: Option<u64>,
    seen: BTreeMap<Arc<str>, Seen>,
    speed: Option<Arc<dyn Speed>>,
    /// Something is not published yet.
    is_news: bool,
    is_starting: bool,
}

/// Whole GPUs of one model, one for each worker.
#[derive(Clone, Debug)]
struct Place {
    gpu_model: Arc<str>,
    nodes: u32,
    workers: u32,
}

/// Where a measurement begins.
#[derive(Clone, Copy, Debug)]
struct Mark {
    at_ms: u64,
    step: u64,
    samples: f64,
    times: Option<StepTimes>,
}

impl Reported {
    /// Of a leader that begins now.
    pub fn new(now_ms: u64) -> Self {
        Self {
            since_ms: now_ms,
            ..Self::default()
        }
    }

    /// A rank of a job's current attempt said how far it is.
    pub fn hear(&mut self, now_ms: u64, state: &State, job: &Job, rank: Rank, said: &TaskProgress) {
        let Some(attempt) = job
            .attempt
            .as_deref()
            .filter(|attempt| attempt.member(rank) == Some(0))
        else {
            return;
        };
        if said.samples == 0 && said.batch.is_none() {
            return;
        }
        let known = self.jobs.entry(job.id).or_default();
        self.stale.insert(job.id);
        if job.generation().is_some_and(|own| own.is_forming) {
            return;
        }
        known.change = known.changed(job, attempt, now_ms).or(known.change);
        if known.epoch != attempt.epoch {
            known.begin(attempt, Place::of(attempt, state));
            if attempt.started_ms >= self.since_ms {
                known.start_ms = Some(now_ms.saturating_sub(attempt.started_ms));
            }
        }
        if known.generation != attempt.training().0 {
            known.begin(attempt, Place::of(attempt, state));
        }
        let Some((gpu_model, observation)) = known.hear(now_ms, said) else {
            return;
        };
        let seen = known.seen.entry(Arc::clone(&gpu_model)).or_default();
        if seen.learn(observation, fit) {
            known.speed = None;
            self.speeds.learn(&gpu_model, &known.seen);
        }
    }

    /// An attempt of a job has begun or ended.
    pub fn on_attempt_changed(&mut self, job: JobId) {
        if self.jobs.contains_key(&job) {
            self.stale.insert(job);
        }
    }

    /// A job is over.
    pub fn forget(&mut self, job: JobId) {
        if self.jobs.remove(&job).is_some() {
            self.stale.remove(&job);
            self.insights.remove(&job);
        }
    }

    /// What policies may know now. The entries of unchanged jobs are shared with the previous result.
    pub fn insights(&mut self, now_ms: u64, state: &State) -> Insights {
        if !self.jobs.is_empty() && self.speeds.look(state) {
            for (id, known) in &mut self.jobs {
                (known.speed, known.is_news) = (None, true);
                self.stale.insert(*id);
            }
        }
        self.stale.retain(|id| {
            let (Some(known), Some(job)) = (self.jobs.get_mut(id), state.job(*id)) else {
                return false;
            };
            let is_starting = known.is_starting(now_ms, job);
            if known.is_news || is_starting != known.is_starting {
                (known.is_news, known.is_starting) = (false, is_starting);
                self.insights
                    .insert(*id, Arc::new(known.insight(job, &self.speeds)));
            }
            is_starting
        });
        self.insights.clone()
    }
}

impl Place {
    /// `None` if workers share GPUs, have several, or have different ones: nothing could be learned for other shapes.
    fn of(attempt: &Attempt, state: &State) -> Option<Self> {
        let mut nodes = Vec::new();
        let mut gpu_model: Option<&str> = None;
        let (_, workers) = attempt.training();
        for task in attempt.workers().take(workers) {
            let [share] = task.placement.gpus.as_slice() else {
                return None;
            };
            let node = state.nodes.get(&task.placement.node)?;
            let model = &*node.spec.gpus.get(usize::from(share.gpu))?.model;
            if share.milligpu != MILLI || *gpu_model.get_or_insert(model) != model {
                return None;
            }
            nodes.push(node.id);
        }
        nodes.sort_unstable();
        nodes.dedup();
        Some(Self {
            gpu_model: gpu_model?.into(),
            nodes: u32::try_from(nodes.len()).ok()?,
            workers: u32::try_from(workers).ok()?,
        })
    }
}

impl Known {
    fn begin(&mut self, attempt: &Attempt, place: Option<Place>) {
        (self.epoch, self.generation) = (attempt.epoch, attempt.training().0);
        self.place = place;
        self.size = attempt.training().1;
        (self.mark, self.is_warm) = (None, false);
    }

    /// The change that lies between the last word of a job and this one, if it has not waited in between.
    fn changed(&self, job: &Job, attempt: &Attempt, at_ms: u64) -> Option<Change> {
        let (generation, size) = attempt.training();
        let ms = if self.epoch == attempt.epoch {
            job.generation()
                .filter(|_| generation != self.generation)?
                .pause_ms?
        } else {
            let before = job.past.last().filter(|past| past.epoch == self.epoch)?;
            let has_waited = attempt.started_ms > before.ended_ms + AT_ONCE_MS;
            let was_planned = matches!(before.end, berth_types::AttemptEnd::Evicted { .. });
            (was_planned && !has_waited).then(|| at_ms.saturating_sub(before.ended_ms))?
        };
        let direction = size.cmp(&self.size);
        Some(Change {
            direction,
            ms,
            at_ms,
        })
    }

    /// Takes a report down. An observation and its GPU model, if a measurement of a new shape is complete.
    fn hear(&mut self, now_ms: u64, said: &TaskProgress) -> Option<(Arc<str>, Observation)> {
        self.is_news = true;
        let workers = self.place.as_ref().map_or(1, |place| place.workers);
        if let Some(batch) = said.batch {
            if self.batch.replace(batch) != Some(batch) {
                self.speed = None;
            }
            self.resize(batch.global(workers) as f64);
        }
        let samples = match said.samples {
            // Of steps that are new, each has the samples that it has now.
            0 => (self.samples + (said.step as f64 - self.step as f64) * self.global).max(0.0),
            samples => samples as f64,
        };
        self.step = said.step;
        self.count(samples);
        self.at_ms = now_ms;
        let here = Mark {
            at_ms: now_ms,
            step: said.step,
            samples,
            times: said.times,
        };
        if said.pause_ms.is_some() {
            self.mark = None;
            return None;
        }
        let mark = *self.mark.get_or_insert(here);
        let steps = said.step.saturating_sub(mark.step);
        if steps < MEASURED_STEPS || now_ms < mark.at_ms + MEASURED_MS {
            return None;
        }
        self.mark = Some(here);
        if !std::mem::replace(&mut self.is_warm, true) {
            return None;
        }
        let place = self.place.clone()?;
        let observation = self.observation(&place, &mark, &here)?;
        Some((place.gpu_model, observation))
    }

    /// Samples that are new count as much as those of the first batch would; an attempt that begins further back has lost
    /// what lies between.
    fn count(&mut self, samples: f64) {
        if self.samples == 0.0 {
            self.done = samples;
        } else if samples < self.samples {
            self.done *= samples / self.samples;
        } else {
            let scale = self.global / f64::from(self.limits().first);
            let worth = match scale > 1.0 {
                true => self.noise().gain(scale) / scale,
                false => 1.0,
            };
            self.done += (samples - self.samples) * worth;
        }
        self.samples = samples;
    }

    /// The batch of all workers is this now.
    fn resize(&mut self, global: f64) {
        if global > 0.0 && global != self.global {
            self.global = global;
            self.most_global = self.most_global.max(global);
            (self.mark, self.speed) = (None, None);
        }
    }

    fn observation(&mut self, place: &Place, from: &Mark, to: &Mark) -> Option<Observation> {
        let steps = to.step.saturating_sub(from.step) as f64;
        if self.batch.is_none_or(|batch| batch.local == 0) {
            let global = ((to.samples - from.samples) / steps).round();
            // What fewer than all workers do is no step of the gang.
            let is_new = (global / self.global.max(1.0) - 1.0).abs() > 0.01;
            if is_new {
                self.resize(global);
            }
        }
        let accumulated = self.batch.map_or(0, |batch| batch.accumulated);
        let parts = f64::from(accumulated) + 1.0;
        let samples = (self.global / f64::from(place.workers) / parts).round();
        let measured_s = to.at_ms.saturating_sub(from.at_ms) as f64 / 1e3 / steps;
        let (whole_s, compute_s) = match (from.times, to.times) {
            (Some(from), Some(to)) => {
                let spent_s = |from: u64, to: u64| to.saturating_sub(from) as f64 / 1e6 / steps;
                let compute_s =
                    spent_s(from.compute_us, to.compute_us) + spent_s(from.input_us, to.input_us);
                (spent_s(from.total_us, to.total_us), compute_s)
            }
            // Without a word on it, all of a step is computing.
            _ => (measured_s, measured_s),
        };
        let is_sound = 0.0 < compute_s && compute_s <= whole_s && samples >= 1.0;
        let synchronise_s = whole_s - compute_s;
        is_sound.then(|| Observation {
            nodes: place.nodes,
            workers: place.workers,
            samples: samples as u32,
            step_s: compute_s / parts + synchronise_s,
            synchronise_s,
        })
    }

    /// What the job's batch may be. One that says nothing of it keeps the batch that it has.
    fn limits(&self) -> BatchLimits {
        let batch = self.batch.unwrap_or_default();
        let now = (self.global.round() as u32).max(1);
        let first = if batch.first > 0 { batch.first } else { now };
        let most = batch.most.max(first);
        BatchLimits {
            first,
            most,
            local_least: 1,
            local_most: match batch.local_most {
                0 => most,
                fits => fits,
            },
            fixed: most == first,
        }
    }

    /// Without a word on it, larger batches are worth nothing.
    fn noise(&self) -> GradientNoise {
        let scale = self.batch.map_or(0, |batch| batch.noise_scale);
        GradientNoise {
            squared_norm: 1.0,
            variance: scale as f64 / f64::from(self.limits().first),
        }
    }

    /// True while the newest attempt of a job that reports has not reported yet.
    fn is_starting(&self, now_ms: u64, job: &Job) -> bool {
        let attempt = job.attempt.as_ref();
        attempt.is_some_and(|attempt| {
            attempt.epoch != self.epoch && now_ms < attempt.started_ms + LONGEST_START_MS
        })
    }

    fn insight(&mut self, job: &Job, speeds: &Speeds) -> Insight {
        let (limits, noise) = (self.limits(), self.noise());
        let models = speeds
            .models()
            .map(|(gpu_model, gpus_per_node, single_gpu)| {
                let seen = self.seen.get(gpu_model).cloned().unwrap_or_default();
                let model = GpuSpeedModel {
                    gpu_model: Arc::clone(gpu_model),
                    gpus_per_node,
                    limits,
                    single_gpu,
                    fitted: seen.fitted,
                };
                (model, seen.observations)
            });
        let models: Vec<(GpuSpeedModel, Arc<Vec<Observation>>)> = models.collect();
        let largest = self.seen.values().map(Seen::largest).max().unwrap_or(0);
        if self.speed.is_none() && largest > 0 {
            let fitted = models.iter().find_map(|(model, _)| model.fitted);
            self.speed = Some(Arc::new(SpeedModel {
                models: models.iter().map(|(model, _)| model.clone()).collect(),
                blind: fitted.map(|fitted| (fitted, limits)),
                noise: Some(noise),
                asked_batch: limits.first,
            }));
        }
        Insight {
            duration: None,
            speed: self.speed.clone(),
            restart_ms: self.start_ms.unwrap_or(USUAL_START_MS),
            saves: !job.checkpoints.is_empty() && job.spec.grace_ms > 0,
            resizes: false,
            // As for jobs in the twin: each size is tried before the next one that is twice as large.
            max_workers: largest.saturating_mul(2).min(limits.most),
            restarts: job.epoch.0.saturating_sub(1),
            starting: self.is_starting,
            change: self.change,
            record: Some(Arc::new(Record {
                done: self.done,
                total: None,
                at_ms: self.at_ms,
                noise: Some(noise),
                models,
                most_batch: (self.most_global as u32).max(limits.most),
            })),
        }
    }
}
