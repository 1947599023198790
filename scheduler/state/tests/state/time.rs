//! Tests of skew between state time and client clocks, and of correcting state time.

use std::sync::Arc;

use berth_state::apply::{CommandResult, MIN_VALID_TIME_MS, Rejection, apply};
use berth_state::command::RELEASE_0_5;
use berth_state::{Command, KEY_WINDOW_MS, State};
use berth_types::unreleased::QUEUE_LIMITS_SINCE;
use berth_types::{Epoch, JobId, NodeId, Rank, TaskInventory};

use crate::make;

const NOW: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;
/// The first cluster version in which idempotency keys expire by their time of use, whatever the client's clock says.
const SKEW_TOLERANT_VERSION: u32 = 5;
/// An entry stamp in the past, which leaves state time as it is.
const STALE_STAMP: u64 = 0;
/// A key number that [`submit`] never reaches.
const SPARE_KEY: u64 = 99;

fn commit(state: &mut State, at_ms: u64, command: Command) -> CommandResult {
    let entry = make::entry(at_ms, vec![command]);
    let result = apply(state, 1, &entry).results.remove(0);
    state.check().expect("every invariant holds");
    result
}

fn state_at_version(version: u32) -> State {
    let mut state = State::new();
    commit(&mut state, NOW, Command::SetClusterVersion { version });
    state
}

fn state_with_node(version: u32) -> State {
    let mut state = state_at_version(version);
    let spec = make::node("n1", 4).into();
    let incarnation = 1;
    commit(
        &mut state,
        NOW,
        Command::RegisterNode {
            spec,
            incarnation,
            live_tasks: Vec::new(),
        },
    );
    state
}

/// Submits a job whose idempotency key was generated at `key_ms` by the client's clock.
fn submit(state: &mut State, at_ms: u64, key_ms: u64) -> CommandResult {
    let number = state.next_job;
    let command = make::submit(make::key(key_ms, number), make::job("j", 1));
    commit(state, at_ms, command)
}

fn is_new(result: &CommandResult) -> bool {
    matches!(
        result,
        CommandResult::Submitted {
            duplicate: false,
            ..
        }
    )
}

#[test]
fn submissions_tolerate_clock_skew() {
    for skew_ms in [0, DAY, 3 * DAY] {
        let mut state = state_at_version(SKEW_TOLERANT_VERSION);
        // The cluster's time is ahead of a client's, then behind it.
        assert!(is_new(&submit(&mut state, NOW + skew_ms, NOW)), "{skew_ms}");
        commit(&mut state, NOW, Command::SetTime { now_ms: NOW });
        assert!(is_new(&submit(&mut state, NOW, NOW + skew_ms)), "{skew_ms}");
        assert!(is_new(&submit(&mut state, NOW + 1, NOW + 1)), "{skew_ms}");
    }
}

#[test]
fn key_from_the_far_future_is_rejected() {
    let mut state = state_at_version(SKEW_TOLERANT_VERSION);
    let result = submit(&mut state, NOW, NOW + 30 * DAY);
    assert_eq!(
        result,
        CommandResult::Rejected(Rejection::KeyFromFuture(30 * DAY))
    );
}

#[test]
fn idempotency_window_is_independent_of_clock_skew() {
    for skew_ms in [0, DAY] {
        let mut state = state_at_version(SKEW_TOLERANT_VERSION);
        let start_ms = NOW + skew_ms;
        let key = make::key(NOW, 1);
        let resubmit = make::submit(key, make::job("j", 1));
        assert!(is_new(&commit(&mut state, start_ms, resubmit.clone())));
        let duplicate = CommandResult::Submitted {
            job: JobId(1),
            duplicate: true,
        };

        // Other jobs are submitted meanwhile, one per minute.
        for minute in 1..14 {
            let elapsed_ms = minute * 60_000;
            let at_ms = start_ms + elapsed_ms;
            assert!(is_new(&submit(&mut state, at_ms, NOW + elapsed_ms)));
            if elapsed_ms < KEY_WINDOW_MS {
                assert_eq!(commit(&mut state, at_ms, resubmit.clone()), duplicate);
            }
        }

        let late = commit(&mut state, start_ms + 2 * KEY_WINDOW_MS, resubmit);
        assert!(
            matches!(late, CommandResult::Rejected(Rejection::KeyExpired(_))),
            "{late:?}"
        );
        // Some of the 14 keys have been evicted.
        assert!(state.submissions.len() < 14);
    }
}

/// A leader of an older version with a fast clock can leave state time a day ahead.
#[test]
fn state_time_recovers_from_jump_of_one_day() {
    let mut state = state_with_node(SKEW_TOLERANT_VERSION - 1);
    let mut spec = make::job("limited", 1);
    spec.time_limit_ms = 2 * DAY;
    let submission = make::submit(make::key(NOW, SPARE_KEY), spec);
    assert!(is_new(&commit(&mut state, NOW, submission)));
    commit(&mut state, NOW, make::start(1, &[0]));
    let started = state.jobs[&JobId(1)].attempt.as_ref().unwrap().started_ms;
    assert_eq!(started, NOW);

    // After three seconds under a leader that is a day ahead, keys from correct clocks look expired.
    assert!(is_new(&submit(&mut state, NOW + DAY, NOW + DAY)));
    let refused = submit(&mut state, NOW + 3_000, NOW + 3_000);
    assert!(matches!(
        refused,
        CommandResult::Rejected(Rejection::KeyExpired(_))
    ));

    // An upgrade and a correction make them valid again.
    let upgrade = Command::SetClusterVersion {
        version: SKEW_TOLERANT_VERSION,
    };
    commit(&mut state, NOW + 4_000, upgrade);
    let now_ms = NOW + 5_000;
    commit(&mut state, now_ms, Command::SetTime { now_ms });
    assert_eq!(state.time_ms, now_ms);
    assert!(is_new(&submit(&mut state, now_ms + 1, now_ms + 1)));

    // The jump does not count towards the job's time limit.
    let attempt = state.jobs[&JobId(1)].attempt.as_ref().unwrap();
    assert_eq!(attempt.started_ms, NOW);
    let expire = Command::ExpireAttempt {
        job: JobId(1),
        epoch: Epoch(1),
    };
    let early = commit(&mut state, NOW + DAY + HOUR, expire.clone());
    assert_eq!(
        early,
        CommandResult::Rejected(Rejection::NotExpired(JobId(1)))
    );
    let due = commit(&mut state, NOW + 2 * DAY, expire);
    assert_eq!(due, CommandResult::Done);
}

