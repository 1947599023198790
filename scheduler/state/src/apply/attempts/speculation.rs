//! Copies of tasks of groups that are no gang.
//!
//! One that takes long has a copy, and the first of both that exits 0 is the task's result. One that was lost with its node has
//! a copy in its place, as often as that happens.
//!
//! ```text
//! Race --original exits 0, attempt stops, copy stopped by order--> None (being stopped: its end changes nothing)
//!   |--copy exits 0----> won: the original is stopped, and its end changes nothing
//!   |--copy fails------> over: the original goes on
//!   `--original fails or is lost--> Alone --copy exits 0--> won
//!                                   ^  `--copy fails------> the task has failed
//! original is lost, copy starts-----'
//! ```
//! An attempt is over only when its copies are gone, too: what they hold is its job's.

use std::sync::Arc;

use berth_types::unreleased::USAGE_SINCE;
use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, JobId, LostNodeRule, NodeId, Rank, TaskExit, TaskInventory,
    TaskKey, TaskPhase, TaskPlacement, TaskRecord,
};

use super::tasks::REPLACED_SINCE;
use crate::apply::plan::check_place;
use crate::apply::transition::short;
use crate::apply::{Rejection, transition::Transition};
use crate::command::{SpeculationChange, SpeculationOrder};
use crate::{Claim, Job, Speculation, Stake, State};

