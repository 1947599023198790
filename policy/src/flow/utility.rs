//! What each configuration of each job is worth.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use berth_planner::estimate::{Configuration, Speed};
use berth_planner::policy::View;
use berth_types::JobId;

use super::FlowConfig;
use super::entitlements::{Claim, claims};
use crate::duration;
use crate::fleet::{Fleet, Kind, Managed};
use crate::history::History;
use crate::priors::{Outlook, Priors};

/// Goodputs below this are taken for none.
const LEAST_GOODPUT: f64 = 1e-4;
/// Remaining time of a job of which nothing is known, in seconds.
const UNKNOWN_S: f64 = 1800.0;
/// Remaining times are counted from here, so that the last seconds of a job do not outweigh everything, in seconds.
const SETTLED_S: f64 = 30.0;
/// Unit of remaining times.
const LONG_S: f64 = 1000.0;
/// GPUs for each job that make an ordinary load.
const ROOMY_GPUS: f64 = 8.0;
/// What each GPU is worth that a job gets before others get anything: more than several of them could make of it.
const FIRST: f64 = 300.0;
/// The same for each GPU that it has of a quota: more than one of them could make of it.
const KEPT: f64 = 10.0;

/// A job that may be given another configuration, with all that it may be given.
#[derive(Clone, Debug, PartialEq)]
pub struct Prospect {
    /// Index among the jobs of the fleet.
    pub job: usize,
    /// Time that is left if it were alone on the cluster, in seconds.
    pub left_s: f64,
    /// Standard deviation of the logarithm of all its work.
    pub log_sd: f64,
    /// What it is worth to have any GPUs at all, beyond what an option is worth.
    pub precedence: f64,
    /// GPUs that it has of a quota, beyond its least size.
    pub kept: u32,
    /// True if a quota covers its least size.
    pub is_owed: bool,
    /// What it may have: what it has first, then by GPUs.
    pub options: Vec<Option_>,
}

impl Prospect {
    /// What an option is worth with all that comes before it.
    pub fn worth(&self, least: u32, option: &Option_) -> f64 {
        let kept = option.gpus.saturating_sub(least).min(self.kept);
        option.worth + self.precedence + KEPT * f64::from(kept)
    }
}

/// A configuration, and what it is worth.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Option_ {
    /// Index of the kind.
    pub kind: usize,
    /// GPUs.
    pub gpus: u32,
    /// Speed, as a share of that alone on the cluster.
    pub speed: f64,
    /// True if it is what the job has.
    pub keeps: bool,
    /// For how long getting it keeps the job from working, in seconds.
    pub price_s: f64,
    /// What it is worth; more is better, and 0 is going without.
    pub worth: f64,
}

/// What a job can do where.
#[derive(Clone, Debug)]
struct Speeds {
    /// What it was computed from: its family's version and the noise of its gradient, and the fewest and most GPUs of the job.
    of: ((u64, i64), (u32, u32)),
    /// Kind, GPUs, samples per second that count.
    options: Vec<(usize, u32, f64)>,
}

/// What there is of a kind, as far as speeds depend on it: its model, GPUs, sizes, and CPUs and memory for each GPU.
type Offer = (String, u32, Vec<u32>, (f64, f64));

/// Knows what configurations are worth.
#[derive(Clone, Debug, Default)]
pub struct Worth {
    pub(super) priors: Priors,
    history: History,
    speeds: BTreeMap<JobId, Speeds>,
    kinds: Vec<Offer>,
}

/// Jobs for each eight GPUs.
pub fn crowd(fleet: &Fleet<'_>) -> f64 {
    let gpus: u32 = fleet.kinds.iter().map(|kind| kind.gpus()).sum();
    fleet.jobs.len() as f64 * ROOMY_GPUS / f64::from(gpus.max(1))
}

/// The speed that such a job is taken to keep without what it was lent: so much that whoever waits comes first.
const WITHOUT_LOAN: f64 = 0.9;

