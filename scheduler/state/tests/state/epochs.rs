//! Tests the epoch floor, which keeps new attempts after a restore apart from those of the old cluster.

use berth_state::State;
use berth_state::apply::{CommandResult, apply};

use crate::make;

const NOW_MS: u64 = 1_000;

fn try_start(state: &mut State, epoch: u32) -> bool {
    let command = make::start(epoch, &[0]);
    let results = apply(state, 2, &make::entry(NOW_MS + 1, vec![command])).results;
    matches!(&results[..], [CommandResult::Bundles(bundles)] if bundles[0].is_ok())
}

fn state_with_job(epoch_floor: u32) -> State {
    let mut state = State::new();
    state.epoch_floor = epoch_floor;
    let node = make::register(make::node("n1", 1), 1);
    let submit = make::submit(make::key(NOW_MS, 1), make::job("j", 1));
    apply(&mut state, 1, &make::entry(NOW_MS, vec![node, submit]));
    state
}

#[test]
fn attempts_start_above_the_floor() {
    let mut state = state_with_job(1_000);
    assert!(!try_start(&mut state, 1), "epoch 1 is below the floor");
    assert!(try_start(&mut state, 1_001));
    assert_eq!(state.check(), Ok(()));
}

#[test]
fn first_epoch_is_1_without_a_floor() {
    assert!(try_start(&mut state_with_job(0), 1));
}
