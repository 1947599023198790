//! Tests notifications, and the metrics that are stored with a job.

use std::sync::Arc;

use berth_state::apply::{ApplyOutput, apply};
use berth_state::codec::{decode_state, encode_state};
use berth_state::{Command, MAX_USER_NOTIFICATIONS};
use berth_types::metric_series::MetricValue;
use berth_types::notifications::{NotificationChange, NotifySettings, NotifyTrigger};
use berth_types::{Epoch, JobId};

use crate::make;
use crate::script::LifecycleScript;
use crate::usage::{exit_report, usage_report};

fn notify_on(on: &[NotifyTrigger]) -> Option<Arc<NotifySettings>> {
    Some(Arc::new(NotifySettings {
        on: on.to_vec(),
        to: vec!["https://h.example/a".into()],
        wait_ms: 60_000,
        idle_ms: 30_000,
    }))
}

fn subscribe(on: &[NotifyTrigger]) -> Command {
    let user = "ann".into();
    let notify = notify_on(on);
    Command::OrderMessages(NotificationChange::Subscribe { user, notify })
}

fn record_wait(job: u64) -> Command {
    let job = JobId(job);
    let reason = "no GPU is free".into();
    Command::OrderMessages(NotificationChange::RecordWait { job, reason })
}

/// Reports the delivery of a notification. An empty `error` means success.
fn settle(id: u64, error: &str) -> Command {
    let error = error.into();
    Command::OrderMessages(NotificationChange::Settle { id, error })
}

fn record_metrics(epoch: u32, step: u64) -> Command {
    let points = [("loss".into(), vec![(step, MetricValue::new(0.5))])].into();
    Command::RecordFigures(vec![(JobId(1), Epoch(epoch), points)])
}

/// Named samples for the golden encoding tests.
pub(crate) fn commands() -> [(&'static str, Command); 6] {
    let mut spec = make::job("told", 1);
    spec.notify = notify_on(&[NotifyTrigger::Failure]);
    let submitted = Command::SubmitJob {
        key: make::key(1, 1),
        // The hash is fixed, so that new spec fields do not change the golden bytes.
        hash: 102_754_724_373_597_782_739_058_733_664_263_438_066,
        spec: spec.into(),
    };
    let test = NotificationChange::Test { user: "ann".into() };
    [
        ("RecordFigures", record_metrics(2, 300)),
        ("OrderMessages subscribe", subscribe(&NotifyTrigger::ALL)),
        ("OrderMessages test", Command::OrderMessages(test)),
        ("OrderMessages wait", record_wait(300)),
        ("OrderMessages settle", settle(300, "gone")),
        ("SubmitJob notify", submitted),
    ]
}

fn run_lines(script: &mut LifecycleScript, lines: &str) {
    for line in lines.split("; ") {
        script.run_line(line);
    }
}

fn apply_all(script: &mut LifecycleScript, commands: Vec<Command>) -> ApplyOutput {
    let entry = make::entry(script.state.time_ms, commands);
    apply(&mut script.state, 1, &entry)
}

/// Returns the kind and job of each unsent notification.
fn queued(script: &LifecycleScript) -> Vec<String> {
    let waiting = script.state.outbox.unsent.values();
    waiting
        .map(|message| format!("{} {}", message.kind, message.job.unwrap_or(JobId(0))))
        .collect()
}

#[test]
fn long_wait_idle_gpu_and_end_each_notify_once() {
    use NotifyTrigger::{End, Failure, Idle, Wait};
    let mut script = LifecycleScript::new();
    apply_all(&mut script, vec![subscribe(&[End, Failure, Wait, Idle])]);
    run_lines(&mut script, "node n1; submit a; submit b");
    run_lines(&mut script, "start 1 n1:0; running 1");

    // Nothing is sent below the thresholds.
    let idle = |ms| usage_report(JobId(1), Epoch(1), ms, 0);
    apply_all(&mut script, vec![record_wait(2), idle(29_000)]);
    assert_eq!(queued(&script), [""; 0]);

    // Beyond them, a repeated report still sends only one notification. Only job 2 has waited a minute: job 1 runs, and
    // job 3 is new.
    run_lines(&mut script, "+60000; submit c");
    let reports = [record_wait(1), record_wait(2), record_wait(3), idle(60_000)];
    apply_all(&mut script, [reports.clone(), reports].concat());
    run_lines(&mut script, "cancel 2; cancel 2");
    assert_eq!(
        queued(&script),
        ["job.waiting 2", "job.idle 1", "job.cancelled 2"]
    );
    let decoded = decode_state(&encode_state(&script.state)).unwrap();
    assert_eq!(decoded, script.state);

    // The first result of a delivery is final. Notification 2 stays in the outbox.
    let deliveries = vec![settle(1, ""), settle(3, "404"), settle(3, "")];
    apply_all(&mut script, deliveries);
    let subscription = &script.state.outbox.users["ann"];
    let (_, error) = subscription.failed.as_ref().expect("failure is recorded");
    assert_eq!(error, "404");
    assert_eq!(subscription.waiting, 1);
}

#[test]
fn outbox_is_bounded_and_reports_overflow() {
    let mut script = LifecycleScript::new();
    apply_all(&mut script, vec![subscribe(&[NotifyTrigger::End])]);
    let test = Command::OrderMessages(NotificationChange::Test { user: "ann".into() });
    apply_all(&mut script, vec![test; MAX_USER_NOTIFICATIONS as usize + 1]);
    let subscription = &script.state.outbox.users["ann"];
    assert_eq!(subscription.waiting, MAX_USER_NOTIFICATIONS);
    assert!(subscription.failed.is_some(), "{subscription:?}");
}

#[test]
fn outbox_check_names_the_broken_invariant() {
    let mut script = LifecycleScript::new();
    let test = Command::OrderMessages(NotificationChange::Test { user: "ann".into() });
    apply_all(&mut script, vec![subscribe(&[NotifyTrigger::End]), test]);
    script.state.outbox.last_id = 0;
    assert_eq!(
        script.state.first_violation().unwrap(),
        "MESSAGE_ID: notification 1 is beyond the last issued id, 0"
    );
}

#[test]
fn metrics_of_the_latest_attempt_reach_the_history() {
    let mut script = LifecycleScript::new();
    run_lines(&mut script, "node n1; submit a; start 1 n1:0; running 1");
    // The job is in epoch 1, so step 6, which is reported for epoch 2, is ignored.
    let commands = vec![record_metrics(1, 5), record_metrics(2, 6), exit_report(0)];
    let finished = apply_all(&mut script, commands).finished;
    let metrics = finished[0].job.metrics.as_ref().expect("job has metrics");
    assert_eq!(
        metrics.series["loss"].points(),
        [(5, MetricValue::new(0.5))]
    );
}
