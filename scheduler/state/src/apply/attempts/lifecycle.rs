//! Starts, stops, evicts, cancels and expires attempts.

use std::sync::Arc;

use berth_types::unreleased::QUEUE_LIMITS_SINCE;
use berth_types::{
    Attempt, AttemptEnd, AttemptPhase, Epoch, FinalOutcome, JobId, NodeId, TaskPhase, TaskRecord,
};

use super::completion::may_run_again;
use crate::apply::scale::resized_text;
use crate::apply::{Rejection, transition::Transition};
use crate::checkpoint::copies::reachable_checkpoints;
use crate::command::{Eviction, JobStart};
use crate::{Job, ResourceClaim, TaskCounts, milligpu_of};

impl Transition<'_> {
    /// Begins an attempt on the placements of an already validated start.
    pub(in crate::apply) fn start_attempt(&mut self, start: &JobStart) {
        let now = self.now();
        self.state.remove_pending(start.job);
        let state = &mut *self.state;
        let job = state.jobs.get(&start.job);
        let resumed = job.and_then(|job| reachable_checkpoints(state, job).next());
        let resumed_step = resumed.map(|c| c.step);
        let Some(job) = state.jobs.get_mut(&start.job).map(Arc::make_mut) else {
            return;
        };
        state.active.insert(job.id);
        reset_for_start(job, start.epoch, now);
        let old_size = job.past.last().map(berth_types::PastAttempt::size);
        let is_one_gang = matches!(job.spec.groups.as_slice(), [group] if group.gang);
        let old_size =
            old_size.filter(|old_size| is_one_gang && *old_size != start.placements.len());
        for placement in &start.placements {
            let claim = ResourceClaim::new(job, placement);
            if let Some(node) = state.nodes.get_mut(&claim.node).map(Arc::make_mut) {
                node.take_task(job.id, claim);
                self.touched_nodes.insert(claim.node);
            }
        }
        let first_node = start.placements.first().map(|p| p.node);
        if let Some(node) = first_node.and_then(|id| state.nodes.get_mut(&id))
            && start.master_port != 0
        {
            Arc::make_mut(node).ports.insert(start.master_port, job.id);
        }
        let mut attempt = new_attempt(start, now, resumed_step);
        for task in &attempt.tasks {
            let group = job.spec.groups.get(usize::from(task.placement.group));
            let port_count = group.map_or(0, |group| group.leased_ports() as usize);
            let node = state.nodes.get_mut(&task.placement.node);
            let Some(node) = node.filter(|_| port_count > 0).map(Arc::make_mut) else {
                continue;
            };
            // Prefer the ports that follow the gang's rendezvous port, since some programs rely on that.
            let ports: Vec<u16> = node
                .free_ports(start.master_port)
                .take(port_count)
                .collect();
            node.ports.extend(ports.iter().map(|port| (*port, job.id)));
            attempt.ports.extend(ports);
        }
        job.attempt = Some(Box::new(attempt));
        job.task_counts = TaskCounts::from_job(job);
        state.adjust_queue_usage(start.job, milligpu_of(&start.placements), 0);
        self.emit_start_events(start, resumed_step, old_size);
        self.record_gpu_sharing(start);
        self.fit_to_deadline(start.job);
        self.begin_script(start.job);
        self.state.update_borrowed(start.job);
        self.open_account(start.job);
        self.dependents_due.push(start.job);
        self.on_element_started(start.job);
    }

    /// `old_size` is the size of the previous attempt, if it differs.
    fn emit_start_events(
        &mut self,
        start: &JobStart,
        resumed_step: Option<u64>,
        old_size: Option<usize>,
    ) {
        let text = format!(
            "starts as attempt {} on {}{}",
            start.epoch,
            self.placement_text(start),
            resumed_step.map_or(String::new(), |step| format!(
                " {}",
                self.resume_text(start.job, step)
            )),
        );
        self.job_event(crate::JobEvent::Started.name(), start.job, &text);
        if let Some(old_size) = old_size
            && self.state.cluster_version >= QUEUE_LIMITS_SINCE
        {
            let sizes = resized_text(old_size, start.placements.len());
            self.job_event("job.resized", start.job, &format!("is resized: {sizes}"));
        }
    }

    fn record_gpu_sharing(&mut self, start: &JobStart) {
        let host = start.shared_with.and_then(|host| self.state.job_mut(host));
        if let Some(attempt) = host.and_then(|host| host.attempt.as_mut()) {
            attempt.shared_with = Some(start.job);
        }
        if let Some(host) = start.shared_with {
            self.state.update_borrowed(host);
            for (job, other) in [(start.job, host), (host, start.job)] {
                self.job_event(
                    "job.shares",
                    job,
                    &format!("shares its GPUs with job {other}"),
                );
            }
        }
    }

    /// Describes where an attempt resumes. The wording is weaker for watched checkpoints, which the program may or may
    /// not read.
    pub(super) fn resume_text(&self, job: JobId, step: u64) -> String {
        let is_watched = self
            .state
            .job(job)
            .is_some_and(|job| job.spec.checkpoint.watch.is_some());
        if is_watched && self.state.cluster_version >= QUEUE_LIMITS_SINCE {
            format!("with the checkpoint of step {step}")
        } else {
            format!("from step {step}")
        }
    }

    /// Describes a placement, such as `node n1` or `2 nodes with 8 tasks`.
    fn placement_text(&self, start: &JobStart) -> String {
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

    /// Stops all remaining tasks; the attempt ends with `end` once they are gone. Callers must then call
    /// `advance_attempt`, since tasks on lost nodes count as gone at once if the job will not run again.
    pub(in crate::apply) fn stop_attempt(&mut self, job: JobId, end: AttemptEnd) {
        let record = self.state.job(job);
        let has_result = record.is_some_and(|job| self.state.has_result(job));
        if !(has_result && is_external_stop(&end)) {
            self.stop_tasks(job, end);
        }
    }

    /// Like [`stop_attempt`](Self::stop_attempt), for an end that a task caused. Such an end counts even if it was the
    /// last task.
    pub(super) fn stop_tasks(&mut self, job: JobId, end: AttemptEnd) {
        let Some(attempt) = self.state.job_mut(job).and_then(|job| job.attempt.as_mut()) else {
            return;
        };
        attempt.phase = AttemptPhase::Stopping(end);
        let live = attempt
            .tasks
            .iter()
            .filter(|t| !matches!(t.phase, TaskPhase::Ended { .. }));
        self.touched_nodes.extend(live.map(|t| t.placement.node));
        if let Some(status) = self
            .state
            .job_mut(job)
            .and_then(|job| job.checkpointing.as_mut())
        {
            status.reset_request();
        }
        self.drop_join_nomination(job);
        self.stop_speculations(job);
        self.mark_service_due(job);
        let abandons_lost = match self.state.jobs.get(&job) {
            Some(job) => {
                let by_cost = self.state.absences.waits.contains_key(&job.id);
                job.fencing.is_some()
                    && job.kind().is_run_by_agents()
                    && (by_cost || !will_run_again(job))
            }
            None => false,
        };
        if abandons_lost {
            self.give_up_lost_tasks(job);
        }
    }

    pub(in crate::apply) fn evict(&mut self, eviction: &Eviction) {
        let reason = crate::apply::transition::truncate_reason(&eviction.reason);
        if eviction.at_checkpoint && self.state.has_guarantees() {
            self.evict_at_checkpoint(eviction.job, reason)
        } else {
            self.evict_now(eviction.job, reason)
        }
    }

    pub(super) fn evict_now(&mut self, job: JobId, reason: String) {
        let text = if reason.starts_with("preempted ") {
            format!("is {reason}")
        } else {
            format!("is evicted: {reason}")
        };
        self.job_event("job.evicted", job, &text);
        self.stop_attempt(job, AttemptEnd::Evicted { reason });
    }

    /// Cancels a job. A running job is stopped first, and a pending one finishes at once. Idempotent.
    pub(in crate::apply) fn cancel_job(&mut self, job: JobId, user: &str) -> Result<(), Rejection> {
        if let Some((array, position)) = self.state.array_of(job)
            && self.state.is_uncreated_element(job)
        {
            let array = array.id;
            self.skip_elements(array, vec![position]);
            self.arrays_due.insert(array);
            return Ok(());
        }
        if self.require_job(job)?.kind().is_slurm()
            && let Some(batch) = self.batch_mut(job)
            && batch.cancelled_by.is_empty()
        {
            batch.cancelled_by = crate::apply::transition::truncate_reason(user);
        }
        let record = self.require_job(job)?;
        if record.is_orphaned() {
            self.cancel_orphan(job, user);
            return Ok(());
        }
        if record.array.is_some() {
            self.cancel_array(job, user);
            return Ok(());
        }
        if record.service.is_some() {
            self.job_event(
                "job.cancelling",
                job,
                &format!("is being cancelled{}", by_user(user)),
            );
            self.stop_service(
                job,
                FinalOutcome::Cancelled,
                format!("cancelled{}", by_user(user)),
            );
            return Ok(());
        }
        let Some(attempt) = &record.attempt else {
            let suffix = by_user(user);
            self.finish_job(job, FinalOutcome::Cancelled, format!("cancelled{suffix}"));
            return Ok(());
        };
        match attempt.phase {
            AttemptPhase::Stopping(AttemptEnd::Cancelled) => {}
            AttemptPhase::Stopping(AttemptEnd::TimedOut) if record.replica.is_none() => {}
            AttemptPhase::Starting | AttemptPhase::Running | AttemptPhase::Stopping(_) => {
                let text = format!("is being cancelled{}", by_user(user));
                self.job_event("job.cancelling", job, &text);
                self.drop_nomination(job);
                self.stop_attempt(job, AttemptEnd::Cancelled);
                self.advance_attempt(job);
            }
        }
        Ok(())
    }

    /// Handles the leader's timer for a time limit, a deadline or a wait for a lost node. Expiry is checked again
    /// against state time.
    pub(in crate::apply) fn expire_attempt(
        &mut self,
        job: JobId,
        epoch: Epoch,
    ) -> Result<(), Rejection> {
        let record = self.require_job(job)?;
        if record.misses_deadline_at_ms().is_some() {
            return self.miss_deadline(job);
        }
        let stale = Rejection::StaleEpoch { job, epoch };
        let attempt = record.attempt.as_ref().filter(|a| a.epoch == epoch);
        let attempt = attempt.ok_or(stale)?;
        if matches!(attempt.phase, AttemptPhase::Stopping(_)) {
            return Ok(());
        }
        let is_expired = record.deadline_ms().is_some_and(|ms| self.now() >= ms);
        // The limit applies to working time, so a job that was waiting for a node does not time out.
        if self.end_cost_based_wait(job, is_expired) {
            return Ok(());
        }
        if !is_expired {
            return Err(Rejection::NotExpired(job));
        }
        self.stop_attempt(job, AttemptEnd::TimedOut);
        self.advance_attempt(job);
        Ok(())
    }
}

