//! When tasks are told to save, and what their last checkpoint holds up.

use crate::harness::{Bench, exit, key, states};
use berth_agent_core::{Effect, Input, ReportedCheckpoint, TaskMessage};
use berth_agent_protocol::{CheckpointInterval, Notice, TaskEvent, Tombstone};
use berth_types::{CheckpointFile, CheckpointRecord, Epoch, JobId, TaskInventory};

const NOTICE: Notice = Notice {
    job: JobId(1),
    epoch: Epoch(2),
    save_ms: 30_000,
};

fn told(effects: &[Effect]) -> Vec<&TaskMessage> {
    let messages = effects.iter().filter_map(|effect| match effect {
        Effect::TellTask { message, .. } => Some(message),
        _ => None,
    });
    messages.collect()
}

fn save(bench: &mut Bench) -> Vec<Effect> {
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
    bench.step(Input::CheckpointReported { key, checkpoint })
}

fn verified(result: Result<(), String>) -> Input {
    let record = CheckpointRecord {
        epoch: Epoch(2),
        step: 10,
        path: "/c/step-10".into(),
        bytes: 1,
        manifest_sha256: "11".into(),
        save_ms: 5,
    };
    Input::CheckpointVerified {
        job: JobId(1),
        epoch: Epoch(2),
        step: 10,
        result: result.map(|()| record),
    }
}

#[test]
fn a_task_is_asked_to_save_also_if_it_connects_late() {
    let mut bench = Bench::connected();
    bench.run(key(1, 2, 0));
    bench.run(key(2, 2, 0));
    let deadline_ms = bench.now_ms + 30_000;
    let request = TaskMessage::SaveCheckpoint { deadline_ms };
    assert_eq!(
        told(&bench.again(|d| d.notices.push(NOTICE))),
        [&request],
        "the other job is not asked"
    );
    let greeted = Input::Greeted { key: key(1, 2, 0) };
    assert_eq!(told(&bench.step(greeted.clone())), [&request]);
    let stop = Tombstone {
        job: JobId(1),
        through: Epoch(2),
    };
    bench.again(|d| d.stop.push(stop));
    assert_eq!(bench.step(greeted), [], "it is too late for that");
    assert_eq!(bench.again(|d| d.notices.push(NOTICE)), []);
}

#[test]
fn a_task_hears_its_interval_whenever_it_connects() {
    let mut bench = Bench::connected();
    bench.run(key(1, 2, 0));
    let interval_ms = 754_000;
    let interval = CheckpointInterval {
        job: JobId(1),
        epoch: Epoch(2),
        interval_ms,
    };
    let message = TaskMessage::CheckpointInterval { interval_ms };
    let effects = bench.again(|d| d.intervals.push(interval));
    assert_eq!(told(&effects), [&message]);
    let greeted = Input::Greeted { key: key(1, 2, 0) };
    assert_eq!(told(&bench.step(greeted)), [&message]);
}

#[test]
fn the_end_of_a_task_is_told_after_its_last_checkpoint() {
    for (result, counts) in [(Ok(()), true), (Err("torn".to_owned()), false)] {
        let mut bench = Bench::connected();
        bench.run(key(1, 2, 0));
        save(&mut bench);
        let effects = bench.step(exit(key(1, 2, 0), 75));
        assert_eq!(states(&effects), [], "the checkpoint is being read");
        let effects = bench.step(verified(result));
        let Some(Effect::Report { report, .. }) = effects.last() else {
            panic!("{effects:?}");
        };
        let saved = |event: &TaskEvent| matches!(event, TaskEvent::CheckpointVerified { .. });
        assert_eq!(report.events.first().is_some_and(saved), counts);
        let ended = |event: &TaskEvent| matches!(event, TaskEvent::State(_, TaskInventory::Ended(exit)) if exit.code == 75);
        assert!(report.events.last().is_some_and(ended), "{report:?}");
    }
}

#[test]
fn a_task_that_is_done_waits_for_nothing() {
    let mut bench = Bench::connected();
    bench.run(key(1, 2, 0));
    save(&mut bench);
    let effects = bench.step(exit(key(1, 2, 0), 0));
    assert!(matches!(
        &states(&effects)[..],
        [(_, TaskInventory::Ended(_))]
    ));
}

#[test]
fn a_script_is_told_once_why_it_is_stopped() {
    let mut bench = Bench::connected();
    bench.run(key(1, 2, 0));
    bench.run(key(1, 2, 1));
    let (job, epoch, cause) = (JobId(1), Epoch(2), berth_types::StopCause::TimeLimit);
    let mut stop = || {
        let mut effects = bench.again(|d| {
            d.stop.push(Tombstone {
                job,
                through: epoch,
            });
            d.stop_notes
                .push(berth_types::StopNote { job, epoch, cause });
        });
        effects.retain(|effect| matches!(effect, Effect::TellStop { .. }));
        effects
    };
    assert_eq!(
        stop(),
        [Effect::TellStop {
            key: key(1, 2, 0),
            cause
        }]
    );
    assert_eq!(stop(), []);
}

#[test]
fn the_signal_before_the_time_limit_stays_pending_until_it_is_handled() {
    let (mut bench, key) = (Bench::connected(), key(1, 2, 0));
    let mut launch = crate::harness::launch(key);
    launch.time_limit_ms = 60_000;
    launch.rules.signal = Some(berth_types::job_rules::LimitSignal {
        signal: 10,
        before_ms: 48_500,
    });
    bench.run_task(launch);
    let next_second = |bench: &mut Bench| {
        bench
            .tick(1_000)
            .into_iter()
            .find_map(|effect| match effect {
                Effect::Warn { is_retry, .. } => Some(is_retry),
                _ => None,
            })
    };
    assert_eq!(next_second(&mut bench), None);
    assert_eq!(next_second(&mut bench), Some(false));
    for _ in 0..3 {
        bench.step(Input::SignalUnhandled(key));
        assert_eq!(next_second(&mut bench), Some(true));
    }
    assert_eq!(next_second(&mut bench), None, "it arrives once");
}
