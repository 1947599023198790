//! Tests of checkpoint requests, signals, and exits that wait for checkpoint verification.

use crate::harness::{TestAgent, exit, key, states};
use berth_agent_core::{AgentEffect, AgentInput, ReportedCheckpoint, TaskMessage};
use berth_agent_protocol::{CheckpointInterval, PreemptionNotice, TaskEvent, Tombstone};
use berth_types::{CheckpointFile, CheckpointRecord, Epoch, JobId, TaskInventory};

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
    let deadline_ms = agent.now_ms + 30_000;
    let request = TaskMessage::SaveCheckpoint { deadline_ms };
    assert_eq!(
        task_messages(&agent.send_same_index(|d| d.notices.push(NOTICE))),
        [&request],
        "the other job is not asked"
    );
    let connected = AgentInput::TaskConnected { key: key(1, 2, 0) };
    assert_eq!(task_messages(&agent.step(connected.clone())), [&request]);
    let stop = Tombstone {
        job: JobId(1),
        through: Epoch(2),
    };
    agent.send_same_index(|d| d.stop.push(stop));
    assert_eq!(agent.step(connected), [], "it is too late for that");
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
    for (result, is_valid) in [(Ok(()), true), (Err("torn".to_owned()), false)] {
        let mut agent = TestAgent::connected();
        agent.run(key(1, 2, 0));
        report_checkpoint(&mut agent);
        let effects = agent.step(exit(key(1, 2, 0), 75));
        assert_eq!(states(&effects), [], "the checkpoint is being read");
        let effects = agent.step(verified(result));
        let Some(AgentEffect::Report { report, .. }) = effects.last() else {
            panic!("{effects:?}");
        };
        let saved = |event: &TaskEvent| matches!(event, TaskEvent::CheckpointVerified { .. });
        assert_eq!(report.events.first().is_some_and(saved), is_valid);
        let ended = |event: &TaskEvent| matches!(event, TaskEvent::State(_, TaskInventory::Ended(exit)) if exit.code == 75);
        assert!(report.events.last().is_some_and(ended), "{report:?}");
    }
}

#[test]
fn successful_exit_does_not_wait_for_verification() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 2, 0));
    report_checkpoint(&mut agent);
    let effects = agent.step(exit(key(1, 2, 0), 0));
    assert!(matches!(
        &states(&effects)[..],
        [(_, TaskInventory::Ended(_))]
    ));
}

#[test]
fn stop_cause_is_logged_once() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 2, 0));
    agent.run(key(1, 2, 1));
    let job = JobId(1);
    let epoch = Epoch(2);
    let cause = berth_types::StopCause::TimeLimit;
    let mut stop = || {
        let mut effects = agent.send_same_index(|d| {
            d.stop.push(Tombstone {
                job,
                through: epoch,
            });
            d.stop_notes
                .push(berth_types::StopNotice { job, epoch, cause });
        });
        effects.retain(|effect| matches!(effect, AgentEffect::LogStopCause { .. }));
        effects
    };
    assert_eq!(
        stop(),
        [AgentEffect::LogStopCause {
            key: key(1, 2, 0),
            cause
        }]
    );
    assert_eq!(stop(), []);
}

#[test]
fn time_limit_signal_is_retried_until_handled() {
    let mut agent = TestAgent::connected();
    let key = key(1, 2, 0);
    let mut launch = crate::harness::launch(key);
    launch.time_limit_ms = 60_000;
    launch.rules.signal = Some(berth_types::job_rules::TimeLimitSignal {
        signal: 10,
        before_ms: 48_500,
    });
    agent.run_task(launch);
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
    assert_eq!(next_second(&mut agent), None, "it arrives once");
}
