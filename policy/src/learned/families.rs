//! What jobs of a family use of their GPUs, how many steps they make and how fast, and what two families do to each other on one GPU.
//!
//! Source: Hu et al., "Lucid", ASPLOS 2023, section 3.3: the sum of two jobs' utilisations tells best what they will lose together.

use std::collections::BTreeMap;

use berth_planner::policy::{Note, View};
use berth_planner::{Job, Notes};
use berth_types::{Epoch, JobId, Progress, Usage};
use serde::{Deserialize, Serialize};

use crate::learned_state::{Memory, hash};
use crate::{duration, priors};

/// The subjects of its notes.
const FAMILIES: &str = "families";
const PAIRS: &str = "pairs";
/// Before a job has been read for so long, it may only be starting.
const SETTLED_MS: u64 = 180_000;
/// A speed is measured over at least so long, and so many steps.
const MEASURED_MS: u64 = 60_000;
const MEASURED_STEPS: u64 = 5;
/// Weight of the newest job in its family's utilisation.
const NEWEST: f64 = 0.3;
/// What is left of a family's peak of memory after a job that has stayed below it.
const PEAK_KEPT: f64 = 0.98;
/// Share of a GPU's memory that both peaks may fill.
const FILLED: f64 = 0.9;
/// What is left of a job's speed beside another even if both have time to spare.
const SWITCHING: f64 = 0.95;
/// A GPU that is so busy may have more to do than it can.
const SATURATED: f64 = 0.95;
/// A family's steps tell what is left of a job once so many have ended, with at most this deviation of the logarithm.
const ALIKE: (f64, f64) = (3.0, 0.25);
/// Most jobs that count for that; older ones fade.
const MOST_ENDED: f64 = 20.0;

/// Of the jobs of one family and size.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Family {
    /// Their utilisation, and their peak of memory on a GPU.
    gpu: Option<(f64, f64)>,
    /// Alone on their GPUs.
    steps_per_s: Option<f64>,
    /// Of the logarithms of the steps at their ends: count, mean and variance.
    steps: (f64, f64, f64),
}

/// Of a job that has reported steps or was read.
#[derive(Clone, Debug, Default)]
struct Watch {
    family: u64,
    /// Of the family at this size.
    key: u64,
    /// The attempt and its neighbour, while the marks count.
    setting: (Epoch, Option<JobId>),
    newest: Option<Progress>,
    first_steps: Option<Progress>,
    first_usage: Usage,
    steps_per_s: Option<f64>,
    /// Its use counts for its family already.
    is_counted: bool,
    /// Its step rate in this setting has been passed on.
    is_rated: bool,
    /// The share of its speed that it has beside its neighbour, once that is measured.
    speed: Option<f64>,
}

/// What a job does to GPUs that it has to itself.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    family: u64,
    pub(super) utilisation: f64,
    mem_bytes: f64,
}

/// Follows the jobs.
#[derive(Clone, Debug, Default)]
pub(super) struct Families {
    known: Memory<Family, 8_192>,
    /// The share of its speed that a family keeps beside another.
    pairs: Memory<f64, 16_384>,
    watches: BTreeMap<JobId, Watch>,
}

fn keys(job: &Job) -> (u64, u64) {
    let family = hash(0, priors::family(job).as_bytes());
    (
        family,
        hash(family, &duration::asked_milligpu(job).to_le_bytes()),
    )
}

fn pair(own: u64, other: u64) -> u64 {
    hash(own, &other.to_le_bytes())
}

/// Of the current attempt, or else of the last one that had its GPUs to itself for a while.
fn usage_of(job: &Job) -> Option<&Usage> {
    let past = job.past.iter().rev().map(|past| &past.usage);
    let all = job.attempt.iter().map(|attempt| &attempt.usage).chain(past);
    all.flatten()
        .map(|usage| &**usage)
        .find(|usage| usage.read_ms > 0)
}

fn is_settled(usage: &Usage, job: &Job) -> bool {
    usage.read_ms >= SETTLED_MS * duration::asked_milligpu(job).div_ceil(1_000)
}

impl Family {
    fn learn(&mut self, usage: &Usage) {
        let peak = usage.gpu_mem_peak_bytes as f64;
        if let Some((busy, most)) = &mut self.gpu {
            *busy += NEWEST * (usage.utilisation().unwrap_or(*busy) - *busy);
            *most = peak.max(*most * PEAK_KEPT);
        } else {
            // One that never came to a kernel says nothing of those that do.
            self.gpu = usage
                .utilisation()
                .filter(|busy| *busy > 0.0)
                .map(|busy| (busy, peak));
        }
    }
}

