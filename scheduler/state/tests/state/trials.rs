//! Tests of a candidate policy's rollout through the shadow and canary stages.

use berth_state::apply::{CommandResult, apply};
use berth_state::{Command, PolicyCommand, State};
use berth_types::{PolicyArtifact, PolicyChange, PolicyMode, SHIPPED_ARTIFACT};

use crate::make;
use crate::script::LifecycleScript;

/// Returns the samples for the golden encoding tests.
pub(crate) fn commands() -> [(&'static str, Command); 3] {
    [
        (
            "ChangePolicy try",
            change_policy(PolicyChange::Try("a".into())),
        ),
        (
            "ChangePolicy drop",
            change_policy(PolicyChange::Drop("a".into())),
        ),
        ("AdvanceTrial", advance_trial(300)),
    ]
}

fn change_policy(change: PolicyChange) -> Command {
    Command::ChangePolicy(PolicyCommand {
        change,
        reason: "a try".into(),
        user: "bob".into(),
    })
}

fn advance_trial(serial: u64) -> Command {
    Command::AdvanceTrial {
        serial,
        reason: "it does well".into(),
    }
}

/// Applies a command. Returns the kinds of its events, or `None` if it is rejected.
fn commit(state: &mut State, command: Command) -> Option<Vec<String>> {
    let applied = apply(state, 1, &make::entry(1_000_000, vec![command]));
    assert_eq!(state.check(), Ok(()));
    if applied.results != [CommandResult::Done] {
        return None;
    }
    let kinds = applied.events.iter().map(|event| event.kind.clone());
    Some(kinds.collect())
}

/// Returns a state in which the shipped weights are live and candidate `a` is in shadow mode.
fn state_with_trial() -> State {
    let mut state = LifecycleScript::new().state;
    let artifact = PolicyArtifact {
        version: "a".into(),
        file: vec![1],
        ..PolicyArtifact::default()
    };
    for change in [
        PolicyChange::Mode(PolicyMode::Live),
        PolicyChange::Load(artifact),
        PolicyChange::Try("a".into()),
    ] {
        commit(&mut state, change_policy(change)).expect("the change is accepted");
    }
    state
}

#[test]
fn candidate_goes_live_in_two_steps_and_can_be_rolled_back() {
    let mut state = state_with_trial();
    let advance = |state: &mut State| {
        let serial = state.rollout.serial;
        commit(state, advance_trial(serial))
    };
    // A decision about an earlier stage of the rollout is rejected.
    let stale_serial = state.rollout.serial - 1;
    assert_eq!(commit(&mut state, advance_trial(stale_serial)), None);

    // From shadow to canary, then from canary to live, which ends the trial.
    for (kind, live_version) in [("policy.trial", SHIPPED_ARTIFACT), ("policy.changed", "a")] {
        assert_eq!(advance(&mut state), Some(vec![kind.to_owned()]));
        assert_eq!(&*state.rollout.stage.artifact, live_version);
        assert_eq!(state.rollout.stage.mode, PolicyMode::Live);
    }
    assert_eq!(advance(&mut state), None);

    commit(&mut state, change_policy(PolicyChange::RollBack));
    assert_eq!(&*state.rollout.stage.artifact, SHIPPED_ARTIFACT);
    assert_eq!(state.rollout.stage.mode, PolicyMode::Live);
}

#[test]
fn other_policy_changes_end_trial() {
    for (change, mode) in [
        (PolicyChange::RollBack, PolicyMode::Live),
        (PolicyChange::Drop("a".into()), PolicyMode::Live),
        (PolicyChange::Mode(PolicyMode::Off), PolicyMode::Off),
    ] {
        let mut state = state_with_trial();
        let events = commit(&mut state, change_policy(change)).expect("the change is accepted");
        assert_eq!(events[0], "policy.dropped");
        assert_eq!(state.rollout.trial, None);
        assert_eq!(state.rollout.stage.mode, mode);
    }
}

#[test]
fn mode_set_by_configuration_cannot_be_rolled_back() {
    let mut state = LifecycleScript::new().state;
    let configured = PolicyCommand {
        change: PolicyChange::Mode(PolicyMode::Live),
        reason: String::new(),
        // An empty user marks a change that comes from the configuration.
        user: String::new(),
    };
    commit(&mut state, Command::ChangePolicy(configured));
    let roll_back = change_policy(PolicyChange::RollBack);
    assert_eq!(commit(&mut state, roll_back), None);
    assert_eq!(state.rollout.stage.mode, PolicyMode::Live);
}