impl Transition<'_> {
    pub(in crate::apply) fn speculate(
        &mut self,
        order: &SpeculationOrder,
    ) -> Result<(), Rejection> {
        let (job, epoch, because) = (order.job, order.epoch, &order.because);
        let known = self.known_job(job)?;
        let attempt = known.attempt.as_ref().filter(|a| a.epoch == epoch);
        let attempt = attempt.ok_or(Rejection::StaleEpoch { job, epoch })?;
        match &order.change {
            SpeculationChange::Start(place) => {
                let rank = place.rank;
                let stake = check_task(self.state, known, attempt, place)
                    .map_err(|why| Rejection::NoSpeculation { job, rank, why })?;
                check_place(self.state, known, place)?;
                self.start_copy(job, place, stake, because);
            }
            SpeculationChange::Stop(rank) => {
                let copy = self.state.speculation(job, *rank);
                if !copy.is_some_and(|copy| copy.is_live() && copy.stake == Stake::Race) {
                    let (rank, why) = (*rank, "it has no copy that could be stopped");
                    return Err(Rejection::NoSpeculation { job, rank, why });
                }
                self.call_off(job, *rank, &short(because));
            }
        }
        Ok(())
    }

    fn start_copy(&mut self, job: JobId, place: &TaskPlacement, stake: Stake, because: &str) {
        let now = self.now();
        let Some(known) = self.state.jobs.get(&job) else {
            return;
        };
        let claim = Claim::of(known, place);
        let group = known.spec.groups.get(usize::from(place.group));
        let wanted = group.map_or(0, |group| group.leased_ports() as usize);
        let mut ports = Vec::new();
        if let Some(node) = self.state.nodes.get_mut(&place.node).map(Arc::make_mut) {
            node.take_task(job, claim);
            ports.extend(node.free_ports(0).take(wanted));
            node.ports.extend(ports.iter().map(|port| (*port, job)));
        }
        let before = self
            .state
            .speculation(job, place.rank)
            .filter(|_| self.state.cluster_version >= USAGE_SINCE);
        let nodes_before = before.map_or_else(Vec::new, |copy| {
            [&copy.nodes_before[..], &[copy.task.placement.node]].concat()
        });
        let copy = Speculation {
            task: TaskRecord {
                placement: place.clone(),
                phase: TaskPhase::Assigned,
            },
            since_ms: now,
            stake,
            ports,
            nodes_before,
        };
        (self.state.speculations).insert((job, place.rank), Arc::new(copy));
        self.state.queue_uses(job, place.milligpu(), 0);
        self.account(job, |account, now| account.join(now, place.milligpu()));
        self.touched.insert(place.node);
        let (rank, name) = (place.rank, self.node_name(place.node));
        let because = short(because);
        if stake == Stake::Alone {
            if let Some(job) = self.state.job_mut(job) {
                job.lost.remove(&rank);
            }
            let text = format!("runs task {rank} on node {name} now: {because}");
            self.job_event("job.replaced", job, &text);
            return;
        }
        let text = format!("runs task {rank} on node {name}, too: {because}");
        self.job_event("job.copied", job, &text);
    }

    /// What an agent says of a copy. True if this changed its record.
    pub(in crate::apply) fn record_copy_of_task(
        &mut self,
        key: TaskKey,
        phase: TaskPhase,
        inventory: &TaskInventory,
    ) -> bool {
        match (phase, inventory) {
            (TaskPhase::Ended { .. }, _)
            | (_, TaskInventory::Preparing)
            | (TaskPhase::Running { .. }, TaskInventory::Running { .. }) => false,
            (TaskPhase::Assigned, TaskInventory::Running { since_ms }) => {
                let now = self.now();
                if let Some(copy) = self.copy_mut(key.job, key.rank) {
                    let since_ms = (*since_ms).max(copy.since_ms).min(now);
                    copy.task.phase = TaskPhase::Running { since_ms };
                }
                true
            }
            (TaskPhase::Assigned | TaskPhase::Running { .. }, TaskInventory::Ended(exit)) => {
                self.end_copy(key.job, key.rank, exit, None);
                true
            }
        }
    }

    /// The process of a copy is gone; `lost` is its node if that went with it.
    fn end_copy(&mut self, job: JobId, rank: Rank, exit: &TaskExit, lost: Option<NodeId>) {
        let now = self.now();
        // One that its node stopped may have answered with 0: that is no success.
        let code = match exit.code {
            0 if exit.node_fault => -1,
            code => code,
        };
        let Some(copy) = self.copy_mut(job, rank).filter(|copy| copy.is_live()) else {
            return;
        };
        let at_ms = exit.at_ms.max(copy.since_ms).min(now);
        copy.task.phase = TaskPhase::Ended { code, at_ms };
        let copy = copy.clone();
        let place = &copy.task.placement;
        if let Some(known) = self.state.jobs.get(&job) {
            let claim = Claim::of(known, place);
            if let Some(node) = self.state.nodes.get_mut(&place.node).map(Arc::make_mut) {
                node.free_task(job, claim);
                copy.ports
                    .iter()
                    .for_each(|port| _ = node.ports.remove(port));
            }
        }
        self.touched.insert(place.node);
        self.state.queue_uses(job, 0, place.milligpu());
        self.account(job, |account, now| {
            account.release(now, at_ms, place.milligpu())
        });
        if !copy.has_won() && !self.took_over(job, rank, copy.since_ms) {
            self.spent_twice(job, copy.since_ms, at_ms, place.milligpu());
        }
        let name = self.node_name(place.node);
        let took = seconds(at_ms.saturating_sub(copy.since_ms));
        match (copy.stake, code) {
            (Stake::None, _) => {}
            (stake, 0) => {
                let original = match stake {
                    Stake::Race => "; the original is stopped",
                    Stake::Alone | Stake::None => "",
                };
                let text = format!(
                    "has the result of task {rank} from its copy on node {name}, after {took}{original}"
                );
                self.job_event("job.copy_won", job, &text);
                self.touch_original(job, rank);
            }
            (Stake::Race, code) => {
                let text = format!(
                    "goes on with the original of task {rank}: its copy on node {name} ended with {code}{}",
                    said(&exit.reason)
                );
                self.job_event("job.copy_over", job, &text);
            }
            (Stake::Alone, code) => {
                let reason = short(&exit.reason);
                let end = match lost {
                    Some(node) => AttemptEnd::NodeLost { node },
                    None if exit.node_fault => AttemptEnd::NotStarted { reason },
                    None => AttemptEnd::Failed { rank, code, reason },
                };
                self.attempt_failed(job, rank, end);
            }
        }
    }

    /// A node is gone with the copies that it ran.
    pub(in crate::apply) fn lose_copies(&mut self, job: JobId, node: NodeId) {
        let exit = TaskExit {
            code: -1,
            at_ms: self.now(),
            reason: "its node was lost".to_owned(),
            node_fault: true,
            usage: None,
        };
        for rank in self.live_copies(job, |place| place.node == node) {
            self.end_copy(job, rank, &exit, Some(node));
        }
    }

    /// The original of a task is gone without a result. True if that changes nothing, because its copy has one or may still
    /// get one.
    pub(in crate::apply) fn is_up_to_copy(&mut self, job: JobId, rank: Rank) -> bool {
        let Some(copy) = self.state.speculation(job, rank) else {
            return false;
        };
        let (has_won, since_ms) = (copy.has_won(), copy.since_ms);
        if !has_won && !copy.is_wanted() {
            return false;
        }
        let index = usize::try_from(rank.0).unwrap_or(usize::MAX);
        let attempt = self.state.job(job).and_then(|job| job.attempt.as_ref());
        if let Some(task) = attempt.and_then(|attempt| attempt.tasks.get(index))
            && let TaskPhase::Ended { at_ms, .. } = task.phase
        {
            let milligpu = task.placement.milligpu();
            self.spent_twice(job, since_ms, at_ms, milligpu);
        }
        if !has_won {
            if let Some(copy) = self.copy_mut(job, rank) {
                copy.stake = Stake::Alone;
            }
            let text = format!("has lost task {rank}, and goes on with its copy");
            self.job_event("job.copy_alone", job, &text);
        }
        true
    }

    /// The original of a task has exited 0.
    pub(in crate::apply) fn original_done(&mut self, job: JobId, rank: Rank) {
        if (self.state.speculation(job, rank)).is_some_and(Speculation::has_won) {
            // It was told to stop, and did so politely.
            self.is_up_to_copy(job, rank);
            return;
        }
        if (self.state.speculation(job, rank)).is_some_and(Speculation::is_wanted) {
            self.call_off(job, rank, "the original was first");
        }
    }

    /// The attempt stops, and its copies with it.
    pub(in crate::apply) fn drop_copies(&mut self, job: JobId) {
        for rank in self.live_copies(job, |_| true) {
            if let Some(copy) = self.copy_mut(job, rank) {
                copy.stake = Stake::None;
                let node = copy.task.placement.node;
                self.touched.insert(node);
            }
        }
    }

    /// Stops the copies of a job that sit on certain places.
    pub(in crate::apply) fn call_off_copies(
        &mut self,
        job: JobId,
        why: &str,
        sits: impl Fn(&TaskPlacement) -> bool,
    ) {
        for rank in self.live_copies(job, sits) {
            if (self.state.speculation(job, rank)).is_some_and(Speculation::is_wanted) {
                self.call_off(job, rank, why);
            }
        }
    }

    /// Has a copy stopped. If the original is gone already, the task ends without a result.
    fn call_off(&mut self, job: JobId, rank: Rank, why: &str) {
        let now = self.now();
        let Some(copy) = self.copy_mut(job, rank) else {
            return;
        };
        let stake = std::mem::replace(&mut copy.stake, Stake::None);
        let (node, took) = (copy.task.placement.node, now.saturating_sub(copy.since_ms));
        self.touched.insert(node);
        let (name, took) = (self.node_name(node), seconds(took));
        let text = format!("stops the copy of task {rank} on node {name} after {took}: {why}");
        self.job_event("job.copy_over", job, &text);
        if stake == Stake::Alone {
            let reason = why.to_owned();
            self.attempt_failed(job, rank, AttemptEnd::Evicted { reason });
        }
    }

    fn live_copies(&self, job: JobId, sits: impl Fn(&TaskPlacement) -> bool) -> Vec<Rank> {
        let copies = self.state.speculations_of(job);
        let there = copies.filter(|(_, copy)| copy.is_live() && sits(&copy.task.placement));
        there.map(|(rank, _)| rank).collect()
    }

    fn copy_mut(&mut self, job: JobId, rank: Rank) -> Option<&mut Speculation> {
        (self.state.speculations.get_mut(&(job, rank))).map(Arc::make_mut)
    }

    /// Of two copies of a task one has worked for nothing.
    fn spent_twice(&mut self, job: JobId, from_ms: u64, to_ms: u64, milligpu: u64) {
        self.account(job, |account, _| {
            account.spent_twice(from_ms, to_ms, milligpu)
        });
    }

    fn original(&self, job: JobId, rank: Rank) -> Option<&TaskRecord> {
        let attempt = self.state.job(job)?.attempt.as_ref()?;
        attempt.tasks.get(usize::try_from(rank.0).ok()?)
    }

    /// True if the original was gone before its copy began.
    fn took_over(&self, job: JobId, rank: Rank, since_ms: u64) -> bool {
        let phase = self.original(job, rank).map(|task| task.phase);
        self.state.cluster_version >= REPLACED_SINCE
            && matches!(phase, Some(TaskPhase::Ended { at_ms, .. }) if at_ms <= since_ms)
    }

    fn touch_original(&mut self, job: JobId, rank: Rank) {
        let node = self.original(job, rank).map(|task| task.placement.node);
        self.touched.extend(node);
    }
}

