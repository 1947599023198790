//! State time that is far from the clocks of those who submit, and how it is corrected.

use berth_state::apply::{CommandResult, EARLIEST_MS, Rejection, apply};
use berth_state::{Command, LogEntry};
use berth_state::{KEY_WINDOW_MS, State};
use berth_types::unreleased::TERMS_SINCE;
use berth_types::{Epoch, JobId, NodeId, Rank, TaskExit, TaskInventory, TaskKey};

use crate::make;

const NOW: u64 = 1_800_000_000_000;
const HOUR: u64 = 3_600_000;
const DAY: u64 = 24 * HOUR;

fn run(state: &mut State, at_ms: u64, command: Command) -> CommandResult {
    let entry: LogEntry = make::entry(at_ms, vec![command]);
    let result = apply(state, 1, &entry).results.remove(0);
    state.check().expect("every invariant holds");
    result
}

fn at_version(version: u32) -> State {
    let mut state = State::new();
    run(&mut state, NOW, Command::SetClusterVersion { version });
    state
}

fn with_a_node(version: u32) -> State {
    let mut state = at_version(version);
    let (spec, incarnation) = (make::node("n1", 4).into(), 1);
    run(&mut state, NOW, Command::RegisterNode { spec, incarnation });
    state
}

/// A submission whose key was drawn at this moment, by the client's clock.
fn submit(state: &mut State, at_ms: u64, drawn_ms: u64) -> CommandResult {
    let number = state.next_job;
    let command = make::submit(make::key(drawn_ms, number), make::job("j", 1));
    run(state, at_ms, command)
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
fn submissions_are_taken_whatever_the_clocks_say() {
    for ahead_ms in [0, DAY, 3 * DAY] {
        let mut state = at_version(5);
        // The cluster's time is ahead of a client's, then behind it.
        assert!(
            is_new(&submit(&mut state, NOW + ahead_ms, NOW)),
            "{ahead_ms}"
        );
        run(&mut state, NOW, Command::SetTime { now_ms: NOW });
        assert!(
            is_new(&submit(&mut state, NOW, NOW + ahead_ms)),
            "{ahead_ms}"
        );
        assert!(is_new(&submit(&mut state, NOW + 1, NOW + 1)), "{ahead_ms}");
    }
    let mut state = at_version(5);
    let far = submit(&mut state, NOW, NOW + 30 * DAY);
    assert_eq!(
        far,
        CommandResult::Rejected(Rejection::KeyFromFuture(30 * DAY))
    );
}

#[test]
fn a_key_is_remembered_for_its_time_whatever_the_clocks_say() {
    for ahead_ms in [0, DAY] {
        let mut state = at_version(5);
        let begin = NOW + ahead_ms;
        let key = make::key(NOW, 1);
        let again = make::submit(key, make::job("j", 1));
        assert!(is_new(&run(&mut state, begin, again.clone())));
        // Others come and go meanwhile, each minute.
        for minute in 1..10 {
            let passed = minute * 60_000;
            assert!(is_new(&submit(&mut state, begin + passed, NOW + passed)));
            let known = run(&mut state, begin + passed, again.clone());
            let job = JobId(1);
            assert_eq!(
                known,
                CommandResult::Submitted {
                    job,
                    duplicate: true
                }
            );
        }
        for minute in 10..14 {
            let passed = minute * 60_000;
            assert!(is_new(&submit(&mut state, begin + passed, NOW + passed)));
        }
        let late = run(&mut state, begin + 2 * KEY_WINDOW_MS, again);
        assert!(
            matches!(late, CommandResult::Rejected(Rejection::KeyExpired(_))),
            "{late:?}"
        );
        assert!(state.submissions.len() < 14);
    }
}

/// What a leader of an older version with a fast clock left behind.
#[test]
fn a_day_that_got_in_is_lived_down() {
    let mut state = with_a_node(4);
    let mut spec = make::job("limited", 1);
    spec.time_limit_ms = 2 * DAY;
    assert!(is_new(&run(
        &mut state,
        NOW,
        make::submit(make::key(NOW, 99), spec)
    )));
    run(&mut state, NOW, make::start(1, &[0]));
    let started = state.jobs[&JobId(1)].attempt.as_ref().unwrap().started_ms;
    assert_eq!(started, NOW);
    // Three seconds with a leader that is a day ahead.
    assert!(is_new(&submit(&mut state, NOW + DAY, NOW + DAY)));
    let refused = submit(&mut state, NOW + 3_000, NOW + 3_000);
    assert!(matches!(
        refused,
        CommandResult::Rejected(Rejection::KeyExpired(_))
    ));

    run(
        &mut state,
        NOW + 4_000,
        Command::SetClusterVersion { version: 5 },
    );
    let now_ms = NOW + 5_000;
    run(&mut state, now_ms, Command::SetTime { now_ms });
    assert_eq!(state.time_ms, now_ms);
    assert!(is_new(&submit(&mut state, now_ms + 1, now_ms + 1)));
    // The job has not run for a day, and its limit does not think so.
    let attempt = state.jobs[&JobId(1)].attempt.as_ref().unwrap();
    assert_eq!(attempt.started_ms, NOW);
    let expire = Command::ExpireAttempt {
        job: JobId(1),
        epoch: Epoch(1),
    };
    let early = run(&mut state, NOW + DAY + HOUR, expire.clone());
    assert_eq!(
        early,
        CommandResult::Rejected(Rejection::NotExpired(JobId(1)))
    );
    assert_eq!(run(&mut state, NOW + 2 * DAY, expire), CommandResult::Done);
}

#[test]
fn a_back_off_lasts_as_long_as_it_would_have() {
    let mut state = with_a_node(5);
    let mut spec = make::job("fails", 1);
    spec.restart.max_restarts = 3;
    spec.restart.backoff_ms = 20_000;
    run(&mut state, NOW, make::submit(make::key(NOW, 99), spec));
    for epoch in 1..=2 {
        run(&mut state, NOW, make::start(epoch, &[0]));
        let key = TaskKey {
            job: JobId(1),
            epoch: Epoch(epoch),
            rank: Rank(0),
        };
        let exit = TaskExit {
            code: 1,
            at_ms: NOW,
            reason: String::new(),
            node_fault: false,
            usage: None,
        };
        let tasks = vec![(key, TaskInventory::Ended(exit))];
        run(
            &mut state,
            NOW,
            Command::RecordTasks {
                node: NodeId(1),
                tasks,
            },
        );
    }
    let left = |state: &State| state.jobs[&JobId(1)].not_before_ms - state.time_ms;
    assert_eq!(left(&state), 20_000);
    for now_ms in [NOW + DAY, NOW + HOUR, NOW - DAY, NOW] {
        run(&mut state, 0, Command::SetTime { now_ms });
        assert_eq!((left(&state), state.time_ms), (20_000, now_ms));
    }
    let nonsense = run(
        &mut state,
        0,
        Command::SetTime {
            now_ms: EARLIEST_MS - 1,
        },
    );
    assert_eq!(
        nonsense,
        CommandResult::Rejected(Rejection::BadTime(EARLIEST_MS - 1))
    );
}

#[test]
fn what_was_recorded_stays_when_the_masters_were_down_for_a_day() {
    let mut state = with_a_node(TERMS_SINCE);
    let mut spec = make::job("limited", 1);
    spec.time_limit_ms = HOUR;
    run(&mut state, NOW, make::submit(make::key(NOW, 99), spec));
    run(&mut state, NOW, make::start(1, &[0]));
    assert!(is_new(&submit(&mut state, NOW + 1, NOW + 1)));
    let now_ms = NOW + 1 + DAY;
    run(&mut state, 0, Command::SetTime { now_ms });
    let (running, waiting) = (&state.jobs[&JobId(1)], &state.jobs[&JobId(2)]);
    assert_eq!((running.submitted_ms, waiting.submitted_ms), (NOW, NOW + 1));
    assert_eq!(running.attempt.as_ref().unwrap().started_ms, NOW);
    assert_eq!(running.deadline_ms(), Some(NOW + DAY + HOUR));
    // It was the clocks after all.
    assert!(is_new(&submit(&mut state, now_ms + 5, now_ms + 5)));
    run(&mut state, 0, Command::SetTime { now_ms: NOW + 6 });
    let submitted = state.jobs.values().map(|job| job.submitted_ms);
    assert_eq!(Vec::from_iter(submitted), [NOW, NOW + 1, NOW + 6]);
    assert_eq!(state.jobs[&JobId(1)].deadline_ms(), Some(NOW + HOUR));
}
