//! GPU sharing: starts a pending job (the guest) on the GPUs of a running one (the host), and separates pairs that
//! interfere.

use std::collections::BTreeMap;

use berth_planner::Job;
use berth_planner::policy::{PolicyAction, ProposedBundle};
use berth_types::GpuSharing;

use super::{OrderingRound, RECHECK_MS};
use crate::duration;
use crate::learned::families::GpuFootprint;
use crate::learned::ranking::GroupHead;
use crate::learned::victims;

/// The sum of both jobs' relative speeds that is needed to form a pair, and to keep it.
const MIN_THROUGHPUT_TO_PAIR: f64 = 1.3;
const MIN_THROUGHPUT_TO_KEEP: f64 = 1.15;
/// Lowest relative speed that sharing may impose on either job.
const MIN_SPEED: f64 = 0.4;
/// Below this relative speed, a job moves to free GPUs that no pending job needs.
const MOVE_BELOW_SPEED: f64 = 0.9;
/// For this long after its start, a guest may be asked to checkpoint and leave even if it has never checkpointed.
const TRIAL_PERIOD_MS: u64 = 600_000;
/// Limit on the hosts compared for one guest.
const MAX_HOSTS: usize = 512;

/// A running job that would take a guest.
pub(super) struct HostJob<'v> {
    job: &'v Job,
    footprint: GpuFootprint,
    /// Memory of the job's smallest GPU.
    mem_bytes: u64,
}

/// Keyed by worker count and milli-GPUs per worker.
pub(super) type HostsByLayout<'v> = BTreeMap<(u32, u32), Vec<HostJob<'v>>>;

fn layout(job: &Job) -> (u32, u32) {
    let group = job.spec.groups.first();
    group.map_or((0, 0), |group| {
        (group.min_workers, group.resources.milligpu)
    })
}

fn single_action(action: PolicyAction, reason: String) -> ProposedBundle {
    ProposedBundle {
        actions: vec![action],
        score: 0.0,
        reason,
    }
}

