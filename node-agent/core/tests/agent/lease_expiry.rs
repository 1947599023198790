//! A stop for an expired lease is recorded as the node's fault, so the job is neither charged nor completed.

use berth_agent_core::{Effect, Input, StopSignal};
use berth_agent_protocol::LaunchTask;
use berth_types::LostNodeRule;

use crate::harness::{Bench, key, launch};

fn fence_task() -> LaunchTask {
    LaunchTask {
        lost_node: LostNodeRule::Fence,
        ..launch(key(1, 1, 0))
    }
}

/// The effects of eight seconds without a leader.
fn expire_lease(bench: &mut Bench) -> Vec<Effect> {
    bench.step(Input::Disconnected { session: 1 });
    (0..16).flat_map(|_| bench.tick(500)).collect()
}

/// The agent may die between the signal and the exit, and then only the keeper knows why the task ended.
#[test]
fn each_signal_tells_the_keeper_that_the_node_stops_the_task() {
    let mut bench = Bench::connected();
    bench.run_task(fence_task());
    let signals = expire_lease(&mut bench)
        .into_iter()
        .filter_map(|effect| match effect {
            Effect::Signal {
                signal, by_node, ..
            } => Some((signal, by_node)),
            _ => None,
        });
    assert_eq!(
        Vec::from_iter(signals.take(2)),
        [(StopSignal::Term, true), (StopSignal::Kill, true)]
    );
}

#[test]
fn a_task_that_is_still_being_prepared_ends_as_a_node_fault() {
    let mut bench = Bench::connected();
    bench.direct(|d| d.launch.push(fence_task()));
    let effects = expire_lease(&mut bench);
    let is_node_fault =
        |e: &Effect| matches!(e, Effect::PersistExit { exit, .. } if exit.node_fault);
    assert!(effects.iter().any(is_node_fault), "{effects:?}");
}