/// What the copy of a task would be in it for on this node, if it may have one there.
fn check_task(
    state: &State,
    job: &Job,
    attempt: &Attempt,
    place: &TaskPlacement,
) -> Result<Stake, &'static str> {
    let holds = |holds: bool, why| if holds { Ok(()) } else { Err(why) };
    let index = usize::try_from(place.rank.0).unwrap_or(usize::MAX);
    let task = attempt.tasks.get(index).ok_or("there is no such task")?;
    let group = job.spec.groups.get(usize::from(place.group));
    let is_free = group.is_some_and(|group| !group.gang);
    let is_lost = job.lost.contains(&place.rank);
    let asks = is_lost || job.spec.speculation == Some(true);
    let may_double = job.spec.restart.on_lost_node == LostNodeRule::Restart;
    holds(asks && may_double, "its job does not ask for copies")?;
    holds(
        is_free && task.placement.group == place.group,
        "it is of a gang",
    )?;
    let runs = is_lost || matches!(task.phase, TaskPhase::Running { .. });
    holds(
        runs && attempt.phase == AttemptPhase::Running,
        "it does not run",
    )?;
    let copy = state.speculation(job.id, place.rank);
    let first = copy.is_none_or(|copy| is_lost && !copy.is_live());
    holds(first, "it has had a copy")?;
    holds(
        task.placement.node != place.node,
        "it is on that node itself",
    )?;
    // An agent that was told to end this attempt does not start anything of it again.
    let copies = state.speculations_of(job.id).map(|(_, copy)| &copy.task);
    let has_failed = |task: &TaskRecord| {
        let is_bad = matches!(task.phase, TaskPhase::Ended { code, .. } if code != 0);
        is_bad && task.placement.node == place.node
    };
    let failed = attempt.tasks.iter().chain(copies).any(has_failed);
    let was_there = copy.is_some_and(|copy| copy.nodes_before.contains(&place.node));
    holds(
        !failed && !was_there,
        "a task of its attempt has failed on that node",
    )?;
    let ports = group.map_or(0, |group| group.leased_ports() as usize);
    let node = state.nodes.get(&place.node);
    let has_ports =
        node.is_none_or(|node| node.free_ports(0).nth(ports.saturating_sub(1)).is_some());
    holds(
        ports == 0 || has_ports,
        "that node has not enough free ports",
    )?;
    Ok(if is_lost { Stake::Alone } else { Stake::Race })
}

fn said(reason: &str) -> String {
    match reason {
        "" => String::new(),
        reason => format!(": {}", short(reason)),
    }
}

fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1000, ms % 1000 / 100)
}