impl<'v> OrderingRound<'v, '_> {
    fn find_hosts(&self) -> HostsByLayout<'v> {
        let state = &self.view.state;
        let mut hosts = HostsByLayout::new();
        let is_eligible = |job: &Job| {
            state.sharing_mode(job) != GpuSharing::Off
                && state.sharing_partner(job).is_none()
                && (self.may_change)(job)
        };
        for job in state.active_jobs().filter(|job| is_eligible(job)) {
            let tasks = job.attempt.iter().flat_map(|attempt| attempt.workers());
            let gpus = tasks.flat_map(|task| {
                let node = state.nodes.get(&task.placement.node);
                task.placement
                    .gpus
                    .iter()
                    .filter_map(move |share| node?.spec.gpus.get(usize::from(share.gpu)))
            });
            let found = self
                .ranking
                .predictor
                .families
                .footprint(job)
                .zip(gpus.map(|gpu| gpu.mem_bytes).min());
            if let Some((footprint, mem_bytes)) = found
                && berth_planner::is_evictable(state, job)
            {
                hosts.entry(layout(job)).or_default().push(HostJob {
                    job,
                    footprint,
                    mem_bytes,
                });
            }
        }
        hosts
    }

    /// Starts `head` on a host's GPUs if the pair's throughput is high enough. Returns whether it did.
    pub(super) fn try_start_shared(&mut self, head: &GroupHead<'v>) -> bool {
        let job = head.job;
        let state = &self.view.state;
        let families = self.ranking.predictor.families;
        let may_share = state.sharing_mode(job) != GpuSharing::Off && self.is_within_limit(job);
        let Some(footprint) = may_share.then(|| families.footprint(job)).flatten() else {
            return false;
        };
        let shape = self.scratch.intern_shape(job);
        let hosts = self.hosts.take().unwrap_or_else(|| self.find_hosts());
        let is_eligible = |host: &&HostJob<'v>| {
            !self.order.touched.contains(&host.job.id)
                && host.job.spec.priority <= job.spec.priority
                && self.scratch.holds_usable_node(shape, host.job)
        };
        let gain = |host: &HostJob<'v>| {
            let [speed, host_speed] =
                families.predict_shared_speeds(footprint, host.footprint, host.mem_bytes)?;
            let pays_off =
                speed + host_speed >= MIN_THROUGHPUT_TO_PAIR && speed.min(host_speed) >= MIN_SPEED;
            (pays_off && state.may_share_gpus(job, host.job)).then_some((
                speed + host_speed,
                host.job,
                host.footprint,
            ))
        };
        let same_layout = hosts.get(&layout(job)).into_iter().flatten();
        let mut best: Vec<_> = same_layout
            .filter(is_eligible)
            .take(MAX_HOSTS)
            .filter_map(gain)
            .collect();
        self.hosts = Some(hosts);
        best.sort_by(|a, b| b.0.total_cmp(&a.0));
        let found = best.into_iter().find_map(|(_, host, host_footprint)| {
            Some((self.scratch.fit_beside(shape, host)?, host, host_footprint))
        });
        let Some((plan, host, host_footprint)) = found else {
            return false;
        };
        self.scratch.apply(shape, &plan);
        *self.used_milligpu.entry(self.queue_name(job)).or_default() +=
            duration::requested_milligpu(job);
        self.order.touched.insert(host.id);
        self.order.started.insert(job.id);
        let [guest_pct, host_pct] =
            [footprint, host_footprint].map(|footprint| (100.0 * footprint.utilisation).round());
        let reason = format!(
            "shares the GPUs of job {}: GPU utilisation when alone is {host_pct} % for that job and {guest_pct} % for this one",
            host.id
        );
        self.order.leading.push(single_action(
            PolicyAction::Share {
                job: job.id,
                beside: host.id,
            },
            reason,
        ));
        // Also propose a normal start, since the host's nodes may be under a backfill reservation.
        self.propose_blocked(head);
        self.wake_at(self.view.now_ms + RECHECK_MS);
        true
    }

    /// Moves a sharing job to free GPUs that no pending job needs, or requeues it if the pair is too slow.
    pub(super) fn check_pair(&mut self, job: &'v Job) {
        let state = &self.view.state;
        let families = self.ranking.predictor.families;
        let is_eligible = |job: &Job| {
            berth_planner::is_evictable(state, job) && !self.order.touched.contains(&job.id)
        };
        let Some(other) = state
            .sharing_partner(job)
            .filter(|other| is_eligible(other) && is_eligible(job) && (self.may_change)(job))
        else {
            return;
        };
        self.wake_at(self.view.now_ms + RECHECK_MS / 2);
        let Some((speed, other_speed)) = families
            .shared_speed(job.id)
            .zip(families.shared_speed(other.id))
        else {
            return;
        };
        let started_ms = |job: &Job| job.attempt.as_ref().map_or(0, |attempt| attempt.started_ms);
        let is_guest = started_ms(job) > started_ms(other);
        let may_stop = |job: &Job, is_guest: bool| {
            berth_planner::can_restart_losslessly(self.view, job)
                && (victims::has_checkpointed(self.view, job)
                    || is_guest && self.view.now_ms < started_ms(job) + TRIAL_PERIOD_MS)
        };
        let should_leave = may_stop(job, is_guest) && (is_guest || !may_stop(other, true));
        let is_too_slow = speed + other_speed < MIN_THROUGHPUT_TO_KEEP
            || speed.min(other_speed) < MIN_SPEED * MOVE_BELOW_SPEED;
        let reason = format!(
            "while sharing GPUs with job {}, it ran at {:.0} % of its speed, and that job at {:.0} %",
            other.id,
            100.0 * speed,
            100.0 * other_speed
        );
        let action = if should_leave && is_too_slow {
            PolicyAction::Unshare(job.id)
        } else if speed.min(other_speed) < MOVE_BELOW_SPEED
            && victims::yields_to_urgency(self.view, job)
        {
            let shape = self.scratch.intern_shape(job);
            let Some(free) = self.scratch.fit_largest(shape) else {
                return;
            };
            self.scratch.apply(shape, &free);
            PolicyAction::Resize {
                job: job.id,
                workers: free.placed.sizes,
                slots: Some(free.placed.tasks),
            }
        } else {
            return;
        };
        self.order.touched.extend([job.id, other.id]);
        self.order.trailing.push(single_action(action, reason));
    }
}
