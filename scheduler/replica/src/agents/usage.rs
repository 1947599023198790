//! What agents tell of their tasks' use: summed by attempt, and put into the log now and then, and before a task's end.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_state::Job;
use berth_state::command::Command;
use berth_types::{Epoch, JobId, Rank, TaskKey, Usage, UsageReport};

use super::MAX_TASKS_PER_COMMAND;
use crate::leader::Leader;

/// What a leader that dies can lose.
const RECORD_EVERY_MS: u64 = 30_000;
/// So that the next report is not missed by a moment.
const SLACK_MS: u64 = 2_000;
/// A task that has not been heard of for so long is not known to be idle.
const HEARD_MS: u64 = 15_000;

/// Of one attempt.
#[derive(Clone, Default)]
pub(super) struct Meter {
    epoch: Epoch,
    /// Not proposed yet.
    news: Option<Usage>,
    /// The newest word of each task: when, for how long a GPU had been idle, and how many were ever busy.
    tasks: BTreeMap<Rank, (u64, u64, u32)>,
    recorded_ms: u64,
}

impl Meter {
    /// What the job's current attempt has used and the log does not have yet.
    pub(super) fn unrecorded(&self, job: &Job, now_ms: u64) -> Option<Usage> {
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
        let heard = self
            .tasks
            .values()
            .filter(|task| now_ms < task.0 + HEARD_MS);
        Some(UsageReport {
            usage: Usage {
                busy_gpus,
                ..self.news?
            },
            idle_ms: heard.map(|task| task.1).max().unwrap_or(0),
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
            *meter = Meter {
                epoch: key.epoch,
                ..Meter::default()
            };
        }
        meter.news.get_or_insert_default().add(&report.usage);
        (meter.tasks).insert(
            key.rank,
            (self.now_ms, report.idle_ms, report.usage.busy_gpus),
        );
    }

    /// Of the attempts that are due: all the time where a queue's limit for idle GPUs is near.
    pub(crate) fn propose_usage(&mut self) {
        let (state, now_ms) = (self.state, self.now_ms);

        let is_due = |id: &JobId, meter: &Meter| {
            let job = state.job(*id)?;
            let limit_ms = state
                .terms_of(&job.spec)
                .map_or(0, |(_, terms)| terms.idle_limit_ms);
            let is_idle = limit_ms > 0 && meter.report(now_ms)?.idle_ms >= limit_ms / 2;
            Some(
                is_idle
                    || job.idle_told_ms.is_some()
                    || meter.recorded_ms + RECORD_EVERY_MS <= now_ms + SLACK_MS,
            )
        };
        let due = self
            .agents
            .meters
            .iter()
            .filter(|(id, meter)| meter.news.is_some() && is_due(id, meter) == Some(true));
        self.propose_usage_of(Vec::from_iter(due.map(|(id, _)| *id)), &[]);
    }

    /// The GPUs of tasks that have `ended` are nobody's, so they are not idle.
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
            let report = meter.news.and_then(|_| meter.report(self.now_ms))?;
            (meter.news, meter.recorded_ms) = (None, self.now_ms);
            Some((id, meter.epoch, report))
        };
        let reports = Vec::from_iter(jobs.into_iter().filter_map(report));
        for part in reports.chunks(MAX_TASKS_PER_COMMAND) {
            self.proposals
                .push(Command::RecordUsage(part.to_vec()), None);
        }
    }
}