impl Families {
    /// Returns the job's steps per second, when those are first measured in an attempt that has its GPUs to itself.
    pub(super) fn update(&mut self, job: &Job, view: &View) -> Option<f64> {
        let attempt = job
            .attempt
            .as_ref()
            .filter(|a| a.usage.is_some() || job.progress.is_some())?;
        let mut watch = self.watches.remove(&job.id).unwrap_or_else(|| {
            let (family, key) = keys(job);
            Watch {
                family,
                key,
                ..Watch::default()
            }
        });
        let (usage, neighbour) = (
            attempt.usage.as_deref().copied().unwrap_or_default(),
            view.state.neighbour(job),
        );
        let setting = (attempt.epoch, neighbour.map(|other| other.id));
        if std::mem::replace(&mut watch.setting, setting) != setting {
            (watch.first_steps, watch.first_usage, watch.speed) = (None, usage, None);
            (watch.newest, watch.is_rated) = (job.progress.as_deref().copied(), false);
        }
        if !watch.is_counted && is_settled(&usage, job) {
            watch.is_counted = true;
            self.known.change(watch.key).learn(&usage);
        }
        let rate = job
            .progress
            .as_deref()
            .and_then(|progress| watch.rate(*progress));
        let alone = watch
            .steps_per_s
            .or_else(|| self.known.get(watch.key)?.steps_per_s);
        match neighbour {
            None if rate.is_some() => {
                if watch.steps_per_s.is_none() {
                    self.known.change(watch.key).steps_per_s = rate;
                }
                watch.steps_per_s = rate;
            }
            None => {}
            Some(other) => {
                let by_steps = rate.zip(alone).map(|(rate, alone)| (rate / alone).min(1.0));
                let has_steps = job.progress.is_some() && alone.is_some();
                let by_readings = || self.speed_by_readings(job, other, &usage, &watch.first_usage);
                if let Some(speed) = if has_steps { by_steps } else { by_readings() } {
                    watch.speed = Some(speed);
                    *self.pairs.change(pair(watch.family, keys(other).0)) = speed;
                }
            }
        }
        let is_news =
            neighbour.is_none() && rate.is_some() && !std::mem::replace(&mut watch.is_rated, true);
        self.watches.insert(job.id, watch);
        rate.filter(|_| is_news)
    }

    /// Kernels take turns, so what the GPU has done less than both would have alone, they have lost.
    fn speed_by_readings(&self, job: &Job, other: &Job, now: &Usage, first: &Usage) -> Option<f64> {
        let read_ms = now.shared_read_ms.saturating_sub(first.shared_read_ms);
        if read_ms < SETTLED_MS * duration::asked_milligpu(job).div_ceil(1_000) {
            return None;
        }
        let busy = now.shared_busy_ms.saturating_sub(first.shared_busy_ms) as f64 / read_ms as f64;
        let alone = self.need(job)?.utilisation + self.need(other)?.utilisation;
        // One of them needs more than it did, and nobody can tell how much.
        let has_grown = busy >= SATURATED && alone < FILLED * SATURATED;
        Some(if has_grown {
            0.5
        } else {
            (busy / alone.max(0.01)).min(1.0)
        })
    }

    /// A job is gone, after it has run for so long.
    pub(super) fn ended(&mut self, job: &Job, ran_ms: Option<u64>, view: &View) {
        let watch = self.watches.remove(&job.id);
        let newest = view.state.ended_usage.iter().rev();
        let mut own = newest.filter(|_| duration::asked_milligpu(job) > 0);
        if let Some(last) = own.find(|ended| ended.0 == job.id) {
            self.known.change(keys(job).1).learn(&last.1);
        }
        let steps = || {
            let (watch, progress) = watch.as_ref().zip(job.progress.as_deref())?;
            let unseen_ms = ran_ms?.saturating_sub(duration::worked_ms(job, progress.at_ms));
            Some((
                watch.key,
                progress.step as f64 + watch.steps_per_s? * unseen_ms as f64 / 1000.0,
            ))
        };
        if let Some((key, steps)) = steps() {
            let (count, mean, variance) = &mut self.known.change(key).steps;
            *count = (*count + 1.0).min(MOST_ENDED);
            let off = steps.ln() - *mean;
            *mean += off / *count;
            *variance += (off * (steps.ln() - *mean) - *variance) / *count;
        }
    }

