//! Reports GPU health to the leader, and checks GPUs that were out of service.
//!
//! A health check polls the GPU afresh: it must respond, its memory must be free, and no row remapping may be pending.
//! The shell then runs the operator's command, if any.
//!
//! The exit of a failed GPU task is withheld until its GPUs have been polled, for at most half a second, because the
//! driver's errors decide whether the job is at fault. If the task failed soon after starting, the exit also waits for
//! a driver check in a new process.

use std::collections::{BTreeMap, VecDeque};

use berth_agent_protocol::TaskEvent;
use berth_types::{GpuCondition, GpuDigest, GpuEvent, HealthCheck, TaskKey};

use crate::core::AgentCore;
use crate::effect::AgentEffect;
use crate::gpus::{
    GPU_WAIT_TIMEOUT_MS, GpuAvailability, GpuObservation, GpuTenants, gpu_availability,
};
use crate::task::LocalPhase;

/// Number of recent XID errors that each inventory repeats.
const MAX_RECENT_XIDS: usize = 64;
/// Maximum time for which an exit waits for a GPU poll.
const POLL_WAIT_MS: u64 = 500;
/// Maximum time for which an exit waits for a driver check.
const DRIVER_WAIT_MS: u64 = 6_000;
/// A task that fails within this time may have failed to open its GPUs, since imports and downloads come first.
const EARLY_FAILURE_MS: u64 = 600_000;

/// GPU readings and errors to report, and the health checks in progress.
#[derive(Clone, Debug, Default)]
pub(crate) struct HealthTracker {
    /// The latest digest of each GPU.
    digests: BTreeMap<u16, GpuDigest>,
    reported_at_ms: u64,
    /// `(gpu, xid, at_ms)`, oldest first.
    xids: VecDeque<(u16, u32, u64)>,
    xid_counts: BTreeMap<u16, u64>,
    checks: BTreeMap<HealthCheck, PendingCheck>,
    /// Exits not yet reported, as `(since_ms, awaited driver check or 0)`.
    withheld: BTreeMap<TaskKey, (u64, u64)>,
}

impl HealthTracker {
    /// Forgets the GPUs from this index on.
    pub(crate) fn forget_from(&mut self, first: u16) {
        self.digests.retain(|gpu, _| *gpu < first);
        self.xid_counts.retain(|gpu, _| *gpu < first);
        self.xids.retain(|(gpu, _, _)| *gpu < first);
    }
}

#[derive(Clone, Copy, Debug)]
struct PendingCheck {
    poll: u64,
    since_ms: u64,
    /// The shell runs the operator's command.
    is_running: bool,
}

impl AgentCore {
    pub(crate) fn on_xid(&mut self, gpu: u16, xid: u32, at_ms: u64) {
        let health = &mut self.health;
        if health.xids.len() >= MAX_RECENT_XIDS {
            health.xids.pop_front();
        }
        health.xids.push_back((gpu, xid, at_ms));
        *health.xid_counts.entry(gpu).or_default() += 1;
        let event = GpuEvent::Xid { gpu, xid, at_ms };
        self.events.push(TaskEvent::Gpu(event));
    }

    /// Stores a GPU's readings. A change in usability is reported at once, and the rest with the next periodic report.
    pub(crate) fn record_digest(&mut self, gpu: u16, digest: Option<GpuDigest>) {
        let Some(mut digest) = digest else {
            return;
        };
        digest.gpu = gpu;
        digest.xids = Some(self.health.xid_counts.get(&gpu).copied().unwrap_or(0));
        let before = self.health.digests.insert(gpu, digest.clone());
        let status = |digest: &GpuDigest| (digest.condition, digest.occupied.clone());
        if before.as_ref().map(status) != Some(status(&digest)) {
            let event = GpuEvent::Digests(vec![digest]);
            self.events.push(TaskEvent::Gpu(event));
        }
    }

    /// The GPU events of a full inventory.
    pub(crate) fn gpu_events(&self) -> Vec<TaskEvent> {
        let health = &self.health;
        let xid = |&(gpu, xid, at_ms): &(u16, u32, u64)| GpuEvent::Xid { gpu, xid, at_ms };
        let mut events: Vec<GpuEvent> = health.xids.iter().map(xid).collect();
        events.extend(self.all_digests());
        events.into_iter().map(TaskEvent::Gpu).collect()
    }

    fn all_digests(&self) -> Option<GpuEvent> {
        let digests: Vec<GpuDigest> = self.health.digests.values().cloned().collect();
        (!digests.is_empty()).then_some(GpuEvent::Digests(digests))
    }

    pub(crate) fn tick_health(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        if now_ms >= self.health.reported_at_ms + self.config.digest_ms {
            self.health.reported_at_ms = now_ms;
            let digests = self.all_digests();
            self.events.extend(digests.map(TaskEvent::Gpu));
            self.report_usage(..);
        }
        self.advance_checks(effects);
        self.report_withheld_exits();
    }

    /// Starts a health check, unless it is already in progress.
    pub(crate) fn on_check(&mut self, check: HealthCheck, effects: &mut Vec<AgentEffect>) {
        if self.health.checks.contains_key(&check) {
            return;
        }
        // The new check supersedes older ones of the same GPU or node.
        let older = |other: &HealthCheck| other.gpu == check.gpu;
        self.health.checks.retain(|other, _| !older(other));
        let poll = match check.gpu {
            Some(_) => self.request_gpu_poll(effects),
            None => 0,
        };
        let pending = PendingCheck {
            poll,
            since_ms: self.gpus.now_ms,
            is_running: false,
        };
        self.health.checks.insert(check, pending);
        self.advance_checks(effects);
    }