/// True for ends that come from neither a task failure nor a cancellation.
fn is_external_stop(end: &AttemptEnd) -> bool {
    use AttemptEnd::{Evicted, Hung, TimedOut};
    matches!(end, Evicted { .. } | Hung { .. } | TimedOut)
}

/// False if the attempt is being stopped and its job will not restart.
pub(in crate::apply) fn will_run_again(job: &Job) -> bool {
    match job.attempt.as_ref().map(|a| &a.phase) {
        Some(AttemptPhase::Stopping(end)) => may_run_again(job, end),
        Some(AttemptPhase::Starting | AttemptPhase::Running) | None => true,
    }
}

pub(in crate::apply) fn by_user(user: &str) -> String {
    if user.is_empty() {
        return String::new();
    }
    format!(" by {}", crate::apply::transition::truncate_reason(user))
}

/// Ends a job's wait, and clears what its previous attempt left.
fn reset_for_start(job: &mut Job, epoch: Epoch, now: u64) {
    job.epoch = epoch;
    job.first_started_ms.get_or_insert(now);
    job.failure = None;
    job.uncounted_ms = 0;
    job.delay.window = None;
    if let Some(fifo_start_ms) = job.delay.fifo_start_ms.take() {
        job.delay.waited_ms = job
            .delay
            .waited_ms
            .saturating_add(now.saturating_sub(fifo_start_ms));
    }
    if let Some(replica) = &mut job.replica {
        replica.was_ready = false;
        replica.unready = None;
        replica.is_outdated = false;
        replica.models.clear();
    }
}

fn new_attempt(start: &JobStart, now_ms: u64, resumed_step: Option<u64>) -> Attempt {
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
        placed_because: crate::apply::transition::truncate_reason(&start.reason),
        ports: Vec::new(),
        usage: None,
        shared_with: start.shared_with,
        generation: None,
    }
}
