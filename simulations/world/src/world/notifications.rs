//! Notifications and job metrics. One user subscribes to job ends, and a sender fetches the notifications from the
//! current leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_agent_core::AgentInput;
use berth_api::{Request, Response};
use berth_types::TaskKey;
use berth_types::metric_series::{MetricReport, MetricValue};
use berth_types::notifications::{Notification, NotificationChange, NotifySettings};

use super::clients::CORRECT_RESPONSES;
use super::{ChaosEvent, ChaosSim};
use crate::checkers::CheckResult;
use crate::client::{CallPurpose, SimClient};
use crate::report::ChaosViolation;

const USER: &str = "user-1";
const SENDER_START_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(crate) struct NotificationSender {
    /// The sender's client index; `None` if the run has no sender.
    client: Option<usize>,
    /// The first id of the jobs submitted after the user subscribed. `None` until the subscription is confirmed.
    first_job: Option<u64>,
    /// Every notification fetched so far, by id.
    seen: BTreeMap<u64, Notification>,
    /// Notifications sent but not yet acknowledged to the masters.
    sent: Vec<u64>,
}

/// The value that tasks report at `step`, which lets the final check recompute it.
fn metric_value(step: u64) -> MetricValue {
    MetricValue::new(step as f64 / 3.0)
}

impl ChaosSim<'_> {
    /// Adds the sender for one seed in eight.
    pub(super) fn add_notification_sender(&mut self) {
        if self.options.seed % 8 == 5 {
            self.sender.client = Some(self.clients.len());
            self.calendar
                .schedule_at(SENDER_START_MS, ChaosEvent::ClientActs(self.clients.len()));
            self.clients.push(SimClient {
                think_ms: 300,
                ..SimClient::default()
            });
        }
    }

    /// The sender's next call, if any. The outer `None` means that the client is not the sender.
    pub(super) fn next_sender_call(
        &mut self,
        client: usize,
    ) -> Option<Option<(CallPurpose, Request)>> {
        if self.sender.client != Some(client) {
            return None;
        }
        let unacknowledged = self.sender.sent.pop();
        if self.healing.is_some() && self.latest.state.jobs.is_empty() {
            // Go idle, so that the run can end.
            return Some(None);
        }
        let request = match unacknowledged {
            // An empty error means that the notification was delivered.
            Some(id) => Request::OrderMessages(NotificationChange::Settle {
                id,
                error: String::new(),
            }),
            None if self.sender.first_job.is_some() => Request::ListMessages { after: 0 },
            None => Request::OrderMessages(NotificationChange::Subscribe {
                user: USER.to_owned(),
                notify: Some(Arc::new(NotifySettings {
                    to: vec![USER.to_owned()],
                    ..NotifySettings::default()
                })),
            }),
        };
        Some(Some((CallPurpose::Send, request)))
    }

    pub(super) fn on_sender_response(&mut self, response: Response) -> CheckResult {
        let sender = &mut self.sender;
        match response {
            Response::Done(_) => {
                // The first success is that of the subscription.
                sender.first_job.get_or_insert(self.latest.state.next_job);
            }
            // The next call tries again.
            Response::Error(error) if error.reason == "CLUSTER_NOT_UPGRADED" => {}
            Response::Messages(messages) => {
                for message in messages {
                    let first = sender.seen.entry(message.id).or_insert(message.clone());
                    ChaosViolation::ensure(*first == message, "an id means one message", || {
                        format!("{first:?} and {message:?}")
                    })?;
                    sender.sent.push(message.id);
                }
            }
            other => {
                let detail = format!("the sender was answered {other:?}");
                return Err(ChaosViolation::new(CORRECT_RESPONSES, detail));
            }
        }
        Ok(())
    }

    pub(super) fn report_metrics(&mut self, machine: usize, key: TaskKey, step: u64) {
        if self.sender.client.is_some() {
            let points = [("third".to_owned(), vec![(step, metric_value(step))])].into();
            let rank = key.rank.0;
            let report = MetricReport { rank, points };
            self.send_to_agent(machine, AgentInput::Metrics(key, report));
        }
    }

    /// Checks notifications and recorded metrics once all jobs have ended.
    pub(super) fn check_notifications(&self) -> CheckResult {
        let waiting = self.latest.state.outbox.unsent.values().map(Arc::as_ref);
        let unseen = waiting.filter(|message| !self.sender.seen.contains_key(&message.id));
        let messages: Vec<_> = self.sender.seen.values().chain(unseen).collect();
        for job in self.checkers.finished.all().map(|done| &done.job) {
            let count = messages
                .iter()
                .filter(|message| message.job == Some(job.id))
                .count();
            // Array elements and replicas get no notification. For jobs older than the subscription, it is optional.
            let is_allowed = job.spec.user == USER && job.parent().is_none();
            let is_required =
                is_allowed && self.sender.first_job.is_some_and(|first| first <= job.id.0);
            let is_correct = match count {
                0 => !is_required,
                1 => is_allowed,
                _ => false,
            };
            ChaosViolation::ensure(is_correct, "an end is told once", || {
                format!("job {} has {count} messages", job.id)
            })?;

            let metrics = job.metrics.iter();
            for series in metrics.flat_map(|metrics| metrics.series.values()) {
                let points = series.points();
                let is_correct = points.is_sorted_by(|(step, _), (next_step, _)| step < next_step)
                    && points
                        .iter()
                        .all(|(step, value)| *value == metric_value(*step));
                ChaosViolation::ensure(is_correct, "a curve has what was reported", || {
                    format!("job {} has {points:?}", job.id)
                })?;
            }
        }
        Ok(())
    }
}
