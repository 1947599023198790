//! Records attempts' measured usage, and enforces queues' limits on idle GPUs.

use std::sync::Arc;

use berth_types::notifications::NotifyTrigger;
use berth_types::units::exact_duration;
use berth_types::unreleased::USAGE_SINCE;
use berth_types::{
    AttemptEnd, AttemptPhase, Epoch, HostUsage, JobId, MILLI, MeasuredUsage, Rank, TaskPhase,
    UsageReport,
};

use crate::apply::CommandResult;
use crate::apply::transition::Transition;
use crate::{HoldCause, JobHold, MAX_ENDED_USAGE};

impl Transition<'_> {
    pub(in crate::apply) fn record_usage(
        &mut self,
        reports: &[(JobId, Epoch, UsageReport)],
    ) -> CommandResult {
        for (id, epoch, report) in reports {
            let attempt = self.state.job(*id).and_then(|job| job.attempt.as_ref());
            if attempt.is_some_and(|attempt| attempt.epoch == *epoch) {
                self.add_usage(*id, &report.usage);
                self.record_gpu_utilisation(*id, &report.usage);
                self.enforce_idle_limit(*id, report.idle_ms);
                self.notify_idle(*id, report.idle_ms);
            }
        }
        CommandResult::Done
    }

    /// Adds the CPU and memory usage of a task that has just ended.
    pub(in crate::apply) fn record_host_usage(
        &mut self,
        id: JobId,
        rank: Rank,
        since_ms: Option<u64>,
        host: HostUsage,
    ) {
        let measure = || {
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
        if let Some((task_ms, millicpu)) = measure() {
            let usage = MeasuredUsage {
                task_ms,
                cpu_ms: host.cpu_ms,
                held_cpu_ms: task_ms.saturating_mul(millicpu.into()) / u64::from(MILLI),
                mem_peak_bytes: host.mem_peak_bytes,
                ..MeasuredUsage::default()
            };
            self.add_usage(id, &usage);
        }
    }

    fn add_usage(&mut self, id: JobId, usage: &MeasuredUsage) {
        let now = self.now();
        let Some(job) = self.state.jobs.get_mut(&id).map(Arc::make_mut) else {
            return;
        };
        if let Some(attempt) = &mut job.attempt {
            attempt.usage.get_or_insert_default().add(usage);
            self.state
                .hours
                .record_usage(now, &job.spec.queue, &job.spec.user, usage);
        }
    }

    /// Keeps an ended attempt's usage for policies, since its job may be gone before the next round.
    pub(in crate::apply) fn retain_ended_usage(
        &mut self,
        id: JobId,
        usage: Option<&MeasuredUsage>,
    ) {
        if let Some(usage) = usage.filter(|usage| usage.gpu_mem_read_ms > 0) {
            self.state.ended_usage.push_back(Arc::new((id, *usage)));
            if self.state.ended_usage.len() > MAX_ENDED_USAGE {
                self.state.ended_usage.pop_front();
            }
        }
    }

    /// Warns the owner at half of the idle limit, and evicts the job only after they have had the other half to react.
    fn enforce_idle_limit(&mut self, id: JobId, idle_ms: u64) {
        // Replicas are exempt, since they idle while waiting for requests.
        let Some(job) = self.state.job(id).filter(|job| job.replica.is_none()) else {
            return;
        };
        let (queue, limit_ms) = self
            .state
            .limits_for(&job.spec)
            .map_or(("", 0), |(name, limits)| (name, limits.idle_limit_ms));
        let is_running = job
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.phase == AttemptPhase::Running);
        let is_idle =
            is_running && job.fencing.is_none() && limit_ms > 0 && idle_ms >= limit_ms / 2;
        let warned_at_ms = job.idle_warned_ms.filter(|warned_ms| *warned_ms <= idle_ms);
        if !is_idle && job.idle_warned_ms.is_none() {
            return;
        }
        let [idle, limit, left] =
            [idle_ms - idle_ms % 1_000, limit_ms, limit_ms / 2].map(exact_duration);
        let reason =
            format!("one of its GPUs has been idle for {idle}, and queue {queue} allows {limit}");
        let must_evict =
            is_idle && warned_at_ms.is_some_and(|warned_ms| idle_ms - warned_ms >= limit_ms / 2);
        if let Some(job) = self.state.job_mut(id) {
            job.idle_warned_ms = (is_idle && !must_evict).then(|| warned_at_ms.unwrap_or(idle_ms));
            if must_evict {
                // Without a hold, the job would only restart and idle again.
                let cause = HoldCause::Idle;
                let text = reason.clone();
                job.set_hold(JobHold { cause, text });
            }
        }
        if must_evict {
            let text = format!("is evicted and held: {reason}");
            self.job_event("job.evicted", id, &text);
            self.notify_owner(
                id,
                &[NotifyTrigger::Failure, NotifyTrigger::Idle],
                "job.held",
                &text,
            );
            self.stop_attempt(id, AttemptEnd::Evicted { reason });
            self.advance_attempt(id);
        } else if is_idle && warned_at_ms.is_none() {
            self.job_event(
                "job.idle",
                id,
                &format!("will be evicted in {left} unless it uses all its GPUs: {reason}"),
            );
        }
    }
}
