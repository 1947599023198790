//! Tests of standbys and their memory limit.

use std::sync::Arc;

use berth_agent_core::{AgentConfig, AgentEffect, AgentInput, EnabledHooks};
use berth_agent_protocol::{StandbyOrder, TaskEvent};
use berth_types::{JobId, MembershipReport, TaskKey};

use crate::harness::{TestAgent, events, key, launch};

const MIB: u64 = 1 << 20;

fn unplanned(job: u64) -> StandbyOrder {
    StandbyOrder {
        launch: launch(key(job, 1, 0)),
        imports: Some(Arc::default()),
        is_planned: false,
    }
}

fn planned(job: u64) -> StandbyOrder {
    StandbyOrder {
        is_planned: true,
        ..unplanned(job)
    }
}

/// Returns the key of the standby that was started, if any, and whether it has a process.
fn order_standby(agent: &mut TestAgent, order: StandbyOrder) -> Option<(TaskKey, bool)> {
    let effects = agent.send(|directive| {
        directive.knows_resizing = true;
        directive.standbys.push(order);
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
    // The default limit is 1 GiB, and a new standby is assumed to need 400 MiB.
    let mut agent = TestAgent::connected();
    let (spare, _) = order_standby(&mut agent, unplanned(1)).unwrap();
    let effects = agent.step(AgentInput::Standby {
        key: spare,
        result: Ok(900 * MIB),
    });
    assert!(events(&effects).any(|event| *event == TaskEvent::Standbys(vec![JobId(1)])));

    // Job 1 already has a standby, and job 2's does not fit.
    assert_eq!(order_standby(&mut agent, unplanned(1)), None);
    assert_eq!(order_standby(&mut agent, unplanned(2)), None);

    // A planned standby takes job 1's place.
    let (key, has_process) = order_standby(&mut agent, planned(3)).unwrap();
    assert!(has_process);
    assert!(agent.core.standby_status(JobId(1)).unwrap().is_err());

    // A standby is ended if its measured memory exceeds the limit.
    let result = Ok(2_000 * MIB);
    let effects = agent.step(AgentInput::Standby { key, result });
    assert!(effects.contains(&AgentEffect::EndStandby { key }));
    let reason = agent.core.standby_status(JobId(3)).unwrap().unwrap_err();
    assert!(reason.contains("2000 MiB"), "{reason}");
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
    let (_, has_process) = order_standby(&mut agent, planned(1)).unwrap();
    assert!(!has_process);
}

#[test]
fn older_leader_gets_no_resizing_events() {
    let mut agent = TestAgent::connected();
    agent.run(key(1, 1, 0));
    let membership = MembershipReport::default();
    let is_membership = |event: &TaskEvent| matches!(event, TaskEvent::Membership(..));
    let effects = agent.step(AgentInput::Membership(key(1, 1, 0), membership));
    assert!(!events(&effects).any(is_membership));
    let effects = agent.send(|directive| directive.knows_resizing = true);
    assert!(events(&effects).any(is_membership));
}
