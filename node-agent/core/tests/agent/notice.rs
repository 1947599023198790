//! Tests of checkpoint requests, signals, and exits that wait for checkpoint verification.

use berth_agent_core::{AgentEffect, AgentInput, ReportedCheckpoint, TaskMessage};
use berth_agent_protocol::{CheckpointInterval, PreemptionNotice, TaskEvent};
use berth_types::job_rules::TimeLimitSignal;
use berth_types::{
    CheckpointFile, CheckpointRecord, Epoch, JobId, StopCause, StopNotice, TaskInventory,
};

use crate::harness::{TestAgent, exit, key, launch, reported_exit, states, tombstone};

const NOTICE: PreemptionNotice = PreemptionNotice {
    job: JobId(1),
    epoch: Epoch(2),
    save_ms: 30_000,
};

fn task_messages(effects: &[AgentEffect]) -> Vec<&TaskMessage> {
    let messages = effects.iter().filter_map(|effect| match effect {
        AgentEffect::SendToTask { message, .. } => Some(message),
        _ => None,
    });
    messages.collect()
}

fn report_checkpoint(agent: &mut TestAgent) -> Vec<AgentEffect> {
    let file = CheckpointFile {
        path: "weights".into(),
        bytes: 1,
        sha256: "00".into(),
    };
    let checkpoint = ReportedCheckpoint {
        step: 10,
        path: "/c/step-10".into(),
        files: vec![file],
        save_ms: 5,
        shard: 0,
        shards: 1,
        trains_on: false,
    };
    let key = key(1, 2, 0);
    agent.step(AgentInput::CheckpointReported { key, checkpoint })
}

fn verified(result: Result<(), String>) -> AgentInput {
    let record = CheckpointRecord {
        epoch: Epoch(2),
        step: 10,
        path: "/c/step-10".into(),
        bytes: 1,
        manifest_sha256: "11".into(),
        save_ms: 5,
    };
    AgentInput::CheckpointVerified {
        job: JobId(1),
        epoch: Epoch(2),
        step: 10,
        result: result.map(|()| record),
    }
}

#[test]
fn checkpoint_request_reaches_task_that_connects_late() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 2, 0));
    agent.run(key(2, 2, 0));
    let deadline_ms = agent.now_ms + NOTICE.save_ms;
    let request = TaskMessage::SaveCheckpoint { deadline_ms };
    assert_eq!(
        task_messages(&agent.send_same_index(|d| d.notices.push(NOTICE))),
        [&request],
        "only job 1 should get the request"
    );
    let connected = AgentInput::TaskConnected { key: key(1, 2, 0) };
    assert_eq!(task_messages(&agent.step(connected.clone())), [&request]);

    // A task that is being stopped gets no more requests.
    agent.stop(tombstone(1, 2));
    assert_eq!(agent.step(connected), []);
    assert_eq!(agent.send_same_index(|d| d.notices.push(NOTICE)), []);
}

#[test]
fn checkpoint_interval_is_resent_on_connect() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 2, 0));
    let interval_ms = 754_000;
    let interval = CheckpointInterval {
        job: JobId(1),
        epoch: Epoch(2),
        interval_ms,
    };
    let message = TaskMessage::CheckpointInterval { interval_ms };
    let effects = agent.send_same_index(|d| d.intervals.push(interval));
    assert_eq!(task_messages(&effects), [&message]);
    let connected = AgentInput::TaskConnected { key: key(1, 2, 0) };
    assert_eq!(task_messages(&agent.step(connected)), [&message]);
}

#[test]
fn exit_is_reported_after_last_checkpoint_is_verified() {
    for result in [Ok(()), Err("torn".to_owned())] {
        let is_valid = result.is_ok();
        let mut agent = TestAgent::connected();
        agent.run(key(1, 2, 0));
        report_checkpoint(&mut agent);
        let effects = agent.step(exit(key(1, 2, 0), 75));
        assert_eq!(states(&effects), [], "verification is still pending");

        let effects = agent.step(verified(result));
        let Some(AgentEffect::Report { report, .. }) = effects.last() else {
            panic!("{effects:?}");
        };
        let saved = |event: &TaskEvent| matches!(event, TaskEvent::CheckpointVerified { .. });
        assert_eq!(report.events.first().is_some_and(saved), is_valid);
        let Some(TaskEvent::State(_, TaskInventory::Ended(exit))) = report.events.last() else {
            panic!("the exit should come last: {report:?}");
        };
        assert_eq!(exit.code, 75);
    }
}

#[test]
fn successful_exit_does_not_wait_for_verification() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 2, 0));
    report_checkpoint(&mut agent);
    let effects = agent.step(exit(key(1, 2, 0), 0));
    let (task, _) = reported_exit(&effects);
    assert_eq!(task, key(1, 2, 0));
}

#[test]
fn stop_cause_is_logged_once() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 2, 0));
    agent.run(key(1, 2, 1));
    let cause = StopCause::TimeLimit;
    let note = StopNotice {
        job: JobId(1),
        epoch: Epoch(2),
        cause,
    };
    let mut stop = || {
        let mut effects = agent.send_same_index(|d| {
            d.stop.push(tombstone(1, 2));
            d.stop_notes.push(note);
        });
        effects.retain(|effect| matches!(effect, AgentEffect::LogStopCause { .. }));
        effects
    };
    let key = key(1, 2, 0);
    assert_eq!(stop(), [AgentEffect::LogStopCause { key, cause }]);
    assert_eq!(stop(), []);
}

#[test]
fn time_limit_signal_is_retried_until_handled() {
    let mut agent = TestAgent::connected();
    let key = key(1, 2, 0);
    let mut launch = launch(key);
    // The signal is due 11.5 s after the task's start. The harness starts tasks at about 0 s and its clock at 10 s, so
    // the signal falls into the second tick.
    launch.time_limit_ms = 60_000;
    launch.rules.signal = Some(TimeLimitSignal {
        signal: 10,
        before_ms: 48_500,
    });
    agent.run_task(launch);

    // Advances by a second. If a signal is sent, returns whether it is a retry.
    let next_second = |agent: &mut TestAgent| {
        agent
            .tick(1_000)
            .into_iter()
            .find_map(|effect| match effect {
                AgentEffect::SendLimitSignal { is_retry, .. } => Some(is_retry),
                _ => None,
            })
    };
    assert_eq!(next_second(&mut agent), None);
    assert_eq!(next_second(&mut agent), Some(false));
    for _ in 0..3 {
        agent.step(AgentInput::SignalUnhandled(key));
        assert_eq!(next_second(&mut agent), Some(true));
    }
    assert_eq!(next_second(&mut agent), None, "the signal was handled");
}
