//! Who starts on the GPUs of another job, and which pairs are parted.

use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::{Action, ProposedBundle};
use berth_types::Sharing;

use super::{LOOK_AGAIN_MS, Round};
use crate::duration;
use crate::learned::families::Need;
use crate::learned::ranking::Head;
use crate::learned::victims;

/// What two jobs must get done together, in speeds of one alone: to be paired, and to stay so.
const WORTH_PAIRING: f64 = 1.3;
const WORTH_KEEPING: f64 = 1.15;
/// No job is to keep less of its speed for the sake of another.
const LEAST_SPEED: f64 = 0.4;
/// A job that is slower than this moves to GPUs that nobody waits for.
const WORTH_MOVING: f64 = 0.9;
/// For so long after its start, a guest is asked to save and leave even if it has never saved.
const ON_TRIAL_MS: u64 = 600_000;
/// Most hosts that are compared for a guest.
const MAX_HOSTS: usize = 512;

/// A running job that would take a guest.
pub(super) struct Host<'v> {
    job: &'v Job,
    need: Need,
    /// Of the smallest of its GPUs.
    mem_bytes: u64,
}

/// By workers, and the GPUs of each.
pub(super) type Hosts<'v> = BTreeMap<(u32, u32), Vec<Host<'v>>>;

fn layout(job: &Job) -> (u32, u32) {
    let group = job.spec.groups.first();
    group.map_or((0, 0), |group| {
        (group.min_workers, group.resources.milligpu)
    })
}

fn alone(action: Action, reason: String) -> ProposedBundle {
    ProposedBundle {
        actions: vec![action],
        score: 0.0,
        reason,
    }
}

impl<'v> Round<'v, '_> {
    fn find_hosts(&self) -> Hosts<'v> {
        let (state, mut hosts) = (&self.view.state, Hosts::new());
        let is_open = |job: &Job| {
            state.sharing(job) != Sharing::Off
                && state.neighbour(job).is_none()
                && (self.is_free)(job)
        };
        for job in state.active_jobs().filter(|job| is_open(job)) {
            let tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
            let gpus = tasks.flat_map(|task| {
                let node = state.nodes.get(&task.placement.node);
                (task.placement.gpus.iter())
                    .filter_map(move |share| node?.spec.gpus.get(usize::from(share.gpu)))
            });
            let found = self
                .ranking
                .known
                .families
                .need(job)
                .zip(gpus.map(|gpu| gpu.mem_bytes).min());
            if let Some((need, mem_bytes)) =
                found.filter(|_| berth_planner::is_evictable(state, job))
            {
                hosts.entry(layout(job)).or_default().push(Host {
                    job,
                    need,
                    mem_bytes,
                });
            }
        }
        hosts
    }

    /// True if it starts beside a job with which it gets more done than either alone.
    pub(super) fn start_beside(&mut self, head: &Head<'v>) -> bool {
        let (job, state, families) = (head.job, &self.view.state, self.ranking.known.families);
        let may = state.sharing(job) != Sharing::Off && self.is_within_limit(job);
        let Some(need) = may.then(|| families.need(job)).flatten() else {
            return false;
        };
        let shape = self.scratch.shape(job);
        let hosts = self.hosts.take().unwrap_or_else(|| self.find_hosts());
        let is_open = |host: &&Host<'v>| {
            !self.order.touched.contains(&host.job.id)
                && host.job.spec.priority <= job.spec.priority
                && self.scratch.is_in_the_way(shape, host.job)
        };
        let gain = |host: &Host<'v>| {
            let [own, other] = families.speeds(need, host.need, host.mem_bytes)?;
            let is_worth = own + other >= WORTH_PAIRING && own.min(other) >= LEAST_SPEED;
            (is_worth && state.may_start_beside(job, host.job)).then_some((
                own + other,
                host.job,
                host.need,
            ))
        };
        let alike = hosts.get(&layout(job)).into_iter().flatten();
        let mut best = Vec::from_iter(alike.filter(is_open).take(MAX_HOSTS).filter_map(gain));
        self.hosts = Some(hosts);
        best.sort_by(|a, b| b.0.total_cmp(&a.0));
        let found = best.into_iter().find_map(|(_, host, other)| {
            Some((self.scratch.fit_beside(shape, host)?, host, other))
        });
        let Some((place, host, other)) = found else {
            return false;
        };
        self.scratch.carry_out(shape, &place);
        *self.used_milligpu.entry(self.queue(job)).or_default() += duration::asked_milligpu(job);
        self.order.touched.insert(host.id);
        self.order.started.insert(job.id);
        let [own, theirs] = [need, other].map(|need| (100.0 * need.utilisation).round());
        let why = format!(
            "shares the GPUs of job {}: GPU utilisation when alone is {theirs} % for that job and {own} % for this one",
            host.id
        );
        self.order.first.push(alone(
            Action::Share {
                job: job.id,
                beside: host.id,
            },
            why,
        ));
        // The planner may have promised those nodes to somebody.
        self.queue_up(head);
        self.wake_at(self.view.now_ms + LOOK_AGAIN_MS);
        true
    }

    /// Moves a job to GPUs of its own if nobody waits for them, and sends it back to the queue if the pair loses too much.
    pub(super) fn review_pair(&mut self, job: &'v Job) {
        let (state, families) = (&self.view.state, self.ranking.known.families);
        let is_open = |job: &Job| {
            berth_planner::is_evictable(state, job) && !self.order.touched.contains(&job.id)
        };
        let Some(other) = state
            .neighbour(job)
            .filter(|other| is_open(other) && is_open(job) && (self.is_free)(job))
        else {
            return;
        };
        self.wake_at(self.view.now_ms + LOOK_AGAIN_MS / 2);
        let Some((own, theirs)) = families.speed(job.id).zip(families.speed(other.id)) else {
            return;
        };
        let started_ms = |job: &Job| job.attempt.as_ref().map_or(0, |attempt| attempt.started_ms);
        let is_guest = started_ms(job) > started_ms(other);
        let may_stop = |job: &Job, is_guest: bool| {
            berth_planner::can_restart(self.view, job)
                && (victims::has_saved(self.view, job)
                    || is_guest && self.view.now_ms < started_ms(job) + ON_TRIAL_MS)
        };
        let is_to_go = may_stop(job, is_guest) && (is_guest || !may_stop(other, true));
        let is_bad = own + theirs < WORTH_KEEPING || own.min(theirs) < LEAST_SPEED * WORTH_MOVING;
        let why = format!(
            "while sharing GPUs with job {}, it ran at {:.0} % of its speed, and that job at {:.0} %",
            other.id,
            100.0 * own,
            100.0 * theirs
        );
        let action = if is_to_go && is_bad {
            Action::Part(job.id)
        } else if own.min(theirs) < WORTH_MOVING && victims::yields(self.view, job) {
            let shape = self.scratch.shape(job);
            let Some(free) = self.scratch.fit(shape) else {
                return;
            };
            self.scratch.carry_out(shape, &free);
            Action::Resize {
                job: job.id,
                workers: free.placed.sizes,
                slots: Some(free.placed.tasks),
            }
        } else {
            return;
        };
        self.order.touched.extend([job.id, other.id]);
        self.order.last.push(alone(action, why));
    }
}
