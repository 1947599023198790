//! What attempts use of what they hold, and the limit of a queue for GPUs that are idle.

use std::sync::Arc;

use berth_types::notifications::Occasion;
use berth_types::units::exact_duration;
use berth_types::unreleased::USAGE_SINCE;
use berth_types::{
    AttemptEnd, AttemptPhase, Epoch, HostUsage, JobId, MILLI, Rank, TaskPhase, Usage, UsageReport,
};

use crate::apply::CommandResult;
use crate::apply::transition::Transition;
use crate::{Hold, HoldCause, MAX_ENDED_USAGE};

impl Transition<'_> {
    pub(in crate::apply) fn record_usage(
        &mut self,
        reports: &[(JobId, Epoch, UsageReport)],
    ) -> CommandResult {
        for (id, epoch, report) in reports {
            let attempt = self.state.job(*id).and_then(|job| job.attempt.as_ref());
            if attempt.is_some_and(|attempt| attempt.epoch == *epoch) {
                self.add_usage(*id, &report.usage);
                self.record_gpu_use(*id, &report.usage);
                self.limit_idle(*id, report.idle_ms);
                self.tell_idle(*id, report.idle_ms);
            }
        }
        CommandResult::Done
    }

    /// Of a task that has just ended.
    pub(in crate::apply) fn record_host_usage(
        &mut self,
        id: JobId,
        rank: Rank,
        since_ms: Option<u64>,
        used: HostUsage,
    ) {
        let found = || {
            let job = self
                .state
                .job(id)
                .filter(|_| self.state.cluster_version >= USAGE_SINCE)?;
            let attempt = job.attempt.as_ref()?;
            let task = attempt.tasks.get(rank.0 as usize)?;
            let TaskPhase::Ended { at_ms, .. } = task.phase else {
                return None;
            };
            let node = &self.state.nodes.get(&task.placement.node)?.spec;
            let resources = &job
                .spec
                .groups
                .get(usize::from(task.placement.group))?
                .resources;
            let millicpu = resources.usable_millicpu(node.millicpu, node.gpus.len());
            Some((
                at_ms.saturating_sub(since_ms.unwrap_or(attempt.started_ms)),
                millicpu,
            ))
        };
        if let Some((task_ms, millicpu)) = found() {
            let usage = Usage {
                task_ms,
                cpu_ms: used.cpu_ms,
                held_cpu_ms: task_ms.saturating_mul(millicpu.into()) / u64::from(MILLI),
                mem_peak_bytes: used.mem_peak_bytes,
                ..Usage::default()
            };
            self.add_usage(id, &usage);
        }
    }

    fn add_usage(&mut self, id: JobId, usage: &Usage) {
        let now = self.now();
        let Some(job) = self.state.jobs.get_mut(&id).map(Arc::make_mut) else {
            return;
        };
        if let Some(attempt) = &mut job.attempt {
            attempt.usage.get_or_insert_default().add(usage);
            (self.state.hours).book_usage(now, &job.spec.queue, &job.spec.user, usage);
        }
    }

    /// An attempt is over, and its job may be gone before a policy looks.
    pub(in crate::apply) fn keep_usage(&mut self, id: JobId, usage: Option<&Usage>) {
        if let Some(usage) = usage.filter(|usage| usage.gpu_mem_read_ms > 0) {
            self.state.ended_usage.push_back(Arc::new((id, *usage)));
            if self.state.ended_usage.len() > MAX_ENDED_USAGE {
                self.state.ended_usage.pop_front();
            }
        }
    }

    /// The owner is told after half of the limit, and always has the other half to act.
    fn limit_idle(&mut self, id: JobId, idle_ms: u64) {
        // A replica waits for requests.
        let Some(job) = self.state.job(id).filter(|job| job.replica.is_none()) else {
            return;
        };
        let (queue, limit_ms) = (self.state.terms_of(&job.spec))
            .map_or(("", 0), |(name, terms)| (name, terms.idle_limit_ms));
        let is_running =
            (job.attempt.as_ref()).is_some_and(|attempt| attempt.phase == AttemptPhase::Running);
        let is_long =
            is_running && job.fencing.is_none() && limit_ms > 0 && idle_ms >= limit_ms / 2;
        let before_ms = job.idle_told_ms.filter(|told_ms| *told_ms <= idle_ms);
        if !is_long && job.idle_told_ms.is_none() {
            return;
        }
        let [idle, limit, left] =
            [idle_ms - idle_ms % 1_000, limit_ms, limit_ms / 2].map(exact_duration);
        let seen =
            format!("one of its GPUs has been idle for {idle}, and queue {queue} allows {limit}");
        let is_over = is_long && before_ms.is_some_and(|told_ms| idle_ms - told_ms >= limit_ms / 2);
        if let Some(job) = self.state.job_mut(id) {
            job.idle_told_ms = (is_long && !is_over).then(|| before_ms.unwrap_or(idle_ms));
            if is_over {
                // It would only start again, and idle again.
                let (cause, text) = (HoldCause::Idle, seen.clone());
                job.set_hold(Hold { cause, text });
            }
        }
        if is_over {
            let text = format!("is evicted and held: {seen}");
            self.job_event("job.evicted", id, &text);
            self.tell_owner(id, &[Occasion::Failure, Occasion::Idle], "job.held", &text);
            self.stop(id, AttemptEnd::Evicted { reason: seen });
            self.review(id);
        } else if is_long && before_ms.is_none() {
            self.job_event(
                "job.idle",
                id,
                &format!("will be evicted in {left} unless it uses all its GPUs: {seen}"),
            );
        }
    }
}
