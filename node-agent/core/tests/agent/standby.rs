//! Tests of standbys and their memory limit.

use std::sync::Arc;

use berth_agent_core::{AgentConfig, AgentEffect, AgentInput, EnabledHooks};
use berth_agent_protocol::{StandbyOrder, TaskEvent};
use berth_types::{JobId, TaskKey};

use crate::harness::{TestAgent, events, key, launch};

const MIB: u64 = 1 << 20;

/// Returns the key of the standby that was started, if any, and whether it has a process.
fn order_standby(agent: &mut TestAgent, job: u64, is_planned: bool) -> Option<(TaskKey, bool)> {
    let effects = agent.send(|directive| {
        let launch = launch(key(job, 1, 0));
        let imports = Some(Arc::default());
        directive.knows_resizing = true;
        directive.standbys.push(StandbyOrder {
            launch,
            imports,
            is_planned,
        });
    });
    effects.iter().find_map(|effect| match effect {
        AgentEffect::StartStandby {
            key, has_process, ..
        } => Some((*key, *has_process)),
        _ => None,
    })
}

#[test]
fn planned_standby_evicts_unplanned_within_memory_limit() {
    let mut agent = TestAgent::connected();
    let (spare, _) = order_standby(&mut agent, 1, false).unwrap();
    let effects = agent.step(AgentInput::Standby {
        key: spare,
        result: Ok(900 * MIB),
    });
    assert!(events(&effects).any(|event| *event == TaskEvent::Standbys(vec![JobId(1)])));
    assert_eq!(order_standby(&mut agent, 1, false), None, "it has one");
    assert_eq!(order_standby(&mut agent, 2, false), None, "no room");
    let (planned, has_process) = order_standby(&mut agent, 3, true).unwrap();
    assert!(has_process && agent.core.standby_status(JobId(1)).unwrap().is_err());
    let effects = agent.step(AgentInput::Standby {
        key: planned,
        result: Ok(2_000 * MIB),
    });
    assert!(effects.contains(&AgentEffect::EndStandby { key: planned }));
    assert!(
        agent
            .core
            .standby_status(JobId(3))
            .unwrap()
            .unwrap_err()
            .contains("2000 MiB")
    );
    assert_eq!(agent.core.standby_bytes(), 0);
}

#[test]
fn standby_only_fetches_files_before_prolog() {
    let hooks = EnabledHooks {
        prolog: true,
        epilog: false,
    };
    let mut agent = TestAgent::with_config(AgentConfig {
        hooks,
        ..AgentConfig::default()
    });
    assert_eq!(
        order_standby(&mut agent, 1, true).map(|(_, has_process)| has_process),
        Some(false)
    );
}

#[test]
fn older_leader_gets_no_resizing_events() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 1, 0));
    let membership = berth_types::MembershipReport::default();
    let is_membership = |event: &TaskEvent| matches!(event, TaskEvent::Membership(..));
    assert!(
        !events(&agent.step(AgentInput::Membership(key(1, 1, 0), membership))).any(is_membership)
    );
    assert!(events(&agent.send(|directive| directive.knows_resizing = true)).any(is_membership));
}
