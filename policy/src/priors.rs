//! What is known of a job before it has shown it itself: from jobs of its family.
//!
//! A family is what a user runs again and again: the label `family`, else the name without what counts up. Of each family
//! this keeps every configuration that one of its jobs was seen in, with a throughput model fitted to all of them; how the
//! noise of the gradient went over the longest of its runs; how much work those that finished were; how much slower its
//! jobs get on than the model says; and what a start really costs them. A job's own statistics come before its family's.
//!
//! Sources: the throughput model is that of Pollux (Qiao et al., OSDI 2021, section 3.2); that what recurs is worth
//! remembering, Hu et al., SC 2021, section 3.3 (users submit like jobs over and over).

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use berth_planner::Job;
use berth_planner::Notes;
use berth_planner::estimate::{Change, Configuration, Insight, Record, Speed};
use berth_planner::goodput::{GpuSpeedModel, GradientNoise, Observation, SpeedModel, fit};
use berth_planner::policy::{Note, View};
use berth_types::{JobId, NodeId};
use serde::{Deserialize, Serialize};

use crate::{history, learned_state};

/// The subject of its notes.
const SPEEDS: &str = "speeds";

/// Most families remembered; the half that was not met for longest is forgotten then.
const MAX_FAMILIES: usize = 4_096;
/// Most configurations of a family on one GPU model.
const MAX_OBSERVATIONS: usize = 256;
/// Weight of a new measurement of the pace.
const NEWEST: f64 = 0.05;
/// Weight of a new measurement of what a start costs.
const NEWEST_START: f64 = 0.2;
/// Longest start that is believed, in seconds.
const LONGEST_START_S: f64 = 3_600.0;
/// Steps in which the noise of a gradient is told apart, for each factor of e. Finer ones change no decision, and each one
/// costs the whole table of speeds.
const NOISE_STEPS: f64 = 8.0;
/// Most steps of the noise that a family has speeds for at a time.
const MAX_SPEEDS: usize = 64;
/// Points of the gradient's noise over a run.
const MAX_POINTS: usize = 256;
/// Standard deviation of the logarithm of the work of a job unlike any that ended.
const UNKNOWN_LOG_SD: f64 = 1.5;

/// What is known of families of jobs.
#[derive(Clone, Debug, Default)]
pub struct Priors {
    families: BTreeMap<String, Family>,
    open: BTreeMap<JobId, Open>,
    met: u64,
    /// The newest version that a family has.
    version: u64,
    /// Families that have changed since their notes were written.
    unwritten: BTreeSet<String>,
}

/// What is known of one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Family {
    models: Vec<Seen>,
    /// By progress, of the longest run.
    noise: Vec<(f64, GradientNoise)>,
    most_batch: u32,
    /// Logarithms of the work of those that finished: count, mean, sum of squared differences.
    total: (u32, f64, f64),
    /// Progress per second over what the model says.
    pace: Option<f64>,
    /// From a start to the first progress, in seconds.
    start_s: Option<f64>,
    longest: f64,
    met: u64,
    /// Another one after everything that changes its speed; no two families share one.
    version: u64,
    /// How fast its jobs are, by the noise of their gradient in steps.
    #[serde(skip)]
    speeds: BTreeMap<i64, Arc<Remembered>>,
    /// What it costs a job that runs to get fewer, as many other, and more GPUs, in seconds.
    #[serde(default)]
    change_s: [Option<f64>; 3],
}

/// What was seen on one GPU model.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Seen {
    model: GpuSpeedModel,
    observations: Vec<Observation>,
    /// How many of them the model was fitted to.
    fitted: usize,
}

/// Speeds that are worked out once.
#[derive(Debug)]
struct Remembered {
    learned: SpeedModel,
    goodputs: Mutex<BTreeMap<Shape, Option<f64>>>,
}

