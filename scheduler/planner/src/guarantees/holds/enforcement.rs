//! Decides which holds apply to a job, and what nodes, GPUs and job slots they leave to it.
//!
//! A `holds` argument lists indexes of the round's holds, as returned by [`SchedulingRound::holds_against`].

use std::collections::BTreeSet;

use berth_state::Job;
use berth_types::{MILLI, NO_LIMIT, NodeId, TaskPlacement};

use super::fair_share::ShareDeficit;
use super::{CapacityHold, HoldScope};
use crate::backfill::release::{self, RuntimeSource};
use crate::capacity::BackfillMask;
use crate::explain::reason::{WaitCode, WaitReason};
use crate::round::SchedulingRound;

impl<'a> SchedulingRound<'a> {
    /// Returns the indexes of the existing holds that apply to `job`.
    pub(crate) fn holds_against(&self, job: &Job) -> Vec<usize> {
        let applies = |hold: &CapacityHold<'_>| {
            let is_same_user = || hold.job.spec.user == job.spec.user;
            let is_in_scope = match hold.scope {
                HoldScope::Nodes => true,
                HoldScope::Limits if !self.shares_queue(hold, job) => false,
                // A job without GPUs can still take a slot under its user's job limit.
                HoldScope::Gpus | HoldScope::Limits => {
                    job.spec.min_milligpu() > 0
                        || (is_same_user() && self.queues.free_job_slots(&job.spec) < NO_LIMIT)
                }
                HoldScope::User => {
                    is_same_user()
                        || (!hold.nodes.is_empty() && hold.job.spec.priority > job.spec.priority)
                }
            };
            is_in_scope
                && !self.fits_gap(job, hold.gap())
                && !self.holds.exempt.contains(&hold.job.id)
                && self.must_yield_to(job, hold)
        };
        (0..self.holds.all.len())
            .filter(|index| applies(&self.holds.all[*index]))
            .collect()
    }

    /// True if `job` requests nothing, like a best-effort pod. Also true if it needs no GPUs, all held jobs do, and
    /// `tasks` leave them enough CPUs and memory.
    pub(crate) fn fits_beside_holds(
        &mut self,
        holds: &[usize],
        job: &Job,
        tasks: &[TaskPlacement],
    ) -> bool {
        let requests_nothing = job.spec.groups.iter().all(|group| {
            let worker = &group.resources;
            worker.charged_milligpu() == 0
                && worker.millicpu == 0
                && worker.mem_bytes == 0
                && worker.counted.is_empty()
        });
        if requests_nothing {
            return true;
        }
        let holds = || holds.iter().map(|index| &self.holds.all[*index]);
        if job.spec.min_milligpu() > 0 || holds().any(|hold| hold.milligpu == 0) {
            return false;
        }
        let claims = || {
            holds()
                .map(|hold| (hold.job, &hold.placements[..]))
                .chain([(job, tasks)])
        };
        for (job, tasks) in claims() {
            self.capacity
                .allocate(&job.spec.groups, tasks, BackfillMask::ALL);
        }
        let fits = self.capacity.is_within_capacity(&job.spec.groups, tasks);
        for (job, tasks) in claims() {
            self.capacity.release(&job.spec.groups, tasks);
        }
        fits
    }

    /// Returns the holds' placements if the rest of their nodes may be used. That is not so if several jobs wait for
    /// nodes, since they could need the rest.
    pub(crate) fn exact_hold_placements(
        &self,
        holds: &[usize],
    ) -> Option<Vec<(&'a Job, Vec<TaskPlacement>)>> {
        let is_exact = |hold: &CapacityHold<'_>| {
            hold.scope == HoldScope::User || (holds.len() == 1 && !hold.placements.is_empty())
        };
        let holds = holds.iter().map(|index| &self.holds.all[*index]);
        holds
            .map(|hold| is_exact(hold).then(|| (hold.job, hold.placements.clone())))
            .collect()
    }

    /// True if restarting `other` on these placements for the sake of `job` could delay a job that precedes `job`,
    /// because the time limit of `other` restarts.
    pub(crate) fn restart_delays_hold(
        &self,
        job: &Job,
        other: &Job,
        tasks: &[TaskPlacement],
    ) -> bool {
        let Some(limit_ms) = release::stated_runtime_ms(&other.spec, RuntimeSource::Enforced)
        else {
            return false;
        };
        let end_ms = limit_ms.saturating_add(self.view.now_ms);
        self.holds.all.iter().any(|hold| {
            hold.start_ms.is_some_and(|start_ms| end_ms > start_ms)
                && self.must_yield_to(job, hold)
                && hold.overlaps(tasks)
        })
    }

    /// True if no job of `job`'s request group is short enough to backfill past any of these holds.
    pub(crate) fn holds_block_request_group(&self, holds: &[usize], job: &Job) -> bool {
        !holds
            .iter()
            .any(|index| self.request_group_fits_gap(job, self.holds.all[*index].gap()))
    }

    pub(crate) fn held_nodes(&self, holds: &[usize]) -> Vec<NodeId> {
        let holds = holds.iter().map(|index| &self.holds.all[*index]);
        holds
            .filter(|hold| hold.scope != HoldScope::Limits)
            .flat_map(|hold| &hold.nodes)
            .copied()
            .collect()
    }

    /// Only a fair-share hold can apply to a job of another queue, so other holds need no check.
    fn shares_queue(&self, hold: &CapacityHold<'_>, job: &Job) -> bool {
        hold.deficit.is_none()
            || self.queues.index_of(&hold.job.spec) == self.queues.index_of(&job.spec)
    }

    /// False if all of the user's remaining job slots are held for other jobs.
    pub(crate) fn has_job_slot(&self, job: &Job) -> bool {
        let free = self.queues.free_job_slots(&job.spec);
        if free == NO_LIMIT || job.attempt.is_some() {
            return true;
        }
        let is_same_user = |index: &usize| {
            let hold = &self.holds.all[*index];
            hold.job.spec.user == job.spec.user && self.shares_queue(hold, job)
        };
        let held = self.holds_against(job).into_iter().filter(is_same_user);
        // Having no slot at all is a matter for the user limit, so without holds this is always true.
        free.max(1) > held.count() as u64
    }

    /// Returns the milli-GPUs that a job may still take under its queue and user limits, after subtracting holds.
    pub(crate) fn headroom(&self, job: &Job) -> u64 {
        if self.queues.max_milligpu(&job.spec) == NO_LIMIT {
            return NO_LIMIT;
        }
        let blocking = self.holds_against(job);
        // What is left of `free` after the holds that count against that limit.
        let remaining = |free: u64, counts: &dyn Fn(&CapacityHold<'_>) -> bool| {
            let holds = blocking
                .iter()
                .map(|index| &self.holds.all[*index])
                .filter(|hold| counts(hold) && self.shares_queue(hold, job));
            let mut held: u64 = holds.clone().map(|hold| hold.milligpu).sum();
            let conflicts = free
                .checked_sub(job.spec.min_milligpu())
                .is_some_and(|spare| spare < held);
            // Jobs that are held on the same nodes run one after the other.
            if conflicts && holds.clone().all(|hold| !hold.nodes.is_empty()) {
                let nodes: BTreeSet<_> = holds.flat_map(|hold| &hold.nodes).collect();
                let nodes = nodes
                    .into_iter()
                    .filter_map(|id| self.view.state.nodes.get(id));
                let gpus: usize = nodes.map(|node| node.spec.gpus.len()).sum();
                held = held.min(gpus as u64 * u64::from(MILLI));
            }
            free.saturating_sub(held)
        };
        // A job that waits for its user's limit holds none of its queue's.
        let queue_headroom = remaining(self.queues.queue_headroom(&job.spec), &|hold| {
            hold.scope != HoldScope::User
        });
        let user_headroom = remaining(self.queues.user_headroom(&job.spec), &|hold| {
            hold.job.spec.user == job.spec.user
        });
        queue_headroom.min(user_headroom)
    }

    /// Returns the wait reason of a job that would fit without these holds.
    pub(crate) fn hold_wait_reason(&self, job: &Job, holds: &[usize]) -> Option<WaitReason> {
        let hold = &self.holds.all[*holds.first()?];
        let reason = match hold.deficit {
            Some(ShareDeficit::User(_)) => "whose user has had less than their fair share",
            Some(ShareDeficit::Team(_)) => "whose team has used less of its fair share",
            None if hold.job.spec.priority > job.spec.priority => "which has a higher priority",
            None => "which is overdue",
        };
        let text = format!("it could delay job {}, {reason}", hold.job.label());
        Some(WaitReason::new(WaitCode::Priority, text))
    }
}
