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
    unready_since_ms: Option<u64>,
    dead_since_ms: Option<u64>,
    status: Option<ProbeStatus>,
    reported_ms: u64,
    /// When the model list was last requested.
    listed_ms: u64,
}

impl ReadinessTracker {
    fn is_ready(&self) -> bool {
        matches!(self.status, Some(ProbeStatus::Ready(_)))
    }

    /// Applies probe results, and returns the new status if it should be reported.
    fn update(
        &mut self,
        now_ms: u64,
        ready: ProbeResult,
        live: Option<ProbeResult>,
    ) -> Option<ProbeStatus> {
        let failing_ms = |since: &mut Option<u64>, result: &ProbeResult| match result {
            ProbeResult::Passed(_) => since.take().and(None),
            ProbeResult::Failed(_) | ProbeResult::TimedOut(_) => {
                Some(now_ms - *since.get_or_insert(now_ms))
            }
        };
        let live = live
            .filter(|_| self.order.was_ready)
            .unwrap_or_else(|| ready.clone());
        let dead_ms = failing_ms(&mut self.dead_since_ms, &live).filter(|_| self.order.was_ready);
        let unready_ms = failing_ms(&mut self.unready_since_ms, &ready).unwrap_or(0);
        // After an agent restart, the log may still record the replica as ready.
        let may_serve = self.is_ready() || self.status.is_none() && self.order.was_ready;
        let status = match (ready, live) {
            (_, ProbeResult::Failed(reason) | ProbeResult::TimedOut(reason))
                if dead_ms >= Some(DEAD_AFTER_MS) =>
            {
                ProbeStatus::Dead(format!(
                    "its liveness probe has failed for two minutes: {reason}"
                ))
            }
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
        let is_same_state = matches!(
            (&self.status, &status),
            (Some(ProbeStatus::NotReady(_)), ProbeStatus::NotReady(_))
        );
        if self.status.as_ref() == Some(&status)
            || is_same_state && now_ms < self.reported_ms + REASON_INTERVAL_MS
        {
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
    pub(crate) fn on_check_order(&mut self, order: ProbeOrder) {
        let key = order.key;
        let Some(task) = self.tasks.get_mut(&key) else {
            return;
        };
        let tracker = task.readiness.get_or_insert_with(|| {
            Box::new(ReadinessTracker {
                order,
                next_ms: Some(0),
                unready_since_ms: None,
                dead_since_ms: None,
                status: None,
                reported_ms: 0,
                listed_ms: 0,
            })
        });
        self.events.extend(
            tracker
                .status
                .clone()
                .map(|status| TaskEvent::Readiness(key, status)),
        );
    }

    pub(crate) fn tick_readiness(&mut self, now_ms: u64, effects: &mut Vec<AgentEffect>) {
        for task in self
            .tasks
            .values_mut()
            .filter(|task| task.readiness.is_some())
        {
            let is_running = task.pid().is_some() && task.stop.is_none();
            if let Some(tracker) = task.readiness.as_mut()
                && is_running
                && tracker
                    .next_ms
                    .take_if(|next_ms| *next_ms <= now_ms)
                    .is_some()
            {
                let ProbeOrder {
                    key,
                    port,
                    ready,
                    live,
                    was_ready,
                } = tracker.order.clone();
                let has_models = matches!(&tracker.status, Some(ProbeStatus::Ready(models)) if !models.is_empty());
                let lists_models = !tracker.is_ready()
                    || has_models && now_ms >= tracker.listed_ms + MODEL_LIST_INTERVAL_MS;
                if lists_models {
                    tracker.listed_ms = now_ms;
                }
                effects.push(AgentEffect::Probe(ReplicaProbe {
                    key,
                    port,
                    ready,
                    live: live.filter(|_| was_ready),
                    lists_models,
                }));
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
        let Some(tracker) = self
            .tasks
            .get_mut(&key)
            .and_then(|task| task.readiness.as_mut())
        else {
            return;
        };
        let change = tracker.update(now_ms, ready, live);
        let mut checks = [&tracker.order.ready]
            .into_iter()
            .chain(&tracker.order.live);
        let runs_command = checks.any(|check| matches!(check, ServiceProbe::Command(_)));
        let interval_ms = match (tracker.unready_since_ms, runs_command) {
            (Some(_), false) => UNREADY_INTERVAL_MS,
            (None, false) => READY_INTERVAL_MS,
            (Some(_), true) => UNREADY_COMMAND_INTERVAL_MS,
            (None, true) => READY_COMMAND_INTERVAL_MS,
        };
        tracker.next_ms = Some(now_ms + interval_ms);
        self.events
            .extend(change.map(|change| TaskEvent::Readiness(key, change)));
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
        let mut tracker = ReadinessTracker {
            order,
            next_ms: None,
            unready_since_ms: None,
            dead_since_ms: None,
            status: None,
            reported_ms: 0,
            listed_ms: 0,
        };
        let per_second = results
            .iter()
            .flat_map(|(seconds, result)| (0..*seconds).map(move |_| result));
        let changes = (0..).zip(per_second).filter_map(|(second, result)| {
            Some(
                match tracker.update(second * 1_000, result.clone(), live.clone())? {
                    ProbeStatus::Ready(_) => (second, "ready"),
                    ProbeStatus::NotReady(_) => (second, "not ready"),
                    ProbeStatus::Dead(_) => (second, "dead"),
                },
            )
        });
        changes.collect()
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
            (1, fail.clone()),
            (3, pass.clone()),
            (130, timeout),
        ];
        assert_eq!(
            transitions(None, &timeline),
            [
                (0, "not ready"),
                (900, "ready"),
                (970, "not ready"),
                (1_060, "dead")
            ]
        );
        let with_models = |count: usize| (3, ProbeResult::Passed(vec!["m".to_owned(); count]));
        assert_eq!(
            transitions(
                None,
                &[
                    with_models(1),
                    with_models(0),
                    with_models(1),
                    with_models(2)
                ]
            ),
            [(0, "ready"), (9, "ready")]
        );
        let reloads = [(1, pass.clone()), (500, fail), (1, pass.clone())];
        assert_eq!(
            transitions(Some(pass), &reloads),
            [(0, "ready"), (2, "not ready"), (501, "ready")]
        );
    }
}