#[test]
fn time_correction_preserves_remaining_backoff() {
    let mut state = state_with_node(SKEW_TOLERANT_VERSION);
    let mut spec = make::job("fails", 1);
    spec.restart.max_restarts = 3;
    spec.restart.backoff_ms = 20_000;
    commit(
        &mut state,
        NOW,
        make::submit(make::key(NOW, SPARE_KEY), spec),
    );
    // The first restart is immediate, so it takes two failures to get a back-off.
    for epoch in 1..=2 {
        commit(&mut state, NOW, make::start(epoch, &[0]));
        let key = berth_fixtures::task_key(JobId(1), epoch, 0);
        let exit = make::exit(1, NOW);
        let tasks = vec![(key, TaskInventory::Ended(exit))];
        let node = NodeId(1);
        commit(&mut state, NOW, Command::RecordTasks { node, tasks });
    }

    let backoff_left_ms = |state: &State| state.jobs[&JobId(1)].not_before_ms - state.time_ms;
    assert_eq!(backoff_left_ms(&state), 20_000);
    for now_ms in [NOW + DAY, NOW + HOUR, NOW - DAY, NOW] {
        commit(&mut state, STALE_STAMP, Command::SetTime { now_ms });
        assert_eq!((backoff_left_ms(&state), state.time_ms), (20_000, now_ms));
    }

    // A correction to an implausibly early time is rejected.
    let now_ms = MIN_VALID_TIME_MS - 1;
    let result = commit(&mut state, STALE_STAMP, Command::SetTime { now_ms });
    assert_eq!(result, CommandResult::Rejected(Rejection::BadTime(now_ms)));
}

#[test]
fn recorded_times_survive_master_outage_of_one_day() {
    let mut state = state_with_node(QUEUE_LIMITS_SINCE);
    let mut spec = make::job("limited", 1);
    spec.time_limit_ms = HOUR;
    commit(
        &mut state,
        NOW,
        make::submit(make::key(NOW, SPARE_KEY), spec),
    );
    commit(&mut state, NOW, make::start(1, &[0]));
    assert!(is_new(&submit(&mut state, NOW + 1, NOW + 1)));

    let now_ms = NOW + 1 + DAY;
    commit(&mut state, STALE_STAMP, Command::SetTime { now_ms });
    let running = &state.jobs[&JobId(1)];
    let waiting = &state.jobs[&JobId(2)];
    assert_eq!((running.submitted_ms, waiting.submitted_ms), (NOW, NOW + 1));
    assert_eq!(running.attempt.as_ref().unwrap().started_ms, NOW);
    // The outage does not count towards the time limit.
    assert_eq!(running.deadline_ms(), Some(NOW + DAY + HOUR));

    // The jump turns out to be a clock error rather than an outage, and is reverted.
    assert!(is_new(&submit(&mut state, now_ms + 5, now_ms + 5)));
    commit(
        &mut state,
        STALE_STAMP,
        Command::SetTime { now_ms: NOW + 6 },
    );
    let submitted = state.jobs.values().map(|job| job.submitted_ms);
    assert_eq!(Vec::from_iter(submitted), [NOW, NOW + 1, NOW + 6]);
    assert_eq!(state.jobs[&JobId(1)].deadline_ms(), Some(NOW + HOUR));
}

#[test]
fn correction_shifts_the_timers_of_regrouping_and_borrowing() {
    for (version, now_ms, expected_ms) in [
        (RELEASE_0_5, NOW + HOUR, NOW + HOUR),
        (RELEASE_0_5, NOW - HOUR, NOW - HOUR),
        // Older versions leave these timers alone.
        (RELEASE_0_5 - 1, NOW + HOUR, NOW),
    ] {
        let mut state = state_with_node(version);
        assert!(is_new(&submit(&mut state, NOW, NOW)));
        commit(&mut state, NOW, make::start(1, &[0]));
        let job = Arc::make_mut(state.jobs.get_mut(&JobId(1)).unwrap());
        job.borrowed.get_or_insert_default().since_ms = NOW;
        let attempt = job.attempt.as_mut().unwrap();
        let generation = attempt.generation.get_or_insert_default();
        generation.members = vec![Rank(0)];
        generation.since_ms = NOW;
        generation.joining_ms = NOW;

        // This bypasses `commit`, since a job that was edited by hand need not satisfy the invariants.
        let correction = make::entry(NOW, vec![Command::SetTime { now_ms }]);
        assert_eq!(
            apply(&mut state, 1, &correction).results,
            [CommandResult::Done]
        );
        let job = &state.jobs[&JobId(1)];
        assert_eq!(job.borrowed.as_ref().unwrap().since_ms, expected_ms);
        let generation = job.generation().unwrap();
        assert_eq!(generation.since_ms, expected_ms);
        assert_eq!(generation.joining_ms, expected_ms);
    }
}
