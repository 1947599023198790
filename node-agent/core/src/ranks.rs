//! Keeps what a task's processes report as ranks of a training, and judges whether a task without steps is working.

use std::collections::{BTreeMap, BTreeSet};

use berth_agent_protocol::TaskEvent;
use berth_types::{
    MAX_DISABLED_HOOKS, MAX_RANKS_PER_TASK, MAX_STEP_SAMPLES, RankReport, RankStatus, TaskActivity,
    TaskKey,
};

use crate::core::AgentCore;
use crate::effect::{AgentEffect, TaskProcesses};

/// Ranks report at least once a second, so one that has not for this long is blocked or gone.
const SILENT_MS: u64 = 4_000;
/// A process works if it uses this share of a CPU. Launchers and loggers that only poll stay far below it.
const MIN_CPU_PERCENT: u64 = 10;
/// On an overloaded host it gets less, but waits for a CPU for this share of the time. A poller waits only on waking.
const MIN_RUN_DELAY_PERCENT: u64 = 60;
/// A process works if it reads or writes this many bytes a second on a disk. A log line now and then is less.
const MIN_DISK_BYTES_PER_S: u64 = 16 << 10;
/// The same for all its reads and writes, which include network file systems, but also monitors that read `/proc`.
const MIN_IO_BYTES_PER_S: u64 = 512 << 10;
/// Over a shorter time, the kernel's CPU counters are too coarse.
const MIN_SAMPLE_GAP_MS: u64 = 500;

/// A message from one of a task's processes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RankUpdate {
    /// As the process sees it, which differs from the host's view in a container.
    pub pid: u32,
    pub report: RankReport,
    pub status: RankStatus,
}

/// The totals of one process and of the children that it has waited for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProcessCounters {
    pub pid: u32,
    /// The id in the process's own namespace.
    pub inner_pid: u32,
    pub cpu_ms: u64,
    /// The time that its main thread has waited for a CPU.
    pub run_delay_ms: u64,
    /// Bytes read from or written to block devices.
    pub disk_bytes: u64,
    /// Bytes passed to `read` and `write`.
    pub io_bytes: u64,
    /// Its main thread is in an uninterruptible wait, as for a disk or a file server.
    pub is_blocked: bool,
}

