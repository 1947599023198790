//! Regroups running attempts: collects tasks' membership reports, proposes the next step, and sends each generation to
//! its nodes.
//!
//! A generation is the set of tasks that train together. A regroup replaces it without restarting the attempt.
//!
//! The log has every step of a regroup, and agents repeat the reports, so a new leader continues where the old one
//! stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use berth_state::command::{Command, RegroupCommand, RegroupStep};
use berth_state::{Job, JobConcern, Node, State};
use berth_types::{
    Attempt, AttemptPhase, Epoch, Generation, GenerationOrder, JobId, MembershipReport, Rank,
    TaskKey, TaskPhase,
};

use super::session::NodeSession;
use super::task_validity::{current_attempt, is_awaited};
use crate::leader::Leader;

/// Long, because members may be in an evaluation, and new workers may have to fetch an image.
const REGROUP_TIMEOUT_MS: u64 = 600_000;
/// Short, because other jobs wait for the GPUs of members that cannot be stopped individually.
const LEAVE_TIMEOUT_MS: u64 = 60_000;
/// How long the survivors hold their GPUs while a replacement cannot be placed.
const REPLACEMENT_TIMEOUT_MS: u64 = 10_000;

/// The membership reports that this leader has received.
#[derive(Default)]
pub(super) struct RegroupTracker {
    memberships: BTreeMap<TaskKey, MembershipReport>,
    /// Jobs whose next step has to be evaluated.
    due: BTreeSet<JobId>,
    /// Jobs to evaluate after the next tick, because they have changed or their last step may be rejected.
    unsettled: BTreeSet<JobId>,
}

/// The keys of all tasks that a job may have, in any attempt.
fn task_range(job: JobId) -> RangeInclusive<TaskKey> {
    let key = |bound: u32| TaskKey {
        job,
        epoch: Epoch(bound),
        rank: Rank(bound),
    };
    key(0)..=key(u32::MAX)
}

impl RegroupTracker {
    pub(super) fn on_job_changed(&mut self, job: JobId) {
        if self.memberships.range(task_range(job)).next().is_some() {
            self.unsettled.insert(job);
        }
    }

    pub(super) fn mark_due(&mut self, job: JobId) {
        self.due.insert(job);
    }

    /// Drops the reports of earlier attempts, and those of ended tasks unless a generation is forming.
    fn forget_ended_tasks(&mut self, state: &State, job: JobId) {
        let generation = state.job(job).and_then(|job| job.generation());
        let is_forming = generation.is_some_and(|generation| generation.is_forming);
        let ended = self.memberships.extract_if(task_range(job), |key, _| {
            let attempt = current_attempt(state, job, key.epoch);
            let task = attempt.and_then(|attempt| attempt.tasks.get(key.rank.0 as usize));
            task.is_none_or(|task| !is_forming && matches!(task.phase, TaskPhase::Ended { .. }))
        });
        ended.for_each(drop);
    }

    fn membership(&self, job: &Job, rank: Rank) -> Option<&MembershipReport> {
        self.memberships.get(&TaskKey {
            job: job.id,
            epoch: job.epoch,
            rank,
        })
    }

    /// The regroup step that follows from the membership reports; `None` while one that it needs is missing.
    fn next_step(&self, job: &Job, attempt: &Attempt) -> Option<RegroupStep> {
        let Some(generation) = &attempt.generation else {
            // The first generation opens once every task has reported. It survives a loss only if all of them can.
            let mut survives = true;
            for task in &attempt.tasks {
                survives &= self.membership(job, task.placement.rank)?.survives_loss;
            }
            return job.may_regroup().then_some(RegroupStep::Open { survives });
        };
        if generation.is_forming {
            let entered = |rank: &Rank| {
                self.membership(job, *rank)
                    .filter(|membership| membership.generation == generation.number)
            };
            let members: Vec<&MembershipReport> = generation
                .members
                .iter()
                .map(entered)
                .collect::<Option<_>>()?;
            let pause_ms = members.iter().map(|membership| membership.pause_ms).max()?;
            return Some(RegroupStep::Settle { pause_ms });
        }
        let are_ready = generation
            .joining
            .iter()
            .all(|rank| self.membership(job, *rank).is_some());
        // After a loss, replacements are admitted only once there are enough of them to train.
        let are_enough = !job.lacks_workers() || generation.loss.is_none();
        if generation.joining.is_empty() || !are_ready || !are_enough {
            return None;
        }
        Some(RegroupStep::Admit(generation.joining.clone()))
    }

