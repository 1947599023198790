//! `easy`, `easy++` and `multifactor`: the backfilling schedulers of HPC centres. With `--no-guarantees`, they behave
//! as published.
//!
//! - `easy` orders by arrival, and plans with the times that users state (Lifka, "The ANL/IBM SP scheduling system",
//!   1995).
//! - `easy++` plans with the mean of the user's last two runtimes, and backfills the shortest job first (Tsafrir,
//!   Etsion and Feitelson, TPDS 2007).
//! - `multifactor` is `easy` in an order like that of Slurm's `priority/multifactor`: fair share, age and size,
//!   weighted 10 : 1 : 1.
//!
//! Deviations: `multifactor` has the classic fair-share formula with equal shares, and reserves for one job where Slurm
//! does for many. A job that outlasts its estimate and has no time limit is taken to need as long again.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use berth_planner::policy::{ClusterSnapshot, Policy, Proposal, ProposedBundle};
use berth_planner::{Job, RuntimePredictions};
use berth_policy::changes::{JobChangeTracker, JobDelta};
use berth_policy::duration;
use berth_types::JobId;
use rand_chacha::ChaCha8Rng;

use crate::proposals::pending_jobs;

/// Slurm's default `PriorityDecayHalfLife` and `PriorityMaxAge`.
const WEEK_MS: f64 = 7.0 * 86_400_000.0;
const FAIR_SHARE_WEIGHT: f64 = 10.0;
/// Turns the weighted factors into an integer sort key.
const SCORE_SCALE: f64 = 1e6;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EasyVariant {
    /// `easy`.
    #[default]
    Plain,
    /// `easy++`.
    PlusPlus,
    /// `multifactor`.
    Multifactor,
}

#[derive(Clone, Debug, Default)]
pub struct EasyBackfill {
    variant: EasyVariant,
    changes: JobChangeTracker,
    /// Fixed at each job's submission.
    estimates_ms: BTreeMap<JobId, Option<u64>>,
    /// Each user's last two runtimes, the latest first.
    last_runtimes_ms: BTreeMap<String, [Option<u64>; 2]>,
    /// By user: the decayed GPU time of their finished jobs, as of `decayed_ms`.
    usage: BTreeMap<String, f64>,
    decayed_ms: u64,
}

impl EasyBackfill {
    pub fn new(variant: EasyVariant) -> Self {
        Self {
            variant,
            ..Self::default()
        }
    }

    /// Decays past usage, estimates the runtimes of new jobs, and learns from those that have ended.
    fn observe(&mut self, view: &ClusterSnapshot) {
        let elapsed_ms = view.now_ms.saturating_sub(self.decayed_ms);
        self.decayed_ms = view.now_ms;
        let decay = (-(elapsed_ms as f64) / WEEK_MS).exp2();
        self.usage.values_mut().for_each(|usage| *usage *= decay);

        self.changes.observe(view, |change| match change {
            JobDelta::Updated(job) => {
                let mut estimate_ms = duration::declared_ms(job);
                if self.variant == EasyVariant::PlusPlus
                    && let Some(&[Some(latest), Some(previous)]) =
                        self.last_runtimes_ms.get(&job.spec.user)
                {
                    let mean_ms = u64::midpoint(latest, previous);
                    estimate_ms = Some(estimate_ms.map_or(mean_ms, |ms| ms.min(mean_ms)));
                }
                self.estimates_ms.entry(job.id).or_insert(estimate_ms);
            }
            JobDelta::Ended(job, runtime_ms) => {
                self.estimates_ms.remove(&job.id);
                if let Some(runtime_ms) = runtime_ms {
                    let user = &job.spec.user;
                    let last = self.last_runtimes_ms.entry(user.clone()).or_default();
                    *last = [Some(runtime_ms), last[0]];
                    *self.usage.entry(user.clone()).or_default() += gpu_time(job, runtime_ms);
                }
            }
            JobDelta::Progressed(_) | JobDelta::Completed(..) => {}
        });
    }