impl ProcessCounters {
    pub(crate) fn has_worked_since(&self, before: &Self, span_ms: u64) -> bool {
        let per_s =
            |now: u64, before: u64| now.saturating_sub(before).saturating_mul(1000) / span_ms;
        per_s(self.cpu_ms, before.cpu_ms) >= MIN_CPU_PERCENT * 10
            || per_s(self.run_delay_ms, before.run_delay_ms) >= MIN_RUN_DELAY_PERCENT * 10
            || per_s(self.disk_bytes, before.disk_bytes) >= MIN_DISK_BYTES_PER_S
            || per_s(self.io_bytes, before.io_bytes) >= MIN_IO_BYTES_PER_S
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct TaskRanks {
    /// By [`RankUpdate::pid`].
    processes: BTreeMap<u32, RankRecord>,
    /// The task's processes at the last probe, and its time. A step discards them, since they would show its work.
    last_sample: Option<(u64, BTreeMap<u32, ProcessCounters>)>,
    /// Kept apart from `processes`, since a process that is no rank may name them.
    disabled_hooks: BTreeSet<String>,
    has_unreported_hooks: bool,
}

#[derive(Clone, Debug, PartialEq)]
struct RankRecord {
    report: RankReport,
    status: RankStatus,
    heard_ms: u64,
    is_unreported: bool,
}

impl RankRecord {
    fn is_silent(&self, now_ms: u64) -> bool {
        now_ms >= self.heard_ms + SILENT_MS
    }
}

impl TaskRanks {
    pub(crate) fn on_step(&mut self) {
        self.last_sample = None;
    }

    fn record(&mut self, now_ms: u64, update: RankUpdate) {
        let mut report = update.report;
        if report.is_active {
            self.on_step();
        }
        let mut is_unreported = true;
        if let Some(before) = self.processes.remove(&update.pid) {
            is_unreported = before.is_unreported
                || report.is_active
                || !report.samples.is_empty()
                || report.failure != before.report.failure;
            report.is_active |= before.report.is_active;
            report.samples.splice(0..0, before.report.samples);
        } else {
            // A new process succeeds those of its rank that have gone.
            self.processes
                .retain(|_, other| other.report.rank != report.rank || !other.is_silent(now_ms));
        }
        let surplus = report.samples.len().saturating_sub(MAX_STEP_SAMPLES);
        report.samples.drain(..surplus);
        if self.processes.len() < MAX_RANKS_PER_TASK {
            let record = RankRecord {
                report,
                status: update.status,
                heard_ms: now_ms,
                is_unreported,
            };
            self.processes.insert(update.pid, record);
        }
    }

    fn take_reports(&mut self, now_ms: u64) -> Vec<RankReport> {
        // Two trainings in one task use the same ranks, and their steps must not be compared.
        let mut ranks = BTreeSet::new();
        let live = self.processes.values().filter(|one| !one.is_silent(now_ms));
        let is_ambiguous = !live
            .map(|one| one.report.rank)
            .all(|rank| ranks.insert(rank));
        let unreported = self.processes.values_mut().filter(|one| one.is_unreported);
        let take = |record: &mut RankRecord| {
            if is_ambiguous {
                record.report.samples.clear();
            }
            let report = record.report.clone();
            record.report.samples.clear();
            record.report.is_active = false;
            record.is_unreported = false;
            report
        };
        let hooks = std::mem::take(&mut self.has_unreported_hooks).then(|| RankReport {
            disabled_hooks: self.disabled_hooks.iter().cloned().collect(),
            ..RankReport::default()
        });
        unreported.map(take).chain(hooks).collect()
    }

    fn judge(&mut self, now_ms: u64, sample: &[ProcessCounters]) -> TaskActivity {
        self.processes.retain(|pid, record| {
            !record.is_silent(now_ms) || sample.iter().any(|process| process.inner_pid == *pid)
        });
        let spins = |process: &ProcessCounters| {
            let record = self.processes.get(&process.inner_pid);
            record.is_some_and(|record| record.status.phase.may_spin())
        };
        let mut has_worked = false;
        let mut is_due = true;
        if let Some((since_ms, before)) = &self.last_sample {
            let span_ms = now_ms.saturating_sub(*since_ms);
            is_due = span_ms >= MIN_SAMPLE_GAP_MS;
            has_worked = is_due
                && sample.iter().filter(|one| !spins(one)).any(|process| {
                    let before = before.get(&process.pid).copied().unwrap_or_default();
                    process.has_worked_since(&before, span_ms)
                });
        }
        if is_due {
            let by_pid = sample.iter().map(|process| (process.pid, *process));
            self.last_sample = Some((now_ms, by_pid.collect()));
        }
        let status = |record: &RankRecord| RankStatus {
            is_silent: record.is_silent(now_ms),
            ..record.status.clone()
        };
        TaskActivity {
            has_worked,
            ranks: self.processes.values().map(status).collect(),
        }
    }

    /// The host's ids of the ranks that have stopped reporting, and so would not answer a request for their stacks.
    pub(crate) fn silent_pids(&self, now_ms: u64) -> Vec<u32> {
        let sample = self.last_sample.iter().flat_map(|(_, all)| all.values());
        let is_silent = |process: &&ProcessCounters| {
            let record = self.processes.get(&process.inner_pid);
            record.is_some_and(|record| record.is_silent(now_ms))
        };
        sample.filter(is_silent).map(|one| one.pid).collect()
    }
}

impl AgentCore {
    pub(crate) fn on_rank_update(&mut self, now_ms: u64, key: TaskKey, update: RankUpdate) {
        if let Some(task) = self.tasks.get_mut(&key)
            && task.may_be_alive()
        {
            task.ranks.record(now_ms, update);
        }
    }

    pub(crate) fn on_hook_disabled(&mut self, key: TaskKey, text: String) {
        if let Some(task) = self.tasks.get_mut(&key)
            && task.ranks.disabled_hooks.len() < MAX_DISABLED_HOOKS
        {
            task.ranks.has_unreported_hooks |= task.ranks.disabled_hooks.insert(text);
        }
    }

    /// A new leader learns of all ranks, also of those that have nothing new to say.
    pub(crate) fn on_leader_knows_ranks(&mut self, session: u64) {
        if self.ranks_session.replace(session) != Some(session) {
            for ranks in self.tasks.values_mut().map(|task| &mut task.ranks) {
                ranks.has_unreported_hooks = !ranks.disabled_hooks.is_empty();
                for record in ranks.processes.values_mut() {
                    record.is_unreported = true;
                }
            }
        }
    }

    pub(crate) fn report_ranks(&mut self, now_ms: u64) {
        if self.ranks_session != self.session {
            return;
        }
        for (key, task) in &mut self.tasks {
            let reports = task.ranks.take_reports(now_ms);
            if !reports.is_empty() {
                self.events.push(TaskEvent::Ranks(*key, reports));
            }
        }
    }

    pub(crate) fn on_probe_activity(&self, key: TaskKey, effects: &mut Vec<AgentEffect>) {
        if let Some(task) = self.tasks.get(&key)
            && let Some(pid) = task.pid()
        {
            let rank_pids = task.ranks.processes.keys().copied().collect();
            effects.push(AgentEffect::SampleProcesses(TaskProcesses {
                key,
                pid,
                rank_pids,
            }));
        }
    }

    pub(crate) fn on_processes_sampled(
        &mut self,
        now_ms: u64,
        key: TaskKey,
        sample: &[ProcessCounters],
    ) {
        // The leader that asked may have been replaced by an older one.
        if self.ranks_session == self.session
            && let Some(task) = self.tasks.get_mut(&key)
        {
            let activity = task.ranks.judge(now_ms, sample);
            // The leader must hear of a recent batch before it judges the silence.
            self.report_ranks(now_ms);
            self.events.push(TaskEvent::Activity(key, activity));
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_types::{RankPhase, StepSample};

    use super::*;

    /// In a container, where the host's id of a process is 1000 higher than its own.
    fn process(inner_pid: u32, cpu_ms: u64) -> ProcessCounters {
        ProcessCounters {
            pid: 1000 + inner_pid,
            inner_pid,
            cpu_ms,
            ..ProcessCounters::default()
        }
    }

    fn update(pid: u32, phase: RankPhase) -> RankUpdate {
        let mut update = RankUpdate {
            pid,
            ..RankUpdate::default()
        };
        (update.report.rank, update.status.rank) = (pid, pid);
        update.status.phase = phase;
        update
    }

    #[test]
    fn work_is_cpu_or_disk_use_outside_collectives() {
        let writes = |disk_bytes| ProcessCounters {
            disk_bytes,
            ..process(2, 0)
        };
        let starves = |run_delay_ms| ProcessCounters {
            run_delay_ms,
            ..process(2, 60)
        };
        // Process 1 waits in a collective, and process 2 runs. The samples are 2 s apart.
        let cases = [
            (vec![process(1, 2_000), process(2, 30)], false),
            (vec![process(1, 2_000), process(2, 400)], true),
            (vec![process(1, 0), writes(4_096)], false),
            (vec![process(1, 0), writes(1 << 20)], true),
            (vec![process(1, 0), starves(400)], false),
            (vec![process(1, 0), starves(1_900)], true),
            // A compiler that has started meanwhile.
            (vec![process(1, 0), process(2, 0), process(3, 900)], true),
        ];
        for (sample, has_worked) in cases {
            let mut ranks = TaskRanks::default();
            ranks.record(0, update(1, RankPhase::Collective));
            ranks.record(0, update(2, RankPhase::Running));
            assert!(!ranks.judge(0, &[process(1, 0), process(2, 0)]).has_worked);
            assert_eq!(
                ranks.judge(2_000, &sample).has_worked,
                has_worked,
                "{sample:?}"
            );
        }
    }

    #[test]
    fn work_of_earlier_steps_does_not_count() {
        let mut ranks = TaskRanks::default();
        ranks.judge(0, &[process(1, 0)]);
        ranks.on_step();
        assert!(!ranks.judge(60_000, &[process(1, 50_000)]).has_worked);
    }

    #[test]
    fn blocked_rank_is_silent_and_exited_rank_is_forgotten() {
        let mut ranks = TaskRanks::default();
        for pid in 1..=3 {
            ranks.record(0, update(pid, RankPhase::Running));
        }
        ranks.record(9_000, update(1, RankPhase::Collective));
        let activity = ranks.judge(10_000, &[process(1, 0), process(2, 0)]);
        let seen = Vec::from_iter(activity.ranks.iter().map(|one| (one.rank, one.is_silent)));
        assert_eq!(seen, [(1, false), (2, true)]);
        assert_eq!(ranks.silent_pids(10_000), [1002]);
    }

    #[test]
    fn samples_of_several_messages_are_reported_once() {
        let mut ranks = TaskRanks::default();
        for step in 1..=40 {
            let mut update = update(1, RankPhase::Running);
            update.report.samples.push(StepSample {
                step,
                ..StepSample::default()
            });
            ranks.record(0, update);
        }
        let reports = ranks.take_reports(0);
        let steps = Vec::from_iter(reports[0].samples.iter().map(|sample| sample.step));
        assert_eq!(steps, Vec::from_iter(9..=40));
        ranks.record(0, update(1, RankPhase::Collective));
        assert_eq!(ranks.take_reports(0), []);
    }

    #[test]
    fn steps_of_two_trainings_in_one_task_are_not_reported() {
        let mut ranks = TaskRanks::default();
        let mut samples_at = |now_ms, pids: &[u32]| {
            for pid in pids {
                let mut update = update(*pid, RankPhase::Running);
                update.report.rank = 0;
                update.report.samples.push(StepSample::default());
                ranks.record(now_ms, update);
            }
            let reports = ranks.take_reports(now_ms);
            reports.iter().map(|one| one.samples.len()).sum::<usize>()
        };
        assert_eq!(samples_at(0, &[1, 2]), 0);
        assert_eq!(samples_at(SILENT_MS, &[2]), 1);
    }
}