impl Speed for Remembered {
    fn goodput(&self, configuration: &Configuration<'_>) -> Option<f64> {
        let shape = (
            configuration.gpu_model.to_owned(),
            configuration.nodes,
            configuration.workers,
        );
        let mut goodputs = self.goodputs.lock().unwrap_or_else(PoisonError::into_inner);
        let goodput = || self.learned.goodput(configuration);
        *goodputs.entry(shape).or_insert_with(goodput)
    }

    fn steps_per_s(&self, configuration: &Configuration<'_>) -> Option<f64> {
        self.learned.steps_per_s(configuration)
    }
}

/// A job that was there in the last view.
#[derive(Clone, Debug)]
struct Open {
    family: String,
    record: Arc<Record>,
    seen: BTreeMap<Arc<str>, usize>,
    noise: Vec<(f64, GradientNoise)>,
    /// Progress per second between the last two records.
    rate: f64,
    /// Where it ran when it was seen last.
    running: Option<Shape>,
    /// The attempt whose start is not measured yet: when it began, and the progress until then.
    start: Option<(u64, f64)>,
    /// Its last change that was learned from.
    change: Option<Change>,
}

/// GPU model, nodes, GPUs.
type Shape = (String, u32, u32);

/// What may be expected of a job.
#[derive(Clone, Debug)]
pub struct Outlook {
    /// How fast it is where, in samples per second that count; `None` if nothing is known of its family.
    pub speed: Option<Arc<dyn Speed>>,
    /// Work that is left, in samples that count.
    pub left: f64,
    /// Standard deviation of the logarithm of all its work; above 1 if no like job ever finished.
    pub log_sd: f64,
    /// Progress per second over what `speed` says.
    pub pace: f64,
    /// What a start costs before work goes on, in seconds; `None` if no like job was seen to start.
    pub start_s: Option<f64>,
    /// Two outlooks of a job with the same version have the same speed.
    pub version: (u64, i64),
    /// What it costs to get fewer, as many other, and more GPUs while it runs, in seconds.
    pub change_s: [Option<f64>; 3],
}

/// Where a job runs, if it does, on GPUs of one model.
fn shape(job: &Job, view: &View) -> Option<Shape> {
    let attempt = job.attempt.as_ref()?;
    let nodes: BTreeMap<NodeId, u32> =
        attempt
            .tasks
            .iter()
            .fold(BTreeMap::new(), |mut nodes, task| {
                *nodes.entry(task.placement.node).or_default() += task.placement.gpus.len() as u32;
                nodes
            });
    let model = |node: &NodeId| Some(&view.state.nodes.get(node)?.spec.gpus.first()?.model);
    let first = model(nodes.keys().next()?)?;
    let alike = nodes.keys().all(|node| model(node) == Some(first));
    alike.then(|| (first.to_string(), nodes.len() as u32, nodes.values().sum()))
}

/// The family of a job.
pub fn family(job: &Job) -> String {
    match job.spec.labels.get("family") {
        Some(family) => family.clone(),
        None => format!("{}/{}", job.spec.user, history::family(&job.spec.name)),
    }
}

impl Priors {
    /// Learns from what jobs were seen to do since the last view, and from those that are gone.
    pub fn observe(&mut self, view: &View) {
        let gone: Vec<JobId> = (self.open.keys().copied())
            .filter(|id| !view.state.jobs.contains_key(id))
            .collect();
        let finished: BTreeMap<JobId, u64> = (view
            .state
            .events
            .iter()
            .rev()
            .take(if gone.is_empty() { 0 } else { 4096 }))
        .filter(|event| berth_planner::JobEvent::Completed.is(event))
        .filter_map(|event| Some((event.job?, event.at_ms)))
        .collect();
        for id in gone {
            if let (Some(open), Some(&at_ms)) = (self.open.remove(&id), finished.get(&id)) {
                self.close(&open, at_ms);
            }
        }
        for (id, insight) in view.insights.iter() {
            if let Some(job) = view.state.jobs.get(id) {
                self.look(*id, job, insight, view);
            }
        }
        if self.families.len() > MAX_FAMILIES {
            let mut met: Vec<u64> = self.families.values().map(|f| f.met).collect();
            met.sort_unstable();
            let oldest = met[met.len() / 2];
            self.families.retain(|_, family| family.met > oldest);
            self.unwritten
                .retain(|name| self.families.contains_key(name));
        }
    }