/// The same speed on GPUs of each kind, at the size that the job has, or at its least size while it has none.
fn alike(fleet: &Fleet<'_>, job: &Managed<'_>) -> Vec<(usize, u32, f64)> {
    let held = job.share();
    let gpus = held.map_or(job.bounds.0, |(_, gpus)| gpus);
    let has_room = |index, kind: &Kind| {
        let is_free = kind.gpus() >= gpus && job.is_served(kind);
        is_free || held == Some((index, gpus))
    };
    let kinds = fleet.kinds.iter().enumerate();
    let kinds = kinds.filter(|(index, kind)| fleet.suits(job, *index) && has_room(*index, kind));
    let own = held.filter(|_| job.job.lent_milligpu() > 0 && gpus > job.bounds.0);
    let without_loan = own.map(|(index, _)| (index, job.bounds.0, WITHOUT_LOAN));
    kinds
        .map(|(index, _)| (index, gpus, 1.0))
        .chain(without_loan)
        .collect()
}

impl Worth {
    /// With what is known of families of jobs.
    pub fn new(priors: Priors) -> Self {
        Self {
            priors,
            ..Self::default()
        }
    }

    /// What it has learned of families of jobs.
    pub fn into_priors(self) -> Priors {
        self.priors
    }

    /// Learns from what happened since the last view.
    pub fn observe(&mut self, view: &View) {
        self.priors.observe(view);
        for id in self.history.observe(view) {
            self.speeds.remove(&id);
        }
    }

    /// What each job that is free to change may be given.
    pub fn prospects(
        &mut self,
        fleet: &Fleet<'_>,
        view: &View,
        config: &FlowConfig,
    ) -> Vec<Prospect> {
        let kinds = fleet.kinds.iter();
        let kinds = kinds.map(|k| (k.gpu_model.clone(), k.gpus(), k.sizes(), k.host_per_gpu));
        let kinds: Vec<_> = kinds.collect();
        if kinds != self.kinds {
            self.speeds.clear();
            self.kinds = kinds;
        }
        let power = config.brevity + config.crowding * crowd(fleet).max(1.0).ln();
        let power = power.min(1.0);
        let claims = claims(fleet, view);
        let free = fleet.jobs.iter().enumerate().filter(|(_, job)| !job.pinned);
        free.map(|(index, job)| {
            self.prospect(fleet, (index, claims[index]), job, view, power, config)
        })
        .collect()
    }

    fn prospect(
        &mut self,
        fleet: &Fleet<'_>,
        (index, claim): (usize, Claim),
        job: &Managed<'_>,
        view: &View,
        power: f64,
        config: &FlowConfig,
    ) -> Prospect {
        let outlook = (self.priors).outlook(job.job, job.insight.map(|insight| &**insight));
        let speeds = self.speeds(fleet, job, &outlook);
        let fastest = speeds.iter().map(|(.., speed)| *speed).fold(0.0, f64::max);
        let known = outlook.speed.is_some() && fastest > 0.0;
        let left_s = match known {
            true => outlook.left / (fastest * outlook.pace),
            false => self.said_s(job, view),
        };
        let weight = ((left_s + SETTLED_S) / LONG_S).powf(-power);
        let believed_s = job.insight.map_or(0.0, |i| i.restart_ms as f64 / 1000.0);
        let start_s = outlook.start_s.unwrap_or(believed_s);
        let held = job.share();
        // Of a job whose speed is unknown, nobody knows what it would lose by a move.
        let is_held_up = known && job.spared > 0;
        let pace = if is_held_up { fleet.pace(job) } else { 1.0 };
        let price_s = |direction| outlook.price_s(direction).unwrap_or(start_s);
        // Staying is worth the less, the less a change costs beside a start.
        let dearness = (price_s(Ordering::Greater) + price_s(Ordering::Less)) / (2.0 * start_s);
        let keep = config.keep * dearness.min(1.0);
        let option = |&(kind, gpus, speed): &(usize, u32, f64), keeps: bool| {
            let speed = speed / fastest * if keeps { pace } else { 1.0 };
            let pays_s = config.horizon_s.min(left_s / speed).max(1.0);
            let (price_s, kept) = match held {
                None => (start_s, 1.0),
                Some(_) if keeps => (0.0, 1.0),
                Some((_, has)) => {
                    let price_s = price_s(gpus.cmp(&has));
                    (price_s, pays_s / (pays_s + price_s))
                }
            };
            let bonus = if keeps { keep } else { 0.0 };
            Option_ {
                kind,
                gpus,
                speed,
                keeps,
                price_s,
                worth: weight * (speed * kept + bonus),
            }
        };
        let options = speeds.iter().flat_map(|shape| {
            let keeps = held == Some((shape.0, shape.1));
            // Instead of GPUs that hold it up, it may have as many others.
            let anew = (keeps && job.spared > 0).then(|| option(shape, false));
            [option(shape, keeps)].into_iter().chain(anew)
        });
        let mut options: Vec<Option_> = options.collect();
        options.sort_by_key(|option| (!option.keeps, option.gpus));
        Prospect {
            job: index,
            left_s,
            log_sd: outlook.log_sd,
            precedence: FIRST * f64::from(claim.first),
            kept: claim.kept,
            is_owed: claim.is_owed,
            options,
        }
    }

