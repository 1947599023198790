//! A candidate's way through shadow and canary.

use berth_state::apply::{CommandResult, apply};
use berth_state::{Command, PolicyOrder, State};
use berth_types::{PolicyArtifact, PolicyChange, PolicyMode, SHIPPED};

use crate::make;
use crate::script::Script;

pub(crate) fn commands() -> [(&'static str, Command); 3] {
    [
        ("ChangePolicy try", change(PolicyChange::Try("a".into()))),
        ("ChangePolicy drop", change(PolicyChange::Drop("a".into()))),
        ("AdvanceTrial", advance(300)),
    ]
}

fn change(change: PolicyChange) -> Command {
    Command::ChangePolicy(PolicyOrder {
        change,
        reason: "a try".into(),
        user: "bob".into(),
    })
}

fn advance(serial: u64) -> Command {
    Command::AdvanceTrial {
        serial,
        reason: "it does well".into(),
    }
}

/// The kinds of its events; `None` if it is refused.
fn commit(state: &mut State, command: impl FnOnce(u64) -> Command) -> Option<Vec<String>> {
    let entry = make::entry(1_000_000, vec![command(state.rollout.serial)]);
    let applied = apply(state, 1, &entry);
    assert_eq!(state.check(), Ok(()));
    (applied.results == [CommandResult::Done]).then(|| {
        applied
            .events
            .iter()
            .map(|event| event.kind.clone())
            .collect()
    })
}

/// The shipped weights are live, and `a` is in shadow.
fn on_trial() -> State {
    let mut state = Script::new().state;
    let artifact = PolicyArtifact {
        version: "a".into(),
        file: vec![1],
        ..PolicyArtifact::default()
    };
    for one in [
        PolicyChange::Mode(PolicyMode::Live),
        PolicyChange::Load(artifact),
        PolicyChange::Try("a".into()),
    ] {
        commit(&mut state, |_| change(one)).expect("it is taken");
    }
    state
}

#[test]
fn a_candidate_goes_live_in_two_steps_and_can_be_rolled_back() {
    let mut state = on_trial();
    assert_eq!(commit(&mut state, |serial| advance(serial - 1)), None);
    for (kind, decides) in [("policy.trial", SHIPPED), ("policy.changed", "a")] {
        assert_eq!(commit(&mut state, advance), Some(vec![kind.to_owned()]));
        assert_eq!(
            (&*state.rollout.stage.artifact, &state.rollout.stage.mode),
            (decides, &PolicyMode::Live)
        );
    }
    assert_eq!(commit(&mut state, advance), None);
    commit(&mut state, |_| change(PolicyChange::RollBack));
    assert_eq!(
        (&*state.rollout.stage.artifact, &state.rollout.stage.mode),
        (SHIPPED, &PolicyMode::Live)
    );
}

#[test]
fn whatever_else_is_decided_ends_the_trial() {
    for (one, mode) in [
        (PolicyChange::RollBack, PolicyMode::Live),
        (PolicyChange::Drop("a".into()), PolicyMode::Live),
        (PolicyChange::Mode(PolicyMode::Off), PolicyMode::Off),
    ] {
        let mut state = on_trial();
        let events = commit(&mut state, |_| change(one)).expect("it is taken");
        assert_eq!(events[0], "policy.dropped");
        assert_eq!(
            (&state.rollout.trial, &state.rollout.stage.mode),
            (&None, &mode)
        );
    }
}

#[test]
fn what_the_configuration_has_switched_on_is_not_rolled_back() {
    let (mut state, live) = (Script::new().state, PolicyChange::Mode(PolicyMode::Live));
    commit(&mut state, |_| {
        Command::ChangePolicy(PolicyOrder {
            change: live,
            reason: String::new(),
            user: String::new(),
        })
    });
    assert_eq!(commit(&mut state, |_| change(PolicyChange::RollBack)), None);
    assert_eq!(state.rollout.stage.mode, PolicyMode::Live);
}
