//! Rules about long times and older hosts, which the chaos simulation does not reach.

use berth_agent_protocol::step::{Ended, FromHost, ToHost};
use berth_step::engine::{Closed, Effect, Input, NotBegun, Notice, OnFailure, Spec, Step};
use berth_step::host::{self, GUARDED_AWAY_MS, Host, SPOOL_BYTES};
use berth_step::link::{self, Link, Request};
use berth_step::{GRACE_MS, KILL, TERM};
use berth_types::{ApiError, ErrorKind, StepExit};

const DAY_MS: u64 = 86_400_000;

/// A running host whose caller's connection has closed.
fn cut_off(guarded: bool, limit_ms: u64) -> Host {
    let mut host = Host::new(0);
    for message in [
        ToHost::Resume { taken: 0, guarded },
        ToHost::Begin((), limit_ms),
        ToHost::Left,
    ] {
        host.step(0, host::Input::Message(message));
    }
    host.step::<()>(0, host::Input::Disconnected);
    host
}

/// The first thing that the host does by itself, and when.
fn first_act(host: &mut Host, until_ms: u64, has_leader: bool) -> Option<(u64, host::Effect<()>)> {
    loop {
        let now_ms = host.due_ms().filter(|due| *due <= until_ms)?;
        if let Some(effect) = host.step(now_ms, host::Input::Tick { has_leader }).pop() {
            return Some((now_ms, effect));
        }
    }
}

#[test]
fn a_caller_s_absence_counts_only_while_there_is_a_leader() {
    let mut host = cut_off(true, 0);
    assert_eq!(first_act(&mut host, DAY_MS, false), None);
    assert_eq!(
        first_act(&mut host, 2 * DAY_MS, true),
        Some((DAY_MS + GUARDED_AWAY_MS, host::Effect::Stop))
    );
    assert_eq!(
        first_act(&mut cut_off(false, 0), DAY_MS, true),
        Some((5_000, host::Effect::Stop))
    );
}

#[test]
fn the_time_limit_holds_without_masters_and_the_end_waits_for_the_caller() {
    let mut host = cut_off(true, 60_000);
    assert_eq!(
        first_act(&mut host, DAY_MS, false),
        Some((60_000, host::Effect::Stop))
    );
    assert_eq!(
        first_act(&mut host, DAY_MS, false),
        Some((60_000 + GRACE_MS, host::Effect::Signal(KILL)))
    );
    host.step::<()>(100_000, host::Input::Exited(137, String::new()));
    assert_eq!(first_act(&mut host, DAY_MS, false), None);
    let resume = host::Input::Message(Link::<()>::default().resume());
    let ended = Ended {
        code: 137,
        timed_out: true,
        ..Ended::default()
    };
    assert_eq!(
        host.step(DAY_MS, resume).pop(),
        Some(host::Effect::Send(FromHost::Ended(ended)))
    );
}

#[test]
fn output_for_an_absent_caller_is_bounded_and_dropped_when_it_is_dead() {
    let (mut host, mut bytes) = (cut_off(true, 0), 0);
    while host.has_room() && bytes < 2 * SPOOL_BYTES {
        host.step::<()>(0, host::Input::Printed(vec![0; 100], false));
        bytes += 100;
    }
    assert!(
        (SPOOL_BYTES * 99 / 100..=SPOOL_BYTES).contains(&bytes),
        "{bytes}"
    );
    assert_eq!(
        host.step::<()>(0, host::Input::Message(ToHost::Abandon)),
        [host::Effect::Stop]
    );
    assert!(host.has_room());
}