    /// The seconds that are left of a job at its own speed, if those of its family all make about as many steps.
    pub(super) fn left_s(&self, job: &Job) -> Option<f64> {
        let done = job.progress.as_ref()?.step as f64;
        let watch = self.watches.get(&job.id)?;
        let (count, mean, variance) = self.known.get(watch.key)?.steps;
        let is_alike = count >= ALIKE.0 && variance.sqrt() <= ALIKE.1 && done < mean.exp();
        is_alike
            .then_some((mean.exp() - done).max(variance.sqrt() * mean.exp()) / watch.steps_per_s?)
    }

    /// `None` unless it or its family was read.
    pub(super) fn need(&self, job: &Job) -> Option<Need> {
        let (family, key) = self
            .watches
            .get(&job.id)
            .map_or_else(|| keys(job), |watch| (watch.family, watch.key));
        let usual = self.known.get(key).and_then(|known| known.gpu);
        let own =
            usage_of(job).and_then(|usage| Some((usage.utilisation()?, is_settled(usage, job))));
        let utilisation = match own {
            Some((busy, true)) => busy,
            Some((busy, false)) => usual?.0.max(busy),
            None => usual?.0,
        };
        let all = job
            .past
            .iter()
            .map(|past| &past.usage)
            .chain(job.attempt.iter().map(|attempt| &attempt.usage));
        let peak = all
            .flatten()
            .map(|usage| usage.gpu_mem_peak_bytes)
            .max()
            .unwrap_or(0);
        let mem_bytes = usual.map_or(0.0, |usual| usual.1).max(peak as f64);
        (mem_bytes > 0.0).then_some(Need {
            family,
            utilisation,
            mem_bytes,
        })
    }

    /// The most memory that a job or its family has used on one GPU.
    pub(super) fn peak_bytes(&self, job: &Job) -> Option<f64> {
        let usual = self.known.get(keys(job).1).and_then(|known| known.gpu);
        let past = job.past.iter().map(|past| &past.usage);
        let own = (past.chain(job.attempt.iter().map(|attempt| &attempt.usage)))
            .filter_map(|usage| Some(usage.as_ref()?.gpu_mem_peak_bytes as f64));
        own.chain(usual.map(|(_, peak)| peak))
            .reduce(f64::max)
            .filter(|peak| *peak > 0.0)
    }

    /// The shares of their speeds that two jobs would keep on a GPU with so much memory; `None` if they do not both fit.
    pub(super) fn speeds(&self, one: Need, other: Need, mem_bytes: u64) -> Option<[f64; 2]> {
        let by_turns = SWITCHING.min(1.0 / (one.utilisation + other.utilisation));
        let speed = |own: Need, beside: Need| {
            self.pairs
                .get(pair(own.family, beside.family))
                .copied()
                .unwrap_or(by_turns)
        };
        (one.mem_bytes + other.mem_bytes <= FILLED * mem_bytes as f64)
            .then(|| [speed(one, other), speed(other, one)])
    }

    /// The share of its speed that a job was measured to have beside its present neighbour.
    pub(super) fn speed(&self, job: JobId) -> Option<f64> {
        self.watches.get(&job)?.speed
    }

    pub(super) fn forget_jobs(&mut self) {
        self.watches.clear();
    }

    pub(super) fn note(&mut self, news: &mut Vec<Note>) {
        self.known.note(FAMILIES, news);
        self.pairs.note(PAIRS, news);
    }

    pub(super) fn recall(&mut self, notes: &Notes) {
        self.known.recall(FAMILIES, notes);
        self.pairs.recall(PAIRS, notes);
    }
}

impl Watch {
    /// Steps in a second since it was first seen to get on in this setting, if that is long enough.
    fn rate(&mut self, progress: Progress) -> Option<f64> {
        let before = self.newest.replace(progress);
        if before.is_some_and(|before| before.step < progress.step) {
            self.first_steps.get_or_insert(progress);
        }
        let first = self.first_steps?;
        let (steps, ms) = (
            progress.step.checked_sub(first.step)?,
            progress.at_ms.checked_sub(first.at_ms)?,
        );
        (steps >= MEASURED_STEPS && ms >= MEASURED_MS).then(|| steps as f64 * 1000.0 / ms as f64)
    }
}