    fn close(&mut self, open: &Open, at_ms: u64) {
        let since_s = at_ms.saturating_sub(open.record.at_ms) as f64 / 1000.0;
        let total = open.record.done + open.rate * since_s;
        if total <= 0.0 {
            return;
        }
        let family = self.families.entry(open.family.clone()).or_default();
        self.unwritten.insert(open.family.clone());
        let (count, mean, squares) = &mut family.total;
        *count += 1;
        let off = total.ln() - *mean;
        *mean += off / f64::from(*count);
        *squares += off * (total.ln() - *mean);
    }

    fn look(&mut self, id: JobId, job: &Job, insight: &Insight, view: &View) {
        let Some(record) = &insight.record else {
            return;
        };
        self.met += 1;
        let before = self.open.get(&id);
        if before.is_some_and(|before| Arc::ptr_eq(&before.record, record)) {
            return;
        }
        let mut open = before.cloned().unwrap_or_else(|| Open {
            family: family(job),
            record: Arc::clone(record),
            seen: BTreeMap::new(),
            noise: Vec::new(),
            rate: 0.0,
            running: None,
            start: None,
            // It may have been learned from already, by another leader.
            change: insight.change,
        });
        let family = self.families.entry(open.family.clone()).or_default();
        family.met = self.met;
        family.learn_change(&mut open.change, insight.change);
        let began_ms = job.attempt.as_ref().map(|attempt| attempt.started_ms);
        if insight.starting {
            open.start = began_ms.map(|began_ms| (began_ms, record.done));
        }
        let running = shape(job, view).filter(|_| !insight.starting);
        let ms = record.at_ms.saturating_sub(open.record.at_ms);
        let gained = record.done - open.record.done;
        if ms > 0 && gained > 0.0 {
            open.rate = gained / (ms as f64 / 1000.0);
            if running == open.running && running.is_some() {
                family.learn_pace(open.rate, &running, record.noise);
                let start = open.start.take().filter(|(ms, _)| began_ms == Some(*ms));
                if let Some((began_ms, before)) = start {
                    // Until it was seen first, less what its progress by then took.
                    let since_s = open.record.at_ms.saturating_sub(began_ms) as f64 / 1000.0;
                    family.learn_start(since_s - (open.record.done - before) / open.rate);
                }
            }
        }
        open.running = running;
        family.longest = family.longest.max(record.done);
        let mut is_news = record.most_batch > family.most_batch;
        family.most_batch = family.most_batch.max(record.most_batch);
        family.learn_noise(&mut open.noise, record.done, record.noise);
        for (model, observations) in &record.models {
            let seen = open.seen.entry(model.gpu_model.clone()).or_default();
            if observations.len() > *seen || *seen == 0 {
                is_news |= family.learn(model, &observations[*seen..]);
                *seen = observations.len();
            }
        }
        if is_news {
            self.version += 1;
            family.version = self.version;
            family.speeds.clear();
            self.unwritten.insert(open.family.clone());
        }
        open.record = Arc::clone(record);
        self.open.insert(id, open);
    }

