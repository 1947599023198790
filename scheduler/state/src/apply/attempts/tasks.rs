//! What agents say of tasks.
//!
//! Only the current attempt's tasks count, each on the node where it was placed, and an ended task stays ended: what an
//! agent repeats, or says about a copy that was given up for lost, changes nothing.
//!
//! A task of a gang that fails stops its attempt. A failed task of a group that is no gang lets the others end by
//! themselves; the first such failure is kept and becomes the attempt's end. Where such a task has a copy, see `speculation`.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_types::job_rules::RELEASE_0_5;
use berth_types::unreleased::TERMS_SINCE;
use berth_types::{
    AttemptEnd, AttemptPhase, JobId, LostNodeRule, NodeId, Rank, TaskExit, TaskInventory, TaskKey,
    TaskPhase,
};

use super::completion::may_run_again;
use super::fencing::lost_nodes;
use super::lifecycle::is_to_run_again;
use crate::apply::transition::short;
use crate::apply::{Rejection, transition::Transition};
use crate::ledger::Account;
use crate::{Claim, Job, Speculation, State};

/// A task that its node stopped while it was away counts as lost with it from this version of the cluster on; before, as one that
/// the node could not start.
const STOPPED_SINCE: u32 = 5;
/// So long after its return a node may still end what it has stopped for its lease.
const STOPS_MS: u64 = 10_000;
/// Tasks of a group that is no gang run elsewhere once their nodes are lost from this version on; before, the whole attempt did,
/// once it was over.
pub(in crate::apply) const REPLACED_SINCE: u32 = 6;

