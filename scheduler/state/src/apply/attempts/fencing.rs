//! Jobs that are not started elsewhere while a lost node may still run part of them: because they must not (`fence`, `wait`), or
//! because waiting costs less than a new start (`restart`).
//!
//! When a node is lost, such a job keeps its attempt: its tasks there stay on record and the rest of the
//! gang goes on as well as it can. If the node comes back in time, the attempt simply goes on, and nothing was lost to a
//! short outage. Otherwise the tasks are given up, the rest is stopped, and the job is queued again: once the node is fenced
//! (`fence`: by the leader's timer, after the agent's lease; `wait`: by an operator alone), or once the leader says that the time that
//! waiting was worth is over (`restart`, see [`Away`](crate::absence::Away)). A `restart` job does not wait in vain: when the rest of
//! its attempt is stopped for whatever reason, the lost tasks are given up at once.
//!
//! A task that fails meanwhile is the lost node's doing (peers see their connection break, and the node itself stops
//! `fence` tasks at the end of its lease), so it is not charged to the job.

use berth_types::{
    AttemptEnd, AttemptPhase, JobId, LostNodeRule, NodeId, Rank, TaskPhase, TimeClass,
};

use super::lifecycle::is_to_run_again;
use crate::absence::Wait;
use crate::apply::{Rejection, transition::Transition};
use crate::checkpoint::copies::within_reach;
use crate::{Fencing, Job, State};

/// Jobs of rule `restart` wait for a lost node where that costs less than a new start, from this version of the cluster on.
const PATIENT_SINCE: u32 = 5;