    /// What may be expected of a job that shows this. What is known to be true comes first, then what the job was seen to
    /// do, then its family.
    pub fn outlook(&mut self, job: &Job, insight: Option<&Insight>) -> Outlook {
        let record = insight.and_then(|insight| insight.record.as_deref());
        let done = record.map_or(0.0, |record| record.done);
        let own = record.and_then(|record| record.noise);
        if let Some(total) = record.and_then(|record| record.total) {
            return Outlook {
                speed: insight.and_then(|insight| insight.speed.clone()),
                left: (total - done).max(0.0),
                log_sd: 0.0,
                pace: 1.0,
                start_s: None,
                change_s: [None; 3],
                version: (u64::MAX, done.to_bits() as i64),
            };
        }
        let Some(family) = self.families.get_mut(&family(job)) else {
            return Outlook {
                speed: None,
                left: done,
                log_sd: UNKNOWN_LOG_SD,
                pace: 1.0,
                start_s: None,
                change_s: [None; 3],
                version: (0, 0),
            };
        };
        let noise = own.or_else(|| family.noise_at(done));
        let (left, log_sd) = family.left(done);
        Outlook {
            speed: noise.and_then(|noise| family.speed(noise)),
            left,
            log_sd,
            pace: family.pace.unwrap_or(1.0),
            start_s: family.start_s,
            change_s: family.change_s,
            version: (family.version, noise.map_or(0, step)),
        }
    }

    /// Adds the families that have changed.
    pub(crate) fn note(&mut self, news: &mut Vec<Note>) {
        // They are far larger than other notes.
        let names =
            std::iter::from_fn(|| self.unwritten.pop_first()).take(learned_state::AT_ONCE / 16);
        news.extend(names.filter_map(|name| {
            Some(learned_state::write(
                SPEEDS,
                &name,
                self.families.get(&name)?,
            ))
        }));
    }

    pub(crate) fn recall(&mut self, known: &Notes) {
        for (name, family) in learned_state::read::<Family>(known, SPEEDS) {
            self.version += 1;
            self.met = self.met.max(family.met);
            self.families.insert(
                name.to_owned(),
                Family {
                    version: self.version,
                    ..family
                },
            );
        }
    }

    /// What is known, as the past of another cluster: without the jobs that are open.
    pub fn into_past(mut self) -> Self {
        self.open.clear();
        self
    }
}

/// The noise of a gradient in steps: what it is worth to have larger batches depends on nothing else.
fn step(noise: GradientNoise) -> i64 {
    let ratio = noise.variance / noise.squared_norm.max(1e-300);
    (ratio.clamp(1e-9, 1e15).ln() * NOISE_STEPS).round() as i64
}

impl Outlook {
    /// What a change in this direction costs. One that no job of the family has had is taken to cost as much as the dearest.
    pub fn price_s(&self, direction: Ordering) -> Option<f64> {
        let dearest = || self.change_s.into_iter().flatten().reduce(f64::max);
        self.change_s[slot(direction)].or_else(dearest)
    }
}

fn slot(direction: Ordering) -> usize {
    (direction as i8 + 1) as usize
}

impl Family {
    /// True if that changes what it says of speeds.
    fn learn(&mut self, model: &GpuSpeedModel, observations: &[Observation]) -> bool {
        let known = (self.models.iter()).position(|m| m.model.gpu_model == model.gpu_model);
        let at = known.unwrap_or_else(|| {
            let fitted = None;
            let model = GpuSpeedModel {
                fitted,
                ..model.clone()
            };
            self.models.push(Seen {
                model,
                observations: Vec::new(),
                fitted: 0,
            });
            self.models.len() - 1
        });
        let Seen {
            model: kept,
            observations: seen,
            fitted,
        } = &mut self.models[at];
        let mut is_news = known.is_none() || kept.limits.most < model.limits.most;
        kept.limits.most = kept.limits.most.max(model.limits.most);
        for new in observations {
            let same = |o: &Observation| {
                (o.nodes, o.workers, o.samples) == (new.nodes, new.workers, new.samples)
            };
            if seen.len() < MAX_OBSERVATIONS && !seen.iter().any(same) {
                seen.push(*new);
            }
        }
        // The more is known, the less each one changes.
        if seen.len() > *fitted + *fitted / 8 {
            kept.fitted = fit(seen);
            *fitted = seen.len();
            is_news = true;
        }
        is_news
    }

