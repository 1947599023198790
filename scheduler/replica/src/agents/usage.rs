//! Sums the resource usage that agents report, by attempt, and logs it periodically and before a task's end.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::Job;
use berth_state::command::Command;
use berth_types::{Epoch, JobId, MeasuredUsage, Rank, TaskKey, UsageReport};

use super::MAX_TASKS_PER_COMMAND;
use crate::leader::Leader;

/// Bounds the usage that is lost when a leader dies.
const RECORD_EVERY_MS: u64 = 30_000;
/// Tolerance on the interval, so that a report is not narrowly missed.
const SLACK_MS: u64 = 2_000;
/// A task whose last report is older than this does not count as idle.
const MAX_REPORT_AGE_MS: u64 = 15_000;

#[derive(Clone, Default)]
pub(super) struct AttemptMeter {
    epoch: Epoch,
    /// Usage that has not been proposed yet.
    pending: Option<MeasuredUsage>,
    /// Each task's last report: `(time, GPU idle time, number of GPUs that were ever busy)`.
    tasks: BTreeMap<Rank, (u64, u64, u32)>,
    recorded_ms: u64,
}

impl AttemptMeter {
    /// The current attempt's usage that is not in the log yet.
    pub(super) fn unrecorded(&self, job: &Job, now_ms: u64) -> Option<MeasuredUsage> {
        Some(
            self.report(now_ms)
                .filter(|_| self.epoch == job.epoch)?
                .usage,
        )
    }

    fn report(&self, now_ms: u64) -> Option<UsageReport> {
        let busy_gpus = self
            .tasks
            .values()
            .map(|task| task.2)
            .fold(0, u32::saturating_add);
        let recent = self
            .tasks
            .values()
            .filter(|task| now_ms < task.0 + MAX_REPORT_AGE_MS);
        Some(UsageReport {
            usage: MeasuredUsage {
                busy_gpus,
                ..self.pending?
            },
            idle_ms: recent.map(|task| task.1).max().unwrap_or(0),
        })
    }
}

impl Leader<'_> {
    pub(super) fn on_usage(&mut self, session: u64, key: TaskKey, report: &UsageReport) {
        let node = self.agents.node_of(session);
        if node
            .and_then(|node| self.state.task_on(node, key))
            .is_none()
        {
            return;
        }
        let meter = Arc::make_mut(self.agents.meters.entry(key.job).or_default());
        if meter.epoch != key.epoch {
            *meter = AttemptMeter {
                epoch: key.epoch,
                ..AttemptMeter::default()
            };
        }
        meter.pending.get_or_insert_default().add(&report.usage);
        meter.tasks.insert(
            key.rank,
            (self.now_ms, report.idle_ms, report.usage.busy_gpus),
        );
    }

    /// Proposes the usage of the attempts that are due. An attempt near its queue's idle limit is always due.
    pub(crate) fn propose_usage(&mut self) {
        let state = self.state;
        let now_ms = self.now_ms;

        let is_due = |id: &JobId, meter: &AttemptMeter| {
            let job = state.job(*id)?;
            let limit_ms = state
                .limits_for(&job.spec)
                .map_or(0, |(_, limits)| limits.idle_limit_ms);
            let is_idle = limit_ms > 0 && meter.report(now_ms)?.idle_ms >= limit_ms / 2;
            Some(
                is_idle
                    || job.idle_warned_ms.is_some()
                    || meter.recorded_ms + RECORD_EVERY_MS <= now_ms + SLACK_MS,
            )
        };
        let due = self
            .agents
            .meters
            .iter()
            .filter(|(id, meter)| meter.pending.is_some() && is_due(id, meter) == Some(true));
        self.propose_usage_of(Vec::from_iter(due.map(|(id, _)| *id)), &[]);
    }

    /// Proposes the usage of `jobs`. The GPUs of `ended` tasks are released, so they do not count as idle.
    pub(crate) fn propose_usage_of(&mut self, jobs: Vec<JobId>, ended: &[TaskKey]) {
        for key in ended {
            let meter = self
                .agents
                .meters
                .get_mut(&key.job)
                .filter(|meter| meter.epoch == key.epoch);
            if let Some(task) =
                meter.and_then(|meter| Arc::make_mut(meter).tasks.get_mut(&key.rank))
            {
                task.1 = 0;
            }
        }
        let report = |id: JobId| {
            let meter = Arc::make_mut(self.agents.meters.get_mut(&id)?);
            let report = meter.pending.and_then(|_| meter.report(self.now_ms))?;
            meter.pending = None;
            meter.recorded_ms = self.now_ms;
            Some((id, meter.epoch, report))
        };
        let reports: Vec<_> = jobs.into_iter().filter_map(report).collect();
        for chunk in reports.chunks(MAX_TASKS_PER_COMMAND) {
            self.proposals
                .push(Command::RecordUsage(chunk.to_vec()), None);
        }
    }
}