impl Transition<'_> {
    /// A node is lost: what it ran of this job is given up, or kept until it is fenced or back.
    pub(in crate::apply) fn on_lost_node(&mut self, id: JobId, node: NodeId) {
        let Some(job) = self.state.jobs.get(&id) else {
            return;
        };
        let operator_only = match job.spec.restart.on_lost_node {
            LostNodeRule::Restart => match patience(self.state, job, node) {
                Some(wait) => return self.wait_for_node(id, node, wait),
                None => return self.lose_tasks(id, node),
            },
            LostNodeRule::Fence => false,
            LostNodeRule::Wait => true,
        };
        // A pod runs on without the agent, so its GPUs are not free.
        if !is_to_run_again(job) && job.spec.pods.is_none() {
            return self.lose_tasks(id, node);
        }
        self.await_node(id, node, operator_only);
        let name = self.node_name(node);
        let until = match operator_only {
            true => "is back or an operator fences it",
            false => "is back or its lease has run out",
        };
        let epoch = self.state.job(id).map_or(0, |job| job.epoch.0);
        let text = format!("waits until node {name} {until}: attempt {epoch} may still run there");
        self.job_event("job.fencing", id, &text);
    }

    /// Waiting costs a `restart` job less than a new start.
    fn wait_for_node(&mut self, id: JobId, node: NodeId, wait: Wait) {
        self.await_node(id, node, false);
        let before = self.state.away.waits.get(&id).copied();
        let wait = Wait {
            since_ms: before.map_or(wait.since_ms, |before| before.since_ms),
            until_ms: before
                .map_or(0, |before| before.until_ms)
                .max(wait.until_ms),
            ..wait
        };
        self.state.away.waits.insert(id, wait);
        let name = self.node_name(node);
        let for_ms = wait.until_ms.saturating_sub(self.now());
        let text = format!(
            "waits for node {name}, {} at first: a new start would lose {}",
            length(for_ms),
            length(wait.loss_ms)
        );
        self.job_event("job.waits", id, &text);
    }

    /// A leader found that a `restart` job has waited for long enough, or it `must` stop now. False if it does not wait, or not long
    /// enough.
    pub(in crate::apply) fn stop_waiting(&mut self, id: JobId, must: bool) -> bool {
        let now = self.now();
        let wait = self.state.away.waits.get(&id);
        if wait.is_none_or(|wait| wait.until_ms > now && !must) {
            return false;
        }
        for node in lost_nodes(self.state.jobs.get(&id).map(AsRef::as_ref)) {
            self.lose_tasks(id, node);
        }
        true
    }

    /// The attempt keeps its tasks on a lost node.
    fn await_node(&mut self, id: JobId, node: NodeId, operator_only: bool) {
        let Some(epoch) = self.state.job(id).map(|job| job.epoch) else {
            return;
        };
        self.drop_reservations_for(|r| r.waits_for.contains(&(id, epoch)));
        let Some(job) = self.state.job_mut(id) else {
            return;
        };
        let fencing = job.fencing.get_or_insert_with(|| Fencing {
            nodes: Default::default(),
            operator_only,
        });
        fencing.nodes.insert(node);
    }

    /// Gives up a job's tasks on a node: they cannot run any more, or the job's rule does not care.
    pub(in crate::apply) fn lose_tasks(&mut self, id: JobId, node: NodeId) {
        let now = self.now();
        let lost = self.state.nodes.get(&node).filter(|node| node.lost);
        if let Some(lost_ms) = lost.map(|node| node.since_ms) {
            // The gang has waited for the node since.
            self.account(id, |account, now| {
                account.spend(now, lost_ms, TimeClass::Idle)
            });
        }
        for rank in self.live_ranks_on(id, node) {
            // The first one may have stopped the attempt, which gives up the others as well.
            if !self.is_live(id, rank) {
                continue;
            }
            self.end_task(id, rank, -1, now);
            if !self.is_up_to_copy(id, rank) {
                self.attempt_failed(id, rank, AttemptEnd::NodeLost { node });
            }
        }
        self.lose_copies(id, node);
        self.review(id);
    }

    /// The job will not run again, so nobody has to wait for what may be left of it.
    pub(in crate::apply) fn give_up_lost_tasks(&mut self, id: JobId) {
        let now = self.now();
        for node in lost_nodes(self.state.jobs.get(&id).map(AsRef::as_ref)) {
            for rank in self.live_ranks_on(id, node) {
                self.end_task(id, rank, -1, now);
            }
        }
    }

    fn live_ranks_on(&self, id: JobId, node: NodeId) -> Vec<Rank> {
        let Some(job) = self.state.jobs.get(&id) else {
            return Vec::new();
        };
        let tasks = self.state.tasks_on(job, node);
        tasks.map(|task| task.placement.rank).collect()
    }

    fn is_live(&self, id: JobId, rank: Rank) -> bool {
        let attempt = self.state.jobs.get(&id).and_then(|j| j.attempt.as_ref());
        let index = usize::try_from(rank.0).unwrap_or(usize::MAX);
        let task = attempt.and_then(|attempt| attempt.tasks.get(index));
        task.is_some_and(|task| !matches!(task.phase, TaskPhase::Ended { .. }))
    }

    pub(in crate::apply) fn fence_node(
        &mut self,
        id: NodeId,
        by_operator: bool,
    ) -> Result<(), Rejection> {
        let node = self.state.node_mut(id).ok_or(Rejection::NoSuchNode(id))?;
        if !node.lost {
            return Err(Rejection::NodeNotLost(id));
        }
        let news = !node.fenced;
        node.fenced = true;
        let waiting: Vec<JobId> = node.jobs.keys().copied().collect();
        if news || by_operator {
            let text = match by_operator {
                true => "was fenced by an operator: nothing runs there",
                false => "is fenced: its leases have run out",
            };
            self.node_event("node.fenced", id, text);
        }
        if news {
            self.note_gone(id);
        }
        self.fence_orphans(id, by_operator);
        for job in waiting {
            let fencing = self.state.jobs.get(&job).and_then(|j| j.fencing.as_ref());
            let by_cost = self.state.away.waits.contains_key(&job);
            if by_operator || fencing.is_some_and(|f| !f.operator_only && !by_cost) {
                self.lose_tasks(job, id);
            }
        }
        Ok(())
    }

    /// The node is back with what it ran: the attempt goes on.
    pub(in crate::apply) fn on_node_back(&mut self, id: JobId, node: NodeId) {
        if !self.no_longer_lost(id, node) {
            return;
        }
        let attempt = self.state.jobs.get(&id).and_then(|j| j.attempt.as_ref());
        if attempt.is_none_or(|a| matches!(a.phase, AttemptPhase::Stopping(_))) {
            return;
        }
        let name = self.node_name(node);
        let text = format!("goes on: node {name} is back");
        self.job_event("job.released", id, &text);
    }

    /// Takes a node off those that the job waits for. True if it was the last.
    pub(in crate::apply) fn no_longer_lost(&mut self, id: JobId, node: NodeId) -> bool {
        let known = self.state.jobs.get(&id).and_then(|j| j.fencing.as_ref());
        if !known.is_some_and(|f| f.nodes.contains(&node)) {
            return false;
        }
        let Some(job) = self.state.job_mut(id) else {
            return false;
        };
        if let Some(fencing) = &mut job.fencing {
            fencing.nodes.remove(&node);
            if fencing.nodes.is_empty() {
                job.fencing = None;
            }
        }
        let was_last = job.fencing.is_none();
        if was_last {
            self.state.away.waits.remove(&id);
        }
        was_last
    }
}

/// Whether a `restart` job waits for a node that was just lost: only if it runs, and if that is worth it.
fn patience(state: &State, job: &Job, node: NodeId) -> Option<Wait> {
    let attempt = job.attempt.as_ref()?;
    let runs = attempt.phase == AttemptPhase::Running && job.failure.is_none();
    let has_copies = state.speculations_of(job.id).next().is_some();
    let goes_on = job.generation().is_some_and(|own| own.survives);
    if state.cluster_version < PATIENT_SINCE || !runs || has_copies || goes_on {
        return None;
    }
    let now = state.time_ms;
    let loss_ms = state.at_stake_ms(job, now)?;
    let has_saved = within_reach(state, job).next().is_some();
    let patience_ms = state.away.patience_ms(node, loss_ms, has_saved);
    (patience_ms > 0).then(|| Wait {
        since_ms: now,
        until_ms: now.saturating_add(patience_ms),
        loss_ms,
    })
}

/// Such as `40 s` or `12 min`.
fn length(ms: u64) -> String {
    match ms.div_ceil(1_000) {
        s @ ..120 => format!("{s} s"),
        s => format!("{} min", s / 60),
    }
}

/// The lost nodes that a job waits for.
pub(in crate::apply) fn lost_nodes(job: Option<&Job>) -> Vec<NodeId> {
    let fencing = job.and_then(|j| j.fencing.as_ref());
    fencing.map_or(Vec::new(), |f| f.nodes.iter().copied().collect())
}
