//! Attempts that regroup: what their tasks have said, what follows from that, and what their nodes are told.
//!
//! The log has every step of a change. Agents repeat what tasks have said, so a new leader goes on where the old one was.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use berth_state::command::{Command, RegroupOrder, RegroupStep};
use berth_state::{Concern, Job, Node, State};
use berth_types::{
    Attempt, AttemptPhase, Epoch, Generation, GenerationOrder, JobId, Membership, Rank, TaskKey,
    TaskPhase,
};

use super::session::Session;
use super::task_validity::is_awaited;
use crate::leader::Leader;

/// Members may be in the middle of an evaluation, and newcomers may have an image to fetch.
const CHANGE_MS: u64 = 600_000;
/// Others wait for the GPUs of members that cannot be ended alone.
const LEAVE_MS: u64 = 60_000;
/// So long do the others hold their GPUs while no place is found for a replacement.
const REPLACE_MS: u64 = 10_000;

/// What a leader has heard.
#[derive(Default)]
pub(super) struct Generations {
    said: BTreeMap<TaskKey, Membership>,
    /// Jobs to look at.
    due: BTreeSet<JobId>,
    /// Jobs to look at after the next tick: they have changed, or their last step may be refused.
    unsettled: BTreeSet<JobId>,
}

fn tasks_of(job: JobId) -> RangeInclusive<TaskKey> {
    let key = |bound: u32| TaskKey {
        job,
        epoch: Epoch(bound),
        rank: Rank(bound),
    };
    key(0)..=key(u32::MAX)
}

impl Generations {
    pub(super) fn on_job_changed(&mut self, job: JobId) {
        if self.said.range(tasks_of(job)).next().is_some() {
            self.unsettled.insert(job);
        }
    }

    pub(super) fn look_at(&mut self, job: JobId) {
        self.due.insert(job);
    }

    fn of(&self, job: &Job, rank: Rank) -> Option<&Membership> {
        let (job, epoch) = (job.id, job.epoch);
        self.said.get(&TaskKey { job, epoch, rank })
    }

    /// The step that follows from what tasks have said.
    fn next_step(&self, job: &Job, attempt: &Attempt) -> Option<RegroupStep> {
        let Some(own) = &attempt.generation else {
            let all = attempt
                .tasks
                .iter()
                .map(|task| self.of(job, task.placement.rank));
            let all: Vec<&Membership> = all.collect::<Option<_>>()?;
            let survives = all.iter().all(|said| said.survives);
            return job.may_regroup().then_some(RegroupStep::Open { survives });
        };
        if own.is_forming {
            let entered = |rank: &Rank| {
                self.of(job, *rank)
                    .filter(|said| said.generation == own.number)
            };
            let all: Vec<&Membership> = own.members.iter().map(entered).collect::<Option<_>>()?;
            let pause_ms = all.iter().map(|said| said.pause_ms).max()?;
            return Some(RegroupStep::Settle { pause_ms });
        }
        let are_ready = own.joining.iter().all(|rank| self.of(job, *rank).is_some());
        let are_enough = !job.is_short() || own.loss.is_none();
        (!own.joining.is_empty() && are_ready && are_enough)
            .then(|| RegroupStep::Admit(own.joining.clone()))
    }

    /// Adds to the session's next directive who trains together, and which tasks have been let go. True if anything was added.
    pub(super) fn refresh(
        &self,
        state: &State,
        node: &Node,
        job: &Job,
        session: &mut Session,
        now_ms: u64,
    ) -> bool {
        let (Some(attempt), Some(own)) = (&job.attempt, job.generation()) else {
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
            let goes = own.is_rid_of(rank)
                || (own.leaving.contains(&rank) && are_overdue(job, own, now_ms));
            if goes && session.told_to_stop_alone.insert(key) {
                session.out.stop_tasks.push(key);
                added = true;
            }
        }
        let first = own.members.first().copied().unwrap_or_default();
        let host = attempt
            .workers()
            .next()
            .and_then(|task| state.nodes.get(&task.placement.node));
        let (Some(host), Some(said)) = (host, self.of(job, first)) else {
            return added;
        };
        let order = GenerationOrder {
            job: job.id,
            epoch: job.epoch,
            number: own.number,
            members: own.members.clone(),
            address: host.spec.address.clone(),
            port: said.port,
            has_loss: own.loss.is_some(),
            is_broken: own.loss.is_some() && !own.is_forming,
        };
        let is_news = session.generations.get(&job.id) != Some(&order);
        if is_news {
            session.generations.insert(job.id, order.clone());
            session.out.generations.push(order);
        }
        added || is_news
    }
}

