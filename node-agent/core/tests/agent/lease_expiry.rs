//! A stop for an expired lease is recorded as the node's fault, so the job is neither charged nor completed.

use berth_agent_core::{AgentEffect, AgentInput, StopSignal};
use berth_agent_protocol::LaunchTask;
use berth_types::LostNodePolicy;

use crate::harness::{LEASE_MS, TestAgent, key, launch, persisted_exits};

fn fence_task() -> LaunchTask {
    LaunchTask {
        lost_node: LostNodePolicy::Fence,
        ..launch(key(1, 1, 0))
    }
}

/// The effects of a whole lease without a leader.
fn expire_lease(agent: &mut TestAgent) -> Vec<AgentEffect> {
    const TICK_MS: u64 = 500;
    agent.step(AgentInput::Disconnected { session: 1 });
    (0..LEASE_MS / TICK_MS)
        .flat_map(|_| agent.tick(TICK_MS))
        .collect()
}

/// The agent may die between the signal and the exit, and then only the keeper knows why the task ended.
#[test]
fn lease_expiry_signals_are_marked_as_by_node() {
    let mut agent = TestAgent::connected();
    agent.run_task(fence_task());
    let signals: Vec<_> = expire_lease(&mut agent)
        .into_iter()
        .filter_map(|effect| match effect {
            AgentEffect::Signal {
                signal, by_node, ..
            } => Some((signal, by_node)),
            _ => None,
        })
        .collect();
    assert_eq!(
        signals[..2],
        [(StopSignal::Term, true), (StopSignal::Kill, true)]
    );
}

#[test]
fn preparing_task_ends_as_node_fault() {
    let mut agent = TestAgent::connected();
    agent.send_launch(fence_task());
    let exits = persisted_exits(&expire_lease(&mut agent));
    assert!(exits.iter().any(|exit| exit.node_fault), "{exits:?}");
}