#[test]
fn only_an_answer_ends_a_link() {
    for (kind, reason, at_first, later) in [
        (ErrorKind::Unavailable, "NODE_UNREACHABLE", true, true),
        (ErrorKind::Internal, "RPC_FAILED", true, true),
        (ErrorKind::Unavailable, "NODE_FAILED", true, false),
        (ErrorKind::NotFound, "JOB_NOT_FOUND", true, false),
        (ErrorKind::NotFound, "NO_SUCH_TARGET", false, false),
        (ErrorKind::FailedPrecondition, "NOT_RUNNING", false, false),
    ] {
        let (mut link, error) = (Link::<()>::default(), ApiError::new(kind, reason, "", ""));
        link.on_message(FromHost::Ready {
            typed: 0,
            begun: true,
            signals: Some(0),
        });
        assert!(link.on_broken(0, None, true) && link.on_broken(DAY_MS, None, true));
        assert_eq!(
            [1, 2].map(|days| link.on_broken(days * DAY_MS, Some(&error), true)),
            [at_first, later],
            "{reason}"
        );
    }
}

#[test]
fn an_older_host_gets_no_signal_twice() {
    let (mut link, ready) = (
        Link::<()>::default(),
        FromHost::Ready {
            typed: 0,
            begun: true,
            signals: None,
        },
    );
    link.on_message(ready.clone());
    link.on_request(Request::Signal(10));
    link.on_broken(0, None, true);
    link.on_request(Request::Signal(12));
    assert_eq!(
        link.on_message(ready),
        [link::Effect::Send(ToHost::Signal(12))]
    );
}

fn placing(spec: Spec) -> Step {
    let spec = Spec {
        hosts_by_rank: vec![0, 1],
        ..spec
    };
    let mut step = Step::new(
        0,
        spec,
        Box::new(|busy| busy.is_empty().then(|| vec![0, 1])),
    );
    assert_eq!(step.step(0, Input::Tick), [Effect::Open(vec![0, 1])]);
    step
}

fn running(spec: Spec, keeps_time: bool) -> Step {
    let mut step = placing(spec);
    assert_eq!(step.step(0, Input::Ready(0, true)), []);
    assert_eq!(
        step.step(0, Input::Ready(1, keeps_time)),
        [Effect::RecordBegin]
    );
    assert_eq!(
        step.step(0, Input::BeginRecorded(Ok(4))),
        [Effect::Begin(4)]
    );
    step
}

fn ended(host: usize, code: i32) -> Input {
    Input::Closed(
        host,
        Closed::Ended(Ended {
            code,
            ..Ended::default()
        }),
    )
}

#[test]
fn a_step_gets_all_its_hosts_or_none() {
    for (patience_ms, then) in [
        (None, Effect::Tell(Notice::Waiting)),
        (Some(0), Effect::Finish(Err(NotBegun::Busy))),
    ] {
        let mut step = placing(Spec {
            patience_ms,
            ..Spec::default()
        });
        assert_eq!(
            step.step(0, Input::Closed(1, Closed::Busy)),
            [Effect::Cancel]
        );
        assert_eq!(step.step(0, ended(0, 143)), [then]);
    }
}

#[test]
fn a_failure_stops_the_others_as_the_spec_says() {
    for (on_failure, stops, code) in [
        (OnFailure::Continue, false, 9),
        (OnFailure::Stop, true, 9),
        (OnFailure::StopWithIt, true, 3),
    ] {
        let mut step = running(
            Spec {
                on_failure,
                ..Spec::default()
            },
            true,
        );
        assert_eq!(
            step.step(0, ended(0, 3)).contains(&Effect::Signal(TERM)),
            stops
        );
        assert_eq!(
            step.step(0, ended(1, 9)).pop(),
            Some(Effect::RecordEnd(StepExit::of_code(code)))
        );
    }
}

#[test]
fn the_caller_enforces_the_time_limit_only_for_older_hosts() {
    let spec = Spec {
        time_limit_ms: 60_000,
        ..Spec::default()
    };
    assert_eq!(running(spec.clone(), true).due_ms(), None);
    let effects = running(spec, false).step(60_000, Input::Tick);
    assert!(
        effects.contains(&Effect::Tell(Notice::TimedOut))
            && effects.contains(&Effect::Signal(TERM))
    );
}
