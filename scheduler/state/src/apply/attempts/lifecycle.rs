//! An attempt begins, or is told to stop.

use std::sync::Arc;

use berth_types::unreleased::TERMS_SINCE;
use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, Epoch, JobId, NodeId, Outcome, TaskPhase, TaskRecord,
};

use super::completion::may_run_again;
use crate::apply::scale::resized_text;
use crate::apply::{Rejection, transition::Transition};
use crate::checkpoint::copies::within_reach;
use crate::command::{Eviction, Start};
use crate::{Claim, Job, Tally, milligpu_of};

impl Transition<'_> {
    /// Places a job where a validated start says.
    pub(in crate::apply) fn start(&mut self, start: &Start) {
        let now = self.now();
        self.state.leave_pending(start.job);
        let state = &mut *self.state;
        let job = state.jobs.get(&start.job);
        let resumed = job.and_then(|job| within_reach(state, job).next());
        let resumed_step = resumed.map(|c| c.step);
        let Some(job) = state.jobs.get_mut(&start.job).map(Arc::make_mut) else {
            return;
        };
        state.active.insert(job.id);
        job.epoch = start.epoch;
        job.first_started_ms.get_or_insert(now);
        job.failure = None;
        job.uncounted_ms = 0;
        job.delay.window = None;
        if let Some(turn_ms) = job.delay.turn_ms.take() {
            job.delay.waited_ms = job
                .delay
                .waited_ms
                .saturating_add(now.saturating_sub(turn_ms));
        }
        if let Some(of) = &mut job.replica {
            (of.was_ready, of.unready, of.is_outdated) = (false, None, false);
            of.models.clear();
        }
        let before = job.past.last().map(berth_types::PastAttempt::size);
        let is_one_gang = matches!(job.spec.groups.as_slice(), [group] if group.gang);
        let before = before.filter(|before| is_one_gang && *before != start.placements.len());
        for placement in &start.placements {
            let claim = Claim::of(job, placement);
            if let Some(node) = state.nodes.get_mut(&claim.node).map(Arc::make_mut) {
                node.take_task(job.id, claim);
                self.touched.insert(claim.node);
            }
        }
        let first = start.placements.first().map(|p| p.node);
        if let Some(node) = first.and_then(|id| state.nodes.get_mut(&id))
            && start.master_port != 0
        {
            Arc::make_mut(node).ports.insert(start.master_port, job.id);
        }
        let mut attempt = attempt(start, now, resumed_step);
        for task in &attempt.tasks {
            let group = job.spec.groups.get(usize::from(task.placement.group));
            let wanted = group.map_or(0, |group| group.leased_ports() as usize);
            let node = state.nodes.get_mut(&task.placement.node);
            let Some(node) = node.filter(|_| wanted > 0).map(Arc::make_mut) else {
                continue;
            };
            // Behind that of the gang if they are free: some programs count on it.
            let ports: Vec<u16> = node.free_ports(start.master_port).take(wanted).collect();
            node.ports.extend(ports.iter().map(|port| (*port, job.id)));
            attempt.ports.extend(ports);
        }
        job.attempt = Some(Box::new(attempt));
        job.tally = Tally::of(job);
        state.queue_uses(start.job, milligpu_of(&start.placements), 0);
        self.tell_start(start, resumed_step, before);
        self.pair(start);
        self.fit_to_deadline(start.job);
        self.begin_script(start.job);
        self.state.review_loan(start.job);
        self.open_account(start.job);
        self.ended.push(start.job);
        self.array_starts(start.job);
    }

    /// `before` is the size of the last attempt, if it was another.
    fn tell_start(&mut self, start: &Start, resumed_step: Option<u64>, before: Option<usize>) {
        let text = format!(
            "starts as attempt {} on {}{}",
            start.epoch,
            self.placement_text(start),
            resumed_step.map_or(String::new(), |step| format!(
                " {}",
                self.origin_text(start.job, step)
            )),
        );
        self.job_event(crate::JobEvent::Started.name(), start.job, &text);
        if let Some(before) = before.filter(|_| self.state.cluster_version >= TERMS_SINCE) {
            let sizes = resized_text(before, start.placements.len());
            self.job_event("job.resized", start.job, &format!("is resized: {sizes}"));
        }
    }

    fn pair(&mut self, start: &Start) {
        let host = start.beside.and_then(|host| self.state.job_mut(host));
        if let Some(attempt) = host.and_then(|host| host.attempt.as_mut()) {
            attempt.beside = Some(start.job);
        }
        if let Some(host) = start.beside {
            self.state.review_loan(host);
            for (job, other) in [(start.job, host), (host, start.job)] {
                self.job_event(
                    "job.shares",
                    job,
                    &format!("shares its GPUs with job {other}"),
                );
            }
        }
    }

    /// A program that knows nothing of Berth may or may not read what is put back for it.
    pub(super) fn origin_text(&self, job: JobId, step: u64) -> String {
        let is_watched =
            (self.state.job(job)).is_some_and(|job| job.spec.checkpoint.watch.is_some());
        match is_watched && self.state.cluster_version >= TERMS_SINCE {
            true => format!("with the checkpoint of step {step}"),
            false => format!("from step {step}"),
        }
    }

    /// Such as `node n1` or `8 tasks on 2 nodes`.
    fn placement_text(&self, start: &Start) -> String {
        let mut nodes: Vec<NodeId> = start.placements.iter().map(|p| p.node).collect();
        nodes.sort_unstable();
        nodes.dedup();
        let tasks = start.placements.len();
        match nodes.as_slice() {
            [node] if tasks == 1 => format!("node {}", self.node_name(*node)),
            [node] => format!("node {} with {tasks} tasks", self.node_name(*node)),
            _ => format!("{} nodes with {tasks} tasks", nodes.len()),
        }
    }

    /// Tells every task that is left to stop. The attempt ends so once all are gone, so the caller reviews it: if the job
    /// will not run again, tasks on lost nodes count as gone.
    pub(in crate::apply) fn stop(&mut self, job: JobId, end: AttemptEnd) {
        let known = self.state.job(job);
        let comes_late = known.is_some_and(|job| self.state.has_result(job));
        if !(comes_late && is_from_outside(&end)) {
            self.stop_tasks(job, end);
        }
    }

    /// [`stop`](Self::stop) for an end that a task has brought about, which counts even if it was the last task.
    pub(super) fn stop_tasks(&mut self, job: JobId, end: AttemptEnd) {
        let Some(attempt) = self.state.job_mut(job).and_then(|job| job.attempt.as_mut()) else {
            return;
        };
        attempt.phase = AttemptPhase::Stopping(end);
        let live = attempt
            .tasks
            .iter()
            .filter(|t| !matches!(t.phase, TaskPhase::Ended { .. }));
        self.touched.extend(live.map(|t| t.placement.node));
        if let Some(saving) = self.state.job_mut(job).and_then(|job| job.saving.as_mut()) {
            saving.close();
        }
        self.drop_joins(job);
        self.drop_copies(job);
        self.look_at_service(job);
        let over = match self.state.jobs.get(&job) {
            Some(job) => {
                let by_cost = self.state.away.waits.contains_key(&job.id);
                job.fencing.is_some()
                    && job.spec.pods.is_none()
                    && (by_cost || !is_to_run_again(job))
            }
            None => false,
        };
        if over {
            self.give_up_lost_tasks(job);
        }
    }

    pub(in crate::apply) fn evict(&mut self, eviction: &Eviction) {
        let reason = crate::apply::transition::short(&eviction.reason);
        match eviction.at_checkpoint && self.state.has_guarantees() {
            true => self.evict_at_checkpoint(eviction.job, reason),
            false => self.evict_now(eviction.job, reason),
        }
    }

    pub(super) fn evict_now(&mut self, job: JobId, reason: String) {
        let text = match reason.starts_with("preempted ") {
            true => format!("is {reason}"),
            false => format!("is evicted: {reason}"),
        };
        self.job_event("job.evicted", job, &text);
        self.stop(job, AttemptEnd::Evicted { reason });
    }

    /// A job that runs is stopped first; one that waits is over at once. Repeating it changes nothing.
    pub(in crate::apply) fn cancel_job(&mut self, job: JobId, user: &str) -> Result<(), Rejection> {
        if let Some((array, position)) = self.state.array_of(job)
            && self.state.is_to_come(job)
        {
            let array = array.id;
            self.skip(array, vec![position]);
            self.arrays_due.insert(array);
            return Ok(());
        }
        if self.known_job(job)?.spec.batch.is_some()
            && let Some(own) = self.batch_mut(job)
            && own.cancelled_by.is_empty()
        {
            own.cancelled_by = crate::apply::transition::short(user);
        }
        let known = self.known_job(job)?;
        if known.is_orphaned() {
            self.cancel_orphan(job, user);
            return Ok(());
        }
        if known.array.is_some() {
            self.cancel_array(job, user);
            return Ok(());
        }
        if known.service.is_some() {
            self.job_event(
                "job.cancelling",
                job,
                &format!("is being cancelled{}", by(user)),
            );
            self.stop_service(job, Outcome::Cancelled, format!("cancelled{}", by(user)));
            return Ok(());
        }
        let Some(attempt) = &known.attempt else {
            let by = by(user);
            self.finish(job, Outcome::Cancelled, format!("cancelled{by}"));
            return Ok(());
        };
        match attempt.phase {
            AttemptPhase::Stopping(AttemptEnd::Cancelled) => {}
            AttemptPhase::Stopping(AttemptEnd::TimedOut) if known.replica.is_none() => {}
            AttemptPhase::Starting | AttemptPhase::Running | AttemptPhase::Stopping(_) => {
                let text = format!("is being cancelled{}", by(user));
                self.job_event("job.cancelling", job, &text);
                self.drop_reservation(job);
                self.stop(job, AttemptEnd::Cancelled);
                self.review(job);
            }
        }
        Ok(())
    }

    /// The leader's timer says that the attempt has run for too long, or has waited for a lost node for long enough; state time
    /// decides.
    pub(in crate::apply) fn expire_attempt(
        &mut self,
        job: JobId,
        epoch: Epoch,
    ) -> Result<(), Rejection> {
        let known = self.known_job(job)?;
        if known.too_late_ms().is_some() {
            return self.miss_deadline(job);
        }
        let stale = Rejection::StaleEpoch { job, epoch };
        let attempt = known.attempt.as_ref().filter(|a| a.epoch == epoch);
        let attempt = attempt.ok_or(stale)?;
        if matches!(attempt.phase, AttemptPhase::Stopping(_)) {
            return Ok(());
        }
        let is_over = known.deadline_ms().is_some_and(|ms| self.now() >= ms);
        // The limit is for work. A job that waits for a node has not had its time.
        if self.stop_waiting(job, is_over) {
            return Ok(());
        }
        if !is_over {
            return Err(Rejection::NotExpired(job));
        }
        self.stop(job, AttemptEnd::TimedOut);
        self.review(job);
        Ok(())
    }
}