impl Transition<'_> {
    pub(in crate::apply) fn record_tasks(
        &mut self,
        node: NodeId,
        tasks: &[(TaskKey, TaskInventory)],
    ) -> Result<(), Rejection> {
        if !self.state.nodes.contains_key(&node) {
            return Err(Rejection::NoSuchNode(node));
        }
        let mut changed = BTreeSet::new();
        for (key, inventory) in tasks {
            if let TaskInventory::Ended(exit) = inventory {
                self.record_orphan_exit(node, *key, exit);
            }
            if self.record_task(node, *key, inventory) {
                changed.insert(key.job);
            }
        }
        for job in changed {
            self.review(job);
        }
        Ok(())
    }

    /// True if this changed the task's record.
    pub(super) fn record_task(
        &mut self,
        node: NodeId,
        key: TaskKey,
        inventory: &TaskInventory,
    ) -> bool {
        let Some(phase) = self.state.task_on(node, key).map(|task| task.phase) else {
            return false;
        };
        let copy = self.state.speculation(key.job, key.rank);
        if copy.is_some_and(|copy| copy.task.placement.node == node) {
            return self.record_copy_of_task(key, phase, inventory);
        }
        match (phase, inventory) {
            (TaskPhase::Ended { .. }, _)
            | (_, TaskInventory::Preparing)
            | (TaskPhase::Running { .. }, TaskInventory::Running { .. }) => false,
            (TaskPhase::Assigned, TaskInventory::Running { since_ms }) => {
                let now = self.now();
                self.set_phase(key.job, key.rank, |started_ms| TaskPhase::Running {
                    since_ms: (*since_ms).max(started_ms).min(now),
                });
                // The signal before the time limit is timed anew for a role that has waited.
                if self
                    .state
                    .job(key.job)
                    .is_some_and(|job| job.spec.has_roles())
                {
                    self.touched.insert(node);
                }
                true
            }
            (TaskPhase::Assigned | TaskPhase::Running { .. }, TaskInventory::Ended(exit)) => {
                let job = self.state.jobs.get(&key.job).map(AsRef::as_ref);
                let lost = lost_nodes(job).first().copied();
                let lost = lost.or_else(|| self.was_away(node, phase, exit).then_some(node));
                // Whatever reads the task's record takes 0 for success.
                let code = match exit.code {
                    0 if exit.node_fault && self.state.cluster_version >= RELEASE_0_5 => -1,
                    code => code,
                };
                self.end_task(key.job, key.rank, code, exit.at_ms);
                if key.rank.0 == 0 {
                    self.end_script(key.job, exit);
                }
                if let Some(used) = exit.usage {
                    let since_ms = match phase {
                        TaskPhase::Running { since_ms } => Some(since_ms),
                        _ => None,
                    };
                    self.record_host_usage(key.job, key.rank, since_ms, used);
                }
                // A task that its node stopped may have answered with 0: that is no success.
                if exit.code == 0 && !exit.node_fault {
                    self.original_done(key.job, key.rank);
                    self.member_done(key.job, key.rank);
                    self.role_task_done(key);
                    self.replica_task_done(key);
                } else if !self.is_up_to_copy(key.job, key.rank) && !self.is_let_go(key) {
                    self.task_failed(key.job, key.rank, exit, lost);
                }
                true
            }
        }
    }

    /// True if its attempt goes on without it, so that its end says nothing of the job or the node.
    fn is_let_go(&self, key: TaskKey) -> bool {
        let own = self.state.job(key.job).and_then(|job| job.generation());
        let head = self
            .state
            .job(key.job)
            .and_then(|job| job.head_of(key.rank));
        head.is_some_and(|head| matches!(head.phase, TaskPhase::Ended { code: 0, .. }))
            || own.is_some_and(|own| {
                own.is_rid_of(key.rank) || (own.survives && own.leaving.contains(&key.rank))
            })
    }

    /// True if a task ran before its node was lost, and the node has ended it for that. It may be back since.
    fn was_away(&self, node: NodeId, phase: TaskPhase, exit: &TaskExit) -> bool {
        let TaskPhase::Running { since_ms } = phase else {
            return false;
        };
        let back_ms = self.state.nodes.get(&node).map_or(0, |node| node.since_ms);
        exit.node_fault
            && self.state.cluster_version >= STOPPED_SINCE
            && since_ms < back_ms
            && exit.at_ms <= back_ms.saturating_add(STOPS_MS)
    }

    pub(super) fn set_phase(
        &mut self,
        job: JobId,
        rank: Rank,
        phase: impl FnOnce(u64) -> TaskPhase,
    ) {
        if let Some(job) = self.state.job_mut(job) {
            job.set_phase(rank, phase);
        }
    }

    /// Frees what a live task held. Its time is kept between the attempt's start and state time, because it comes from
    /// the node's clock.
    pub(in crate::apply) fn end_task(&mut self, job: JobId, rank: Rank, code: i32, at_ms: u64) {
        let now = self.now();
        let mut ended_ms = now;
        self.set_phase(job, rank, |started_ms| {
            ended_ms = at_ms.max(started_ms).min(now);
            let at_ms = ended_ms;
            TaskPhase::Ended { code, at_ms }
        });
        let state = &mut *self.state;
        let Some(job) = state.jobs.get(&job) else {
            return;
        };
        let index = usize::try_from(rank.0).unwrap_or(usize::MAX);
        let Some(task) = job.attempt.as_ref().and_then(|a| a.tasks.get(index)) else {
            return;
        };
        let claim = Claim::of(job, &task.placement);
        self.touched.insert(claim.node);
        let (id, node, milligpu) = (job.id, claim.node, task.placement.milligpu());
        let left = job.fencing.is_some() && state.tasks_on(job, node).next().is_some();
        if let Some(node) = state.nodes.get_mut(&node) {
            Arc::make_mut(node).free_task(id, claim);
        }
        state.queue_uses(id, 0, milligpu);
        self.fit_to_kubelet(node);
        self.account(id, |account, now| account.release(now, ended_ms, milligpu));
        if !left {
            self.no_longer_lost(id, node);
        }
    }

    /// `lost` is a node that the job waits for: the failure follows from its loss.
    fn task_failed(&mut self, job: JobId, rank: Rank, exit: &TaskExit, lost: Option<NodeId>) {
        let reason = short(&exit.reason);
        let code = exit.code;
        let blamed = match lost {
            Some(_) => None,
            None => self.blame(job, rank, exit),
        };
        let end = match lost {
            Some(node) => AttemptEnd::NodeLost { node },
            None if let Some(end) = blamed => end,
            None if exit.node_fault => AttemptEnd::NotStarted { reason },
            None => AttemptEnd::Failed { rank, code, reason },
        };
        if matches!(end, AttemptEnd::Failed { .. }) {
            self.note_warm_failure(job, exit);
        }
        self.put_cause_first(job, &end, exit.at_ms);
        self.attempt_failed(job, rank, end);
    }

    /// Ranks fail within moments of the one that took them along, and their nodes may tell it sooner. The earliest failure counts.
    fn put_cause_first(&mut self, id: JobId, end: &AttemptEnd, at_ms: u64) {
        let is_new = self.state.cluster_version >= TERMS_SINCE;
        let is_failure = is_new && matches!(end, AttemptEnd::Failed { .. });
        let Some(job) = self.state.job(id).filter(|_| is_failure) else {
            return;
        };
        let Some(attempt) = &job.attempt else {
            return;
        };
        let AttemptPhase::Stopping(told @ AttemptEnd::Failed { rank, .. }) = &attempt.phase else {
            return;
        };
        let task = attempt.tasks.get(rank.0 as usize).map(|task| task.phase);
        let is_earlier =
            matches!(task, Some(TaskPhase::Ended { at_ms: told_ms, .. }) if at_ms < told_ms);
        // An end for good has not waited for lost nodes, so it must stay one; and the other way round.
        if is_earlier
            && may_run_again(job, told) == may_run_again(job, end)
            && let Some(attempt) = self.state.job_mut(id).and_then(|job| job.attempt.as_mut())
        {
            attempt.phase = AttemptPhase::Stopping(end.clone());
        }
    }

    /// The attempt stops, or, if the task's group is no gang, remembers its first failure. An attempt that is being
    /// stopped keeps its reason, with one exception: ranks fail when the node of another one dies, long before the node
    /// is known as lost, and then the node is to blame and not the job.
    pub(in crate::apply) fn attempt_failed(&mut self, job: JobId, rank: Rank, end: AttemptEnd) {
        let Some(known) = self.state.jobs.get(&job) else {
            return;
        };
        let stopping = known
            .attempt
            .as_ref()
            .is_some_and(|a| matches!(a.phase, AttemptPhase::Stopping(_)));
        if stopping {
            if let AttemptEnd::NodeLost { .. } = end {
                self.blame_node(job, end);
            }
            return;
        }
        if in_gang(known, rank) {
            if !self.regroup_without(job, rank, &end) {
                match self.excuse(job, end) {
                    excused @ AttemptEnd::Evicted { .. } => self.stop_tasks(job, excused),
                    end => self.stop(job, end),
                }
            }
            return;
        }
        let may_move = known.spec.restart.on_lost_node == LostNodeRule::Restart
            && self.state.cluster_version >= REPLACED_SINCE;
        let Some(job) = self.state.job_mut(job) else {
            return;
        };
        if may_move && matches!(end, AttemptEnd::NodeLost { .. }) {
            job.lost.insert(rank);
        } else if job.failure.is_none() {
            job.failure = Some(Box::new(end));
        }
    }

    /// A node was lost under an attempt that stops because a rank failed. A `fence` or `wait` job that is out of restarts
    /// stays failed: its end did not wait for the node to be fenced, so it must not run again.
    fn blame_node(&mut self, id: JobId, end: AttemptEnd) {
        let Some(job) = self.state.jobs.get(&id) else {
            return;
        };
        let may_move =
            job.spec.restart.on_lost_node == LostNodeRule::Restart || is_to_run_again(job);
        let attempt = self.state.job_mut(id).and_then(|j| j.attempt.as_mut());
        if let Some(attempt) = attempt
            && may_move
            && matches!(
                attempt.phase,
                AttemptPhase::Stopping(AttemptEnd::Failed { .. })
            )
        {
            attempt.phase = AttemptPhase::Stopping(end);
        }
    }

    /// What follows for the attempt from its tasks' phases.
    pub(in crate::apply) fn review(&mut self, job: JobId) {
        self.review_generation(job);
        self.state.review_loan(job);
        let known = self.state.jobs.get(&job);
        if let Some(end) = known.and_then(|job| ended_with(self.state, job)) {
            self.stop(job, end);
        }
        let Some(known) = self.state.jobs.get(&job) else {
            return;
        };
        let Some(attempt) = &known.attempt else {
            return;
        };
        if known.tally.live() == 0 {
            let awaits_owner =
                known.awaits_owner() && known.deadline_ms().is_none_or(|ms| self.now() < ms);
            if !self.state.has_live_copy(job) && !awaits_owner {
                self.settle(job);
            }
        } else if attempt.phase == AttemptPhase::Starting && known.tally.assigned == 0 {
            self.now_running(job);
        }
    }

    fn now_running(&mut self, job: JobId) {
        let Some(record) = self.state.job_mut(job) else {
            return;
        };
        let had_faults = record.start_faults > 0;
        record.start_faults = 0;
        if let Some(attempt) = &mut record.attempt {
            attempt.phase = AttemptPhase::Running;
        }
        let epoch = record.epoch;
        let text = format!("runs: every task of attempt {epoch} has started");
        self.job_event("job.running", job, &text);
        if had_faults {
            let attempt = (self.state.jobs.get(&job)).and_then(|job| job.attempt.as_ref());
            let tasks = attempt.into_iter().flat_map(|attempt| &attempt.tasks);
            let nodes: Vec<NodeId> = tasks.map(|task| task.placement.node).collect();
            self.vouch(job, &nodes, true);
        }
        self.account(job, Account::on_running);
        self.look_at_service(job);
    }
}