    /// Adds the current generation and the stops of removed tasks to the session's next directive. Returns whether
    /// anything was added.
    pub(super) fn refresh(
        &self,
        state: &State,
        node: &Node,
        job: &Job,
        session: &mut NodeSession,
        now_ms: u64,
    ) -> bool {
        let (Some(attempt), Some(generation)) = (&job.attempt, job.generation()) else {
            return false;
        };
        let mut added = false;
        for task in state.tasks_on(job, node.id) {
            let rank = task.placement.rank;
            let key = TaskKey {
                job: job.id,
                epoch: job.epoch,
                rank,
            };
            let must_stop = generation.has_removed(rank)
                || (generation.leaving.contains(&rank)
                    && are_leavers_overdue(job, generation, now_ms));
            if must_stop {
                added |= session.queue_task_stop(key);
            }
        }

        // The first member hosts the rendezvous.
        let first = generation.members.first().copied().unwrap_or_default();
        let host = attempt
            .workers()
            .next()
            .and_then(|task| state.nodes.get(&task.placement.node));
        let (Some(host), Some(membership)) = (host, self.membership(job, first)) else {
            return added;
        };
        let order = GenerationOrder {
            job: job.id,
            epoch: job.epoch,
            number: generation.number,
            members: generation.members.clone(),
            address: host.spec.address.clone(),
            port: membership.port,
            has_loss: generation.loss.is_some(),
            is_broken: generation.loss.is_some() && !generation.is_forming,
        };
        let is_new = session.sent_generations.get(&job.id) != Some(&order);
        if is_new {
            session.sent_generations.insert(job.id, order.clone());
            session.outbox.generations.push(order);
        }
        added || is_new
    }
}

/// Whether leaving workers have failed to finish a step within the job's grace period. The others then lose that step.
fn are_leavers_overdue(job: &Job, generation: &Generation, now_ms: u64) -> bool {
    generation.survives_loss
        && !generation.leaving.is_empty()
        && now_ms >= generation.since_ms.saturating_add(job.spec.grace_ms)
}

/// The reason to abandon a regroup, if it has timed out.
fn timeout_reason(
    state: &State,
    job: &Job,
    generation: &Generation,
    now_ms: u64,
) -> Option<String> {
    let lacks_replacement = generation.loss.is_some()
        && job.lacks_workers()
        && !state.nominations.contains_key(&job.id);
    let (since_ms, limit_ms, reason) = if generation.is_forming {
        let limit_ms = if !generation.survives_loss && !generation.leaving.is_empty() {
            LEAVE_TIMEOUT_MS.max(job.spec.grace_ms)
        } else {
            REGROUP_TIMEOUT_MS
        };
        let reason = "its workers did not complete the rendezvous";
        (generation.since_ms, limit_ms, reason)
    } else if lacks_replacement {
        let reason = "there was no room for a replacement";
        (generation.since_ms, REPLACEMENT_TIMEOUT_MS, reason)
    } else if !generation.joining.is_empty() {
        let reason = "new workers were not ready";
        (generation.joining_ms, REGROUP_TIMEOUT_MS, reason)
    } else {
        return None;
    };
    (now_ms >= since_ms.saturating_add(limit_ms))
        .then(|| format!("{reason} within {} s", limit_ms / 1_000))
}

impl Leader<'_> {
    pub(super) fn on_membership(&mut self, id: u64, key: TaskKey, membership: MembershipReport) {
        if !is_awaited(self.state, self.agents.node_of(id), key) {
            return;
        }
        let generations = &mut self.agents.generations;
        let is_new = generations.memberships.insert(key, membership).is_none();
        generations.mark_due(key.job);
        let generation = self.state.job(key.job).and_then(|job| job.generation());
        // The rendezvous port was unknown until this report.
        if is_new
            && generation.is_some_and(|generation| generation.members.first() == Some(&key.rank))
        {
            self.agents.mark_job_dirty(self.state, key.job);
        }
    }

    pub(super) fn propose_regroups(&mut self) {
        for id in std::mem::take(&mut self.agents.generations.due) {
            if let Some(job) = self.state.job(id)
                && let Some(attempt) = &job.attempt
                && attempt.phase == AttemptPhase::Running
                && let Some(step) = self.agents.generations.next_step(job, attempt)
            {
                self.proposals.push(regroup_command(job, step), None);
                self.agents.generations.unsettled.insert(id);
            }
        }
    }

    /// Abandons regroups that have timed out, and forgets ended tasks.
    pub(crate) fn poll_regroups(&mut self) {
        let state = self.state;
        let now_ms = self.now_ms.max(self.state.time_ms);
        let generations = &mut self.agents.generations;
        for id in std::mem::take(&mut generations.unsettled) {
            generations.forget_ended_tasks(state, id);
            generations.mark_due(id);
        }
        for job in state.jobs_with(JobConcern::Regrouping) {
            let Some(generation) = job.generation() else {
                continue;
            };
            if are_leavers_overdue(job, generation, now_ms) {
                self.agents.mark_job_dirty(state, job.id);
            }
            if let Some(reason) = timeout_reason(state, job, generation, now_ms) {
                self.proposals
                    .push(regroup_command(job, RegroupStep::GiveUp(reason)), None);
            } else if job.lacks_workers() {
                // The policy may be able to place the missing workers now.
                self.rounds.request_for_policy();
            }
        }
    }
}

fn regroup_command(job: &Job, step: RegroupStep) -> Command {
    Command::Regroup(RegroupCommand {
        job: job.id,
        epoch: job.epoch,
        // Generations count from 1, so 0 means that none is open yet.
        generation: job.generation().map_or(0, |generation| generation.number),
        step,
    })
}