    /// Remaining time by what its submitter says, or by what like jobs took.
    fn said_s(&self, job: &Managed<'_>, view: &View) -> f64 {
        let total_ms = duration::total_ms(job.job, view);
        let total_ms = total_ms.or_else(|| self.history.predict_alike_ms(job.job));
        let worked_ms = duration::worked_ms(job.job, view.now_ms);
        let left_ms = total_ms.map(|total_ms| total_ms.saturating_sub(worked_ms));
        left_ms.map_or(UNKNOWN_S, |ms| ms as f64 / 1000.0)
    }

    /// Samples per second that count, by configuration.
    fn speeds(
        &mut self,
        fleet: &Fleet<'_>,
        job: &Managed<'_>,
        outlook: &Outlook,
    ) -> Vec<(usize, u32, f64)> {
        let (least, most) = job.bounds;
        let held = job.share();
        let kinds = fleet.kinds.iter().enumerate();
        let kinds = kinds.filter(|(index, _)| fleet.suits(job, *index));
        let own = job.insight.and_then(|insight| insight.speed.as_deref());
        let of = (outlook.version, job.bounds);
        let speed: &dyn Speed = match (&outlook.speed, own) {
            (Some(speed), _) => &**speed,
            (None, Some(own)) => own,
            (None, None) => return alike(fleet, job),
        };
        let goodput = |index: usize, gpus: u32| {
            let kind = &fleet.kinds[index];
            let goodput = speed.goodput(&Configuration {
                gpu_model: &kind.gpu_model,
                nodes: kind.span(gpus),
                workers: gpus,
            });
            let goodput = goodput.filter(|goodput| *goodput > LEAST_GOODPUT);
            goodput.map(|goodput| (index, gpus, goodput))
        };
        let known = self.speeds.get(&job.job.id);
        // Where a job of another shape, or one that selects nodes, fits changes from round to round.
        let is_plain = !job.is_other && job.only_on.is_none();
        let known = known.filter(|known| known.of == of && outlook.speed.is_some() && is_plain);
        let mut options = match known {
            Some(known) => known.options.clone(),
            None => {
                let listed = job.job.only_gang().map(|group| &group.sizes);
                let listed = listed.filter(|sizes| !sizes.is_empty() && !job.is_other);
                let sizes = kinds.clone().flat_map(|(index, kind)| {
                    let mut sizes = listed.map_or_else(|| kind.sizes(), Vec::clone);
                    if least == most && !sizes.contains(&least) {
                        sizes.push(least);
                    }
                    sizes.into_iter().map(move |gpus| (index, gpus))
                });
                let sizes = sizes.filter(|(index, gpus)| {
                    (least..=most).contains(gpus) && job.is_served(&fleet.kinds[*index])
                });
                let options: Vec<_> = sizes
                    .filter_map(|(index, gpus)| goodput(index, gpus))
                    .collect();
                let speeds = Speeds {
                    of,
                    options: options.clone(),
                };
                self.speeds.insert(job.job.id, speeds);
                options
            }
        };
        // What it has is worth keeping, even where nobody would get so many today.
        if let Some((index, gpus)) = held
            && !options
                .iter()
                .any(|known| (known.0, known.1) == (index, gpus))
        {
            options.extend(goodput(index, gpus));
        }
        if options.is_empty() {
            return alike(fleet, job);
        }
        options
    }
}