    /// Reports the result of a health check that is still wanted.
    pub(crate) fn on_checked(&mut self, check: HealthCheck, passed: bool, text: String) {
        if self.health.checks.remove(&check).is_some() {
            let event = GpuEvent::Checked {
                check,
                passed,
                text,
            };
            self.events.push(TaskEvent::Gpu(event));
        }
    }

    pub(crate) fn advance_checks(&mut self, effects: &mut Vec<AgentEffect>) {
        let now_ms = self.gpus.now_ms;
        let unstarted: Vec<(HealthCheck, PendingCheck)> = self
            .health
            .checks
            .iter()
            .filter(|(_, pending)| !pending.is_running)
            .map(|(check, pending)| (*check, *pending))
            .collect();
        for (check, pending) in unstarted {
            match self.evaluate_check(check, pending) {
                GpuAvailability::Free => {
                    if let Some(pending) = self.health.checks.get_mut(&check) {
                        pending.is_running = true;
                    }
                    effects.push(AgentEffect::RunCheck { check });
                }
                GpuAvailability::NotYet(_) if now_ms < pending.since_ms + GPU_WAIT_TIMEOUT_MS => {}
                // Inconclusive, so report nothing. The master will ask again.
                _ if self.is_occupied(check, pending) => {
                    self.health.checks.remove(&check);
                }
                GpuAvailability::NotYet(reason) | GpuAvailability::Broken(reason) => {
                    self.on_checked(check, false, reason);
                }
            }
        }
    }

    /// True if the GPU responds, but is held by something other than a task.
    fn is_occupied(&self, check: HealthCheck, pending: PendingCheck) -> bool {
        let observed = check.gpu.and_then(|gpu| self.gpu_observation(gpu));
        observed.is_some_and(|observed| {
            observed.condition == GpuCondition::Answering
                && observed.poll >= pending.poll
                && gpu_availability(observed, pending.poll, &GpuTenants::default())
                    != GpuAvailability::Free
        })
    }

    /// Evaluates the built-in part of a health check.
    fn evaluate_check(&self, check: HealthCheck, pending: PendingCheck) -> GpuAvailability {
        let Some(gpu) = check.gpu.filter(|_| self.has_gpu_driver()) else {
            return GpuAvailability::Free;
        };
        let Some(observed) = self.gpu_observation(gpu) else {
            return GpuAvailability::Broken(format!("GPU {gpu} is not there"));
        };
        let verdict = gpu_availability(observed, pending.poll, &GpuTenants::default());
        let digest = observed.digest.as_deref().cloned().unwrap_or_default();
        match verdict {
            GpuAvailability::Free if digest.rows_failed == Some(1) => GpuAvailability::Broken(
                "has a row remapping failure: no spare memory rows are left".into(),
            ),
            GpuAvailability::Free if digest.rows_pending == Some(1) => GpuAvailability::Broken(
                "needs a reset: a row of its memory waits to be replaced".into(),
            ),
            verdict => verdict,
        }
    }

    /// Withholds a task's exit until the already requested poll of its GPUs completes. Returns false if there is
    /// nothing to poll.
    pub(crate) fn withhold_exit(
        &mut self,
        key: TaskKey,
        since_ms: u64,
        effects: &mut Vec<AgentEffect>,
    ) -> bool {
        let task = self.tasks.get(&key).filter(|t| !t.meta.gpus.is_empty());
        let Some(task) = task.filter(|_| self.has_gpu_driver()) else {
            return false;
        };
        let mut check = 0;
        if matches!(&task.phase, LocalPhase::Ended(exit) if exit.code > 0 && exit.at_ms < since_ms + EARLY_FAILURE_MS)
        {
            self.gpus.driver_checks.0 += 1;
            check = self.gpus.driver_checks.0;
            effects.push(AgentEffect::CheckDriver { check });
        }
        self.health.withheld.insert(key, (self.gpus.now_ms, check));
        true
    }

    /// Reports the exits whose poll and driver check have completed or timed out.
    pub(crate) fn report_withheld_exits(&mut self) {
        let now_ms = self.gpus.now_ms;
        let is_due = |key: &TaskKey, since_ms: u64, check: u64| {
            let gpus = self.tasks.get(key).map_or(&[][..], |task| &task.meta.gpus);
            let was_polled = gpus.iter().all(|gpu| self.is_poll_current(*gpu));
            (was_polled || now_ms >= since_ms + POLL_WAIT_MS)
                && (check <= self.gpus.driver_checks.1 || now_ms >= since_ms + DRIVER_WAIT_MS)
        };
        let due = self.health.withheld.iter();
        let due = due.filter(|(key, (since_ms, check))| is_due(key, *since_ms, *check));
        for (key, check) in Vec::from_iter(due.map(|(key, (_, check))| (*key, *check))) {
            self.health.withheld.remove(&key);
            let Some(task) = self.tasks.get_mut(&key) else {
                continue;
            };
            if let (LocalPhase::Ended(exit), Some(reason), 1..) =
                (&mut task.phase, &self.gpus.driver_fault, check)
            {
                exit.node_fault = true;
                exit.reason = format!("its GPU {reason}");
            }
            self.events.push(TaskEvent::State(key, task.inventory()));
        }
    }

    fn gpu_observation(&self, gpu: u16) -> Option<&GpuObservation> {
        self.gpus.observation(gpu)
    }
}
