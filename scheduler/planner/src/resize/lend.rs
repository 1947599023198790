//! GPUs that nobody has got in a round go to jobs that can grow. Whoever waits gets them back, see [`reclaim`](crate::evict::reclaim).

use std::collections::BTreeSet;

use berth_state::{Job, held_milligpu};
use berth_types::{AttemptPhase, TaskPlacement};

use super::in_place::{listed_size, numbered, workers_of};
use crate::estimate::Configuration;
use crate::evict::cost::resize_ms;
use crate::guarantees::preemption::can_restart;
use crate::queues::most_workers;
use crate::round::{Round, StartRequest};

/// A job works so many times as long as a change takes before it grows, which bounds what loans can cost it.
const RUNS_PER_CHANGE: u64 = 10;
/// And at least so long, in place and by a restart. Freed GPUs are often wanted again within seconds.
const LEAST_RUN_MS: (u64, u64) = (3_000, 10_000);
/// More workers must make it so much faster, if its speed is known.
const LEAST_GAIN: f64 = 1.05;

impl<'a> Round<'a> {
    /// The smallest jobs first, which gain most by a GPU. `is_policys` if the policy sizes those that tell their speed.
    pub(crate) fn lend(&mut self, is_policys: bool) {
        let state = &self.view.state;
        let jobs = state.resizable.iter().filter_map(|id| self.evictable(*id));
        let mut jobs: Vec<&Job> = jobs
            .filter(|job| can_grow(job) && self.can_change_now(job))
            .collect();
        jobs.retain(|job| !state.next_specs.contains_key(&job.id));
        let tells = |job: &Job| {
            self.view
                .insights
                .get(&job.id)
                .is_some_and(|insight| insight.record.is_some() || insight.speed.is_some())
        };
        jobs.retain(|job| !(is_policys && tells(job)));
        jobs.sort_by_cached_key(|job| (held_milligpu(job), job.id));
        let mut hopeless = BTreeSet::new();
        for job in jobs {
            let due_ms = self.grows_at_ms(job);
            if due_ms > self.view.now_ms {
                self.plan.wake_ms = Some(self.plan.wake_ms.unwrap_or(u64::MAX).min(due_ms));
                continue;
            }
            let shape = self.shape_of(job);
            if self.is_spent() || hopeless.contains(&shape) {
                continue;
            }
            self.promise_deferred();
            self.hold_ahead_of(job);
            let mut places = workers_of(job);
            let headroom = self.headroom(job).saturating_add(held_milligpu(job));
            let most = most_workers(&job.spec, headroom);
            self.count_for_teams(&[job], false);
            let most = self.most_within_team_limits(job, shape, most)[0];
            self.count_for_teams(&[job], true);
            let more = self.more_places(job, shape, &places, most);
            if more.is_empty() && self.holds_against(job).is_empty() && most as usize > places.len()
            {
                hopeless.insert(shape);
            }
            let before = places.len();
            places.extend(more);
            places.truncate(listed_size(job, places.len()));
            if places.len() > before && self.is_faster(job, &places[..before], &places) {
                self.grow(job, &numbered(places));
            }
        }
    }

    fn grow(&mut self, job: &'a Job, places: &[TaskPlacement]) {
        let why = "borrows idle GPUs";
        let workers = [u32::try_from(places.len()).unwrap_or(u32::MAX)];
        let request = StartRequest {
            job: job.id,
            workers: Some(&workers),
            slots: Some(places),
            why,
        };
        let _ = self.try_bundle(&[job], &[(job, request)], &[job.id], why);
    }

    /// True if another size would cost a job no work now.
    pub(crate) fn can_change_now(&self, job: &Job) -> bool {
        job.can_regroup(false) || can_restart(self.view, job)
    }

    fn grows_at_ms(&self, job: &Job) -> u64 {
        let started_ms = job.attempt.as_ref().map_or(0, |attempt| attempt.started_ms);
        let (since_ms, least_ms) = match job.generation() {
            Some(own) => (own.since_ms, LEAST_RUN_MS.0),
            None => (started_ms, LEAST_RUN_MS.1),
        };
        let run_ms = resize_ms(job, self.view).saturating_mul(RUNS_PER_CHANGE);
        since_ms.saturating_add(run_ms.max(least_ms))
    }

    fn is_faster(&self, job: &Job, before: &[TaskPlacement], after: &[TaskPlacement]) -> bool {
        let speed = self
            .view
            .insights
            .get(&job.id)
            .and_then(|insight| insight.speed.as_ref());
        let goodput = |places: &[TaskPlacement]| {
            let last = places.last()?;
            let gpus = &self.view.state.nodes.get(&last.node)?.spec.gpus;
            let nodes = BTreeSet::from_iter(places.iter().map(|place| place.node));
            speed?.goodput(&Configuration {
                gpu_model: &gpus.get(usize::from(last.gpus.first()?.gpu))?.model,
                nodes: u32::try_from(nodes.len()).ok()?,
                workers: u32::try_from(places.len()).ok()?,
            })
        };
        goodput(before)
            .zip(goodput(after))
            .is_none_or(|(before, after)| after >= before * LEAST_GAIN)
    }

    /// What can be taken back of each job that has a loan, a task at a time and the last first. Jobs for which that is cheap come first.
    pub(crate) fn loans(&self) -> Vec<(&'a Job, Vec<TaskPlacement>)> {
        let state = &self.view.state;
        if !self.limits.lends || state.resizable.is_empty() {
            return Vec::new();
        }
        let ids = self
            .index
            .loans(state)
            .iter()
            .filter(|id| state.resizable.contains(*id));
        let mut jobs = Vec::from_iter(ids.filter_map(|id| self.evictable(*id)));
        jobs.retain(|job| !state.next_specs.contains_key(&job.id));
        jobs.sort_by_cached_key(|job| {
            (!self.can_change_now(job), resize_ms(job, self.view), job.id)
        });
        let tasks = jobs.into_iter().flat_map(|job| {
            let lent = workers_of(job)
                .into_iter()
                .skip(job.spec.min_workers() as usize);
            Vec::from_iter(lent)
                .into_iter()
                .rev()
                .map(move |place| (job, vec![place]))
        });
        tasks.collect()
    }
}

/// True if a job may get more workers now. One that can regroup does not restart for that.
fn can_grow(job: &Job) -> bool {
    let (Some(attempt), Some(group)) = (&job.attempt, job.only_gang()) else {
        return false;
    };
    let is_steady = job.generation().is_none_or(|own| {
        job.can_regroup(true)
            && own.joining.is_empty()
            && own.loss.is_none()
            && !job.has_outsiders()
    });
    job.borrows()
        && is_steady
        && attempt.phase == AttemptPhase::Running
        && attempt.size() < group.max_workers as usize
}
