//! Standbys within the node's bound on memory.

use std::sync::Arc;

use berth_agent_core::{AgentConfig, Effect, Hooks, Input};
use berth_agent_protocol::{StandbyOrder, TaskEvent};
use berth_types::{JobId, TaskKey};

use crate::harness::{Bench, events, key, launch};

const MIB: u64 = 1 << 20;

/// What is started for it, and whether that has a process.
fn order(bench: &mut Bench, job: u64, is_planned: bool) -> Option<(TaskKey, bool)> {
    let effects = bench.direct(|directive| {
        let (launch, imports) = (launch(key(job, 1, 0)), Some(Arc::default()));
        directive.knows_resizing = true;
        directive.standbys.push(StandbyOrder {
            launch,
            imports,
            is_planned,
        });
    });
    effects.iter().find_map(|effect| match effect {
        Effect::StartStandby { key, runs, .. } => Some((*key, *runs)),
        _ => None,
    })
}

#[test]
fn planned_starts_displace_those_for_failures_and_nothing_passes_the_bound() {
    let mut bench = Bench::connected();
    let (spare, _) = order(&mut bench, 1, false).unwrap();
    let effects = bench.step(Input::Standby {
        key: spare,
        result: Ok(900 * MIB),
    });
    assert!(events(&effects).any(|event| *event == TaskEvent::Standbys(vec![JobId(1)])));
    assert_eq!(order(&mut bench, 1, false), None, "it has one");
    assert_eq!(order(&mut bench, 2, false), None, "no room");
    let (planned, runs) = order(&mut bench, 3, true).unwrap();
    assert!(runs && bench.core.standby(JobId(1)).unwrap().is_err());
    let effects = bench.step(Input::Standby {
        key: planned,
        result: Ok(2_000 * MIB),
    });
    assert!(effects.contains(&Effect::EndStandby { key: planned }));
    assert!(
        bench
            .core
            .standby(JobId(3))
            .unwrap()
            .unwrap_err()
            .contains("2000 MiB")
    );
    assert_eq!(bench.core.standby_bytes(), 0);
}

#[test]
fn before_the_prolog_only_files_are_fetched() {
    let hooks = Hooks {
        prolog: true,
        epilog: false,
    };
    let mut bench = Bench::with(AgentConfig {
        hooks,
        ..AgentConfig::default()
    });
    assert_eq!(
        order(&mut bench, 1, true).map(|(_, runs)| runs),
        Some(false)
    );
}

#[test]
fn an_older_leader_hears_nothing_that_it_would_refuse() {
    let mut bench = Bench::connected();
    bench.run(key(1, 1, 0));
    let said = berth_types::Membership::default();
    let is_word = |event: &TaskEvent| matches!(event, TaskEvent::Membership(..));
    assert!(!events(&bench.step(Input::Membership(key(1, 1, 0), said))).any(is_word));
    assert!(events(&bench.direct(|directive| directive.knows_resizing = true)).any(is_word));
}
