//! Schedules a replica's readiness and liveness probes, and interprets their results.
//!
//! A loaded server answers probes slowly, and removing it would only overload the others. Timeouts are therefore
//! tolerated much longer than explicit failures.

use berth_agent_protocol::TaskEvent;
use berth_types::{ProbeOrder, ProbeStatus, ServiceProbe, TaskKey};

use crate::core::AgentCore;
use crate::effect::AgentEffect;

/// Probe intervals, by the state of the replica.
const UNREADY_INTERVAL_MS: u64 = 250;
const READY_INTERVAL_MS: u64 = 2_000;
/// Longer intervals for command probes, each of which starts a process.
const UNREADY_COMMAND_INTERVAL_MS: u64 = 1_000;
const READY_COMMAND_INTERVAL_MS: u64 = 5_000;
/// How long probes must fail, or time out, before a ready replica stops getting requests.
const FAILURE_GRACE_MS: u64 = 200;
const TIMEOUT_GRACE_MS: u64 = 30_000;
/// How long the liveness probe must fail before the replica is restarted.
const DEAD_AFTER_MS: u64 = 120_000;
/// Minimum interval between reports that change only the not-ready reason, which may contain a counter.
const REASON_INTERVAL_MS: u64 = 5_000;
/// Models are listed periodically, because a running server can load adapters.
const MODEL_LIST_INTERVAL_MS: u64 = 10_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// Carries the replica's models, if they were requested.
    Passed(Vec<String>),
    Failed(String),
    TimedOut(String),
}

/// One round of checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaProbe {
    pub key: TaskKey,
    pub port: u16,
    /// The readiness check.
    pub ready: ServiceProbe,
    /// The liveness check, if separate.
    pub live: Option<ServiceProbe>,
    /// Also fetch the replica's model list if it is ready.
    pub lists_models: bool,
}

/// The probe schedule and readiness of one task.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ReadinessTracker {
    order: ProbeOrder,
    /// `None` while a check is under way.
    next_ms: Option<u64>,
    /// Since when the readiness probe, and the liveness probe, have failed without a break.
    unready_since_ms: Option<u64>,
    dead_since_ms: Option<u64>,
    /// The status last reported to the leader, and when.
    status: Option<ProbeStatus>,
    reported_ms: u64,
    /// When the model list was last requested.
    listed_ms: u64,
}

/// Tracks the start of a run of failed probes in `since_ms`, and returns how long the run has lasted.
fn track_failures(since_ms: &mut Option<u64>, result: &ProbeResult, now_ms: u64) -> u64 {
    if matches!(result, ProbeResult::Passed(_)) {
        *since_ms = None;
        return 0;
    }
    now_ms - *since_ms.get_or_insert(now_ms)
}

impl ReadinessTracker {
    fn new(order: ProbeOrder) -> Self {
        Self {
            order,
            next_ms: Some(0),
            unready_since_ms: None,
            dead_since_ms: None,
            status: None,
            reported_ms: 0,
            listed_ms: 0,
        }
    }

    fn is_ready(&self) -> bool {
        matches!(self.status, Some(ProbeStatus::Ready(_)))
    }

    fn begin_probe(&mut self, now_ms: u64) -> ReplicaProbe {
        self.next_ms = None;
        let lists_models = match &self.status {
            // A replica that became ready without listing any models is not asked again.
            Some(ProbeStatus::Ready(models)) => {
                !models.is_empty() && now_ms >= self.listed_ms + MODEL_LIST_INTERVAL_MS
            }
            _ => true,
        };
        if lists_models {
            self.listed_ms = now_ms;
        }
        let order = self.order.clone();
        ReplicaProbe {
            key: order.key,
            port: order.port,
            ready: order.ready,
            live: if order.was_ready { order.live } else { None },
            lists_models,
        }
    }

    fn interval_ms(&self) -> u64 {
        let runs_command = matches!(self.order.ready, ServiceProbe::Command(_))
            || matches!(self.order.live, Some(ServiceProbe::Command(_)));
        match self.unready_since_ms {
            Some(_) if runs_command => UNREADY_COMMAND_INTERVAL_MS,
            Some(_) => UNREADY_INTERVAL_MS,
            None if runs_command => READY_COMMAND_INTERVAL_MS,
            None => READY_INTERVAL_MS,
        }
    }