/// True if those that leave have not come to the end of a step within the job's grace. The others lose that step then.
fn are_overdue(job: &Job, own: &Generation, now_ms: u64) -> bool {
    own.survives
        && !own.leaving.is_empty()
        && now_ms >= own.since_ms.saturating_add(job.spec.grace_ms)
}

/// Why a change will not come to an end, if it is time to say so.
fn hopeless(state: &State, job: &Job, own: &Generation, now_ms: u64) -> Option<String> {
    let (since_ms, limit_ms, what) = match own {
        _ if own.is_forming && !own.survives && !own.leaving.is_empty() => (
            own.since_ms,
            LEAVE_MS.max(job.spec.grace_ms),
            "its workers did not complete the rendezvous",
        ),
        _ if own.is_forming => (
            own.since_ms,
            CHANGE_MS,
            "its workers did not complete the rendezvous",
        ),
        _ if own.loss.is_some() && job.is_short() && !state.reservations.contains_key(&job.id) => (
            own.since_ms,
            REPLACE_MS,
            "there was no room for a replacement",
        ),
        _ if !own.joining.is_empty() => (own.joining_ms, CHANGE_MS, "new workers were not ready"),
        _ => return None,
    };
    (now_ms >= since_ms.saturating_add(limit_ms))
        .then(|| format!("{what} within {} s", limit_ms / 1_000))
}

impl Leader<'_> {
    pub(super) fn on_membership(&mut self, id: u64, key: TaskKey, said: Membership) {
        if !is_awaited(self.state, self.agents.node_of(id), key) {
            return;
        }
        let generations = &mut self.agents.generations;
        let is_new = generations.said.insert(key, said).is_none();
        generations.look_at(key.job);
        let own = self.state.job(key.job).and_then(|job| job.generation());
        // Nodes could not be told where to meet until now.
        if is_new && own.is_some_and(|own| own.members.first() == Some(&key.rank)) {
            self.agents.touch_job(self.state, key.job);
        }
    }

    /// Proposes what follows from the newest words of tasks.
    pub(super) fn propose_regroups(&mut self) {
        for id in std::mem::take(&mut self.agents.generations.due) {
            let Some(job) = self.state.job(id) else {
                continue;
            };
            let attempt = job
                .attempt
                .as_deref()
                .filter(|a| a.phase == AttemptPhase::Running);
            if let Some(step) =
                attempt.and_then(|attempt| self.agents.generations.next_step(job, attempt))
            {
                self.proposals.push(order(job, step), None);
                self.agents.generations.unsettled.insert(id);
            }
        }
    }

    /// Ends changes that take too long, and forgets tasks that are over.
    pub(crate) fn watch_generations(&mut self) {
        let (state, now_ms) = (self.state, self.now_ms.max(self.state.time_ms));
        let generations = &mut self.agents.generations;
        for id in std::mem::take(&mut generations.unsettled) {
            let attempt = state.job(id).and_then(|job| job.attempt.as_ref());
            let is_forming = attempt
                .and_then(|a| a.generation.as_ref())
                .is_some_and(|own| own.is_forming);
            let over = generations.said.extract_if(tasks_of(id), |key, _| {
                let task = attempt
                    .filter(|a| a.epoch == key.epoch)
                    .and_then(|a| a.tasks.get(key.rank.0 as usize));
                task.is_none_or(|task| !is_forming && matches!(task.phase, TaskPhase::Ended { .. }))
            });
            over.for_each(drop);
            generations.look_at(id);
        }
        for job in state.jobs_with(Concern::Regrouping) {
            let Some(own) = job.generation() else {
                continue;
            };
            if are_overdue(job, own, now_ms) {
                self.agents.touch_job(state, job.id);
            }
            if let Some(why) = hopeless(state, job, own, now_ms) {
                self.proposals
                    .push(order(job, RegroupStep::GiveUp(why)), None);
            } else if job.is_short() {
                self.rounds.want_for_policy();
            }
        }
    }
}

fn order(job: &Job, step: RegroupStep) -> Command {
    Command::Regroup(RegroupOrder {
        job: job.id,
        epoch: job.epoch,
        generation: job.generation().map_or(0, |own| own.number),
        step,
    })
}