/// True if no task has failed, and nobody has asked to cancel the job.
fn is_from_outside(end: &AttemptEnd) -> bool {
    use AttemptEnd::{Evicted, Hung, TimedOut};
    matches!(end, Evicted { .. } | Hung { .. } | TimedOut)
}

/// False if the attempt is being stopped for good.
pub(in crate::apply) fn is_to_run_again(job: &Job) -> bool {
    match job.attempt.as_ref().map(|a| &a.phase) {
        Some(AttemptPhase::Stopping(end)) => may_run_again(job, end),
        Some(AttemptPhase::Starting | AttemptPhase::Running) | None => true,
    }
}

pub(in crate::apply) fn by(user: &str) -> String {
    if user.is_empty() {
        return String::new();
    }
    format!(" by {}", crate::apply::transition::short(user))
}

fn attempt(start: &Start, now_ms: u64, resumed_step: Option<u64>) -> Attempt {
    let tasks = start.placements.iter().map(|placement| TaskRecord {
        placement: placement.clone(),
        phase: TaskPhase::Assigned,
    });
    Attempt {
        epoch: start.epoch,
        phase: AttemptPhase::Starting,
        tasks: tasks.collect(),
        master_port: start.master_port,
        started_ms: now_ms,
        resumed_step,
        placed_because: crate::apply::transition::short(&start.because),
        ports: Vec::new(),
        usage: None,
        beside: start.beside,
        generation: None,
    }
}