    /// Applies probe results, and returns the new status if it should be reported.
    fn update(
        &mut self,
        now_ms: u64,
        ready: ProbeResult,
        live: Option<ProbeResult>,
    ) -> Option<ProbeStatus> {
        // Liveness counts only once the replica has been ready.
        let live = match live {
            Some(live) if self.order.was_ready => live,
            _ => ready.clone(),
        };
        let dead_ms = track_failures(&mut self.dead_since_ms, &live, now_ms);
        let unready_ms = track_failures(&mut self.unready_since_ms, &ready, now_ms);
        let is_dead = self.order.was_ready && dead_ms >= DEAD_AFTER_MS;
        // After an agent restart, the log may still record the replica as ready.
        let may_serve = self.is_ready() || (self.status.is_none() && self.order.was_ready);

        let status = match (ready, live) {
            (_, ProbeResult::Failed(reason) | ProbeResult::TimedOut(reason)) if is_dead => {
                ProbeStatus::Dead(format!(
                    "its liveness probe has failed for two minutes: {reason}"
                ))
            }
            // Most probes do not ask for models, so an empty list must not replace the known one.
            (ProbeResult::Passed(models), _) if self.is_ready() && models.is_empty() => {
                return None;
            }
            (ProbeResult::Passed(models), _) => ProbeStatus::Ready(models),
            (ProbeResult::Failed(_), _) if may_serve && unready_ms < FAILURE_GRACE_MS => {
                return None;
            }
            (ProbeResult::TimedOut(_), _) if may_serve && unready_ms < TIMEOUT_GRACE_MS => {
                return None;
            }
            (ProbeResult::Failed(reason) | ProbeResult::TimedOut(reason), _) => {
                ProbeStatus::NotReady(reason)
            }
        };

        let stays_unready = matches!(
            (&self.status, &status),
            (Some(ProbeStatus::NotReady(_)), ProbeStatus::NotReady(_))
        );
        let is_throttled = stays_unready && now_ms < self.reported_ms + REASON_INTERVAL_MS;
        if is_throttled || self.status.as_ref() == Some(&status) {
            return None;
        }
        self.status = Some(status.clone());
        self.reported_ms = now_ms;
        self.order.was_ready |= self.is_ready();
        Some(status)
    }
}

impl AgentCore {
    /// Starts probing a task. If a new leader repeats the order, reports the current status again.
    pub(crate) fn on_probe_order(&mut self, order: ProbeOrder) {
        let key = order.key;
        let Some(task) = self.tasks.get_mut(&key) else {
            return;
        };
        let tracker = task
            .readiness
            .get_or_insert_with(|| Box::new(ReadinessTracker::new(order)));
        if let Some(status) = &tracker.status {
            self.events.push(TaskEvent::Readiness(key, status.clone()));
        }
    }

    pub(crate) fn tick_readiness(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        for task in self.tasks.values_mut() {
            let is_running = task.pid().is_some() && task.stop.is_none();
            if let Some(tracker) = task.readiness.as_mut()
                && is_running
                && tracker.next_ms.is_some_and(|next_ms| next_ms <= now_ms)
            {
                effects.push(AgentEffect::Probe(tracker.begin_probe(now_ms)));
            }
        }
    }

    pub(crate) fn on_probed(
        &mut self,
        now_ms: u64,
        key: TaskKey,
        ready: ProbeResult,
        live: Option<ProbeResult>,
    ) {
        if let Some(task) = self.tasks.get_mut(&key)
            && let Some(tracker) = &mut task.readiness
        {
            if let Some(status) = tracker.update(now_ms, ready, live) {
                self.events.push(TaskEvent::Readiness(key, status));
            }
            tracker.next_ms = Some(now_ms + tracker.interval_ms());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Probes once per second, with each `(seconds, result)` in turn, and returns the reported changes with their
    /// times.
    fn transitions(
        live: Option<ProbeResult>,
        results: &[(u64, ProbeResult)],
    ) -> Vec<(u64, &'static str)> {
        let order = ProbeOrder {
            key: TaskKey::default(),
            port: 1,
            ready: ServiceProbe::Port,
            live: None,
            was_ready: false,
        };
        let mut tracker = ReadinessTracker::new(order);
        let per_second = results
            .iter()
            .flat_map(|(seconds, result)| (0..*seconds).map(move |_| result));
        let mut changes = Vec::new();
        for (second, result) in (0u64..).zip(per_second) {
            match tracker.update(second * 1_000, result.clone(), live.clone()) {
                Some(ProbeStatus::Ready(_)) => changes.push((second, "ready")),
                Some(ProbeStatus::NotReady(_)) => changes.push((second, "not ready")),
                Some(ProbeStatus::Dead(_)) => changes.push((second, "dead")),
                None => {}
            }
        }
        changes
    }

    #[test]
    fn probes_tolerate_slow_start_and_load_but_detect_dead_server() {
        let pass = ProbeResult::Passed(Vec::new());
        let fail = ProbeResult::Failed("503".into());
        let timeout = ProbeResult::TimedOut("5 s".into());
        let timeline = [
            (900, fail.clone()),
            (10, pass.clone()),
            (25, timeout.clone()),
            (1, pass.clone()),
            (1, fail),
            (3, pass),
            (130, timeout),
        ];
        // The 25 s of timeouts and the single failure are tolerated. The final timeouts begin at 940 s, so the replica
        // is unready 30 s later, and dead after 120 s.
        assert_eq!(
            transitions(None, &timeline),
            [
                (0, "not ready"),
                (900, "ready"),
                (970, "not ready"),
                (1_060, "dead")
            ]
        );
    }

    #[test]
    fn only_changed_non_empty_model_list_is_reported() {
        // Each list is returned for 3 s, so the fourth begins at 9 s.
        let with_models = |count: usize| (3, ProbeResult::Passed(vec!["m".to_owned(); count]));
        let listings = [1, 0, 1, 2].map(with_models);
        assert_eq!(transitions(None, &listings), [(0, "ready"), (9, "ready")]);
    }

    #[test]
    fn unready_replica_is_not_dead_while_liveness_probe_passes() {
        let pass = ProbeResult::Passed(Vec::new());
        let fail = ProbeResult::Failed("503".into());
        let reloads = [(1, pass.clone()), (500, fail), (1, pass.clone())];
        assert_eq!(
            transitions(Some(pass), &reloads),
            [(0, "ready"), (2, "not ready"), (501, "ready")]
        );
    }
}