/// How an attempt ends whose job ends with one of its groups, or with its first task, once that is over while others run.
fn ended_with(state: &State, job: &Job) -> Option<AttemptEnd> {
    let attempt = job.attempt.as_ref()?;
    let runs = job.tally.live() > 0 || state.has_live_copy(job.id);
    if matches!(attempt.phase, AttemptPhase::Stopping(_)) || !runs {
        return None;
    }
    if !job.spec.tasks.allocation {
        return end_of_group(state, job);
    }
    let first = attempt.tasks.first()?;
    matches!(first.phase, TaskPhase::Ended { .. })
        .then(|| job.failure().unwrap_or(AttemptEnd::Completed))
}

/// How the groups have ended with which its job ends. What became of the others does not matter then.
pub(in crate::apply) fn end_of_group(state: &State, job: &Job) -> Option<AttemptEnd> {
    let tasks = &job.attempt.as_ref().filter(|_| job.ends_early())?.tasks;
    let mut is_good = true;
    for task in tasks
        .iter()
        .filter(|task| job.ends_with(task.placement.rank))
    {
        let TaskPhase::Ended { code, .. } = task.phase else {
            return None;
        };
        let copy = state.speculation(job.id, task.placement.rank);
        if copy.is_some_and(Speculation::is_wanted) {
            return None;
        }
        is_good &= code == 0 || copy.is_some_and(Speculation::has_won);
    }
    let failure = job.failure().filter(|_| !is_good);
    Some(failure.unwrap_or(AttemptEnd::Completed))
}

/// True if the attempt cannot go on without a task.
fn in_gang(job: &Job, rank: Rank) -> bool {
    // Other roles would not learn the address of a replacement, and a replacement would not wait for its turn.
    let is_needed = |group: &berth_types::GroupSpec| {
        group.gang
            || group.has_own_world()
            || group.ready().is_some()
            || job.spec.is_awaited(group)
            || job.awaited_by(group).is_some()
    };
    // The controller of pods judges their failures.
    job.spec.pods.is_none()
        && job
            .task_and_group(rank)
            .is_none_or(|(_, group)| is_needed(group))
}