    /// Learns from a job that ran in this shape since it was seen last.
    fn learn_pace(&mut self, rate: f64, shape: &Option<Shape>, noise: Option<GradientNoise>) {
        let Some((gpu_model, nodes, workers)) = shape else {
            return;
        };
        let configuration = Configuration {
            gpu_model,
            nodes: *nodes,
            workers: *workers,
        };
        let speed = noise.and_then(|noise| self.speed(noise));
        let goodput = speed.and_then(|speed| speed.goodput(&configuration));
        if let Some(goodput) = goodput.filter(|goodput| *goodput > 0.0) {
            let pace = rate / goodput;
            let known = self.pace.get_or_insert(pace);
            *known += NEWEST * (pace - *known);
        }
    }

    /// Adds a point to a job's `own` curve, and keeps the curve that reaches furthest.
    fn learn_noise(
        &mut self,
        own: &mut Vec<(f64, GradientNoise)>,
        done: f64,
        noise: Option<GradientNoise>,
    ) {
        if let Some(noise) = noise
            && own.last().is_none_or(|last| last.1 != noise)
            && own.len() < MAX_POINTS
        {
            own.push((done, noise));
        }
        let reach = |noise: &[(f64, GradientNoise)]| noise.last().map_or(-1.0, |last| last.0);
        if reach(own) > reach(&self.noise) {
            self.noise.clone_from(own);
        }
    }

    /// From a job's `newest` change, unless that is the `last` one that was learned from.
    fn learn_change(&mut self, last: &mut Option<Change>, newest: Option<Change>) {
        if let Some(change) = newest.filter(|change| last.replace(*change) != Some(*change)) {
            let seconds = (change.ms as f64 / 1000.0).min(LONGEST_START_S);
            let known = self.change_s[slot(change.direction)].get_or_insert(seconds);
            *known += NEWEST_START * (seconds - *known);
        }
    }

    fn learn_start(&mut self, start_s: f64) {
        let start_s = start_s.clamp(0.0, LONGEST_START_S);
        let known = self.start_s.get_or_insert(start_s);
        *known += NEWEST_START * (start_s - *known);
    }

    fn noise_at(&self, done: f64) -> Option<GradientNoise> {
        let after = self.noise.partition_point(|point| point.0 <= done);
        let at = after.saturating_sub(1);
        self.noise.get(at).map(|point| point.1)
    }

    /// How fast its jobs are when the noise of their gradient is this; `None` if none was ever seen to run.
    fn speed(&mut self, noise: GradientNoise) -> Option<Arc<dyn Speed>> {
        if !self.models.iter().any(|seen| seen.model.fitted.is_some()) {
            return None;
        }
        let step = step(noise);
        if let Some(known) = self.speeds.get(&step) {
            return Some(Arc::clone(known) as Arc<dyn Speed>);
        }
        let models = self.models.iter().map(|seen| {
            let mut model = seen.model.clone();
            model.limits.most = model.limits.most.max(self.most_batch);
            model
        });
        let learned = SpeedModel {
            models: models.collect(),
            blind: None,
            noise: Some(GradientNoise {
                squared_norm: 1.0,
                variance: (step as f64 / NOISE_STEPS).exp(),
            }),
            asked_batch: self.most_batch,
        };
        if self.speeds.len() >= MAX_SPEEDS {
            self.speeds.clear();
        }
        let goodputs = Mutex::default();
        let speed = Arc::new(Remembered { learned, goodputs });
        self.speeds.insert(step, Arc::clone(&speed));
        Some(speed)
    }

    /// Work that is left of a job that has done so much, and the deviation of the logarithm of all its work.
    fn left(&self, done: f64) -> (f64, f64) {
        let (count, mean, squares) = self.total;
        if count == 0 {
            // Nothing like it ever ended: as much again as the longest has done.
            return (self.longest.max(done), UNKNOWN_LOG_SD);
        }
        let sd = (squares / f64::from(count)).sqrt() + 1.0 / f64::from(count).sqrt() * 0.1;
        let total = mean.exp();
        // Beyond what is usual it goes on as it did; far beyond, it is another kind of job.
        let unusual = done - total * (3.0 * sd).exp().max(2.0);
        ((total - done).max(done * 0.05).max(unusual).max(1e-9), sd)
    }
}
