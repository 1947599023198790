//! A stop for an expired lease is recorded as the node's fault, so the job is neither charged nor completed.

use berth_agent_core::{AgentEffect, AgentInput, StopSignal};
use berth_agent_protocol::LaunchTask;
use berth_types::LostNodePolicy;

use crate::harness::{TestAgent, key, launch};

fn fence_task() -> LaunchTask {
    LaunchTask {
        lost_node: LostNodePolicy::Fence,
        ..launch(key(1, 1, 0))
    }
}

/// The effects of eight seconds without a leader.
fn expire_lease(agent: &mut TestAgent) -> Vec<AgentEffect> {
    agent.step(AgentInput::Disconnected { session: 1 });
    (0..16).flat_map(|_| agent.tick(500)).collect()
}

/// The agent may die between the signal and the exit, and then only the keeper knows why the task ended.
#[test]
fn lease_expiry_signals_are_marked_as_by_node() {
    let mut agent = TestAgent::connected();
    agent.run_task(fence_task());
    let signals = expire_lease(&mut agent)
        .into_iter()
        .filter_map(|effect| match effect {
            AgentEffect::Signal {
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
fn preparing_task_ends_as_node_fault() {
    let mut agent = TestAgent::connected();
    agent.send(|d| d.launch.push(fence_task()));
    let effects = expire_lease(&mut agent);
    let is_node_fault =
        |e: &AgentEffect| matches!(e, AgentEffect::PersistExit { exit, .. } if exit.node_fault);
    assert!(effects.iter().any(is_node_fault), "{effects:?}");
}