    fn estimate_ms(&self, job: &Job) -> Option<u64> {
        *self.estimates_ms.get(&job.id)?
    }

    /// Predicts a running job's end from the first of its estimates that it has not yet outlived.
    fn end_ms(&self, job: &Job, now_ms: u64) -> Option<u64> {
        let started_ms = job.attempt.as_ref()?.started_ms;
        let age_ms = now_ms.saturating_sub(started_ms);
        let runtimes_ms = [
            self.estimate_ms(job)?,
            job.spec.expected_ms,
            job.spec.time_limit_ms,
        ];
        let runtime_ms = runtimes_ms.into_iter().find(|ms| *ms > age_ms);
        Some(started_ms.saturating_add(runtime_ms.unwrap_or(2 * age_ms)))
    }

    fn sort_by_factors(&self, view: &ClusterSnapshot, jobs: &mut [&Job]) {
        let mut usage: BTreeMap<_, _> = self
            .usage
            .iter()
            .map(|(user, usage)| (user, *usage))
            .collect();
        for job in view.state.active_jobs() {
            *usage.entry(&job.spec.user).or_default() +=
                gpu_time(job, duration::worked_ms(job, view.now_ms));
        }
        let mean_usage = usage.values().sum::<f64>().max(1.0) / usage.len().max(1) as f64;
        jobs.sort_by_cached_key(|job| {
            // Slurm's classic formula, `2^(-usage / share)`.
            let fair_share = (-usage.get(&job.spec.user).unwrap_or(&0.0) / mean_usage).exp2();
            let age = (view.now_ms.saturating_sub(job.submitted_ms) as f64 / WEEK_MS).min(1.0);
            let size = job.spec.min_milligpu() as f64
                / view.state.index.nodes.usable_milligpu.max(1) as f64;
            let score = FAIR_SHARE_WEIGHT * fair_share + age + size;
            Reverse((job.spec.priority, (SCORE_SCALE * score) as u64))
        });
    }

    /// Sorts the backfill candidates, shortest first: the jobs behind the first one for which too few GPUs are free.
    fn sort_backfill(&self, view: &ClusterSnapshot, jobs: &mut [&Job]) {
        let nodes = &view.state.index.nodes;
        let mut used_milligpu = nodes.used_milligpu;
        let mut backfill_from = 0;
        for job in jobs.iter() {
            backfill_from += 1;
            used_milligpu += job.spec.min_milligpu();
            if used_milligpu > nodes.usable_milligpu {
                break;
            }
        }
        jobs[backfill_from..].sort_by_cached_key(|job| self.estimate_ms(job).unwrap_or(u64::MAX));
    }
}

fn gpu_time(job: &Job, runtime_ms: u64) -> f64 {
    job.spec.min_milligpu() as f64 * runtime_ms as f64
}

impl Policy for EasyBackfill {
    fn name(&self) -> &str {
        match self.variant {
            EasyVariant::Plain => "easy",
            EasyVariant::PlusPlus => "easy++",
            EasyVariant::Multifactor => "multifactor",
        }
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        self.observe(view);
        let mut jobs: Vec<_> = pending_jobs(view).collect();
        match self.variant {
            EasyVariant::Plain => {}
            EasyVariant::PlusPlus => self.sort_backfill(view, &mut jobs),
            EasyVariant::Multifactor => self.sort_by_factors(view, &mut jobs),
        }
        let ends = view.state.active_jobs().map(|job| {
            let end_ms = self.end_ms(job, view.now_ms);
            (end_ms.unwrap_or(RuntimePredictions::UNKNOWN), job.id)
        });
        Proposal {
            bundles: jobs
                .iter()
                .map(|job| ProposedBundle::start(job.id))
                .collect(),
            runtimes: Some(RuntimePredictions {
                ends: ends.collect(),
                pending_ms: jobs
                    .iter()
                    .filter_map(|job| Some((job.id, self.estimate_ms(job)?)))
                    .collect(),
            }),
            ..Proposal::default()
        }
    }
}
