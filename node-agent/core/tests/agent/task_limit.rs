//! A node with thousands of tasks.

use crate::harness::{Bench, events, exit, key, launch, spawned, states};
use berth_agent_core::{AgentConfig, Effect};
use berth_agent_protocol::MAX_TASKS;
use berth_types::job::MAX_WORKERS;
use berth_types::{TaskInventory, TaskKey};

fn prepared(effects: &[Effect]) -> Vec<TaskKey> {
    let started = |effect: &Effect| match effect {
        Effect::Prepare { launch } => Some(launch.key),
        _ => None,
    };
    effects.iter().filter_map(started).collect()
}

#[test]
fn the_largest_job_fits_one_node_twice() {
    let mut node = Bench::connected();
    for job in [1, 2] {
        let keys: Vec<TaskKey> = (0..MAX_WORKERS).map(|rank| key(job, 1, rank)).collect();
        let told = node.direct(|d| d.launch.extend(keys.iter().copied().map(launch)));
        assert_eq!(prepared(&told), keys, "all start, in order");
    }
    assert_eq!(node.core.held(), MAX_TASKS as usize);
}

/// Its job would wait for ever for a task that nobody starts.
#[test]
fn a_task_too_many_is_refused_aloud_and_has_its_turn_later() {
    let config = AgentConfig {
        max_tasks: 2,
        ..AgentConfig::default()
    };
    let mut node = Bench::with(config);
    let keys = [key(1, 1, 0), key(1, 1, 1), key(1, 1, 2)];
    let told = node.direct(|d| d.launch.extend(keys.map(launch)));
    assert_eq!(prepared(&told), keys[..2]);
    let [(refused, TaskInventory::Ended(end))] = &states(&told)[..] else {
        panic!("{:?}", events(&told).collect::<Vec<_>>())
    };
    assert!(*refused == keys[2] && end.node_fault && end.code == -1);
    assert!(end.reason.contains("already holds 2 tasks"), "{end:?}");
    node.prepared(keys[0]);
    node.step(spawned(keys[0]));
    node.step(exit(keys[0], 0));
    node.direct(|d| d.forget.push(keys[0]));
    let next = key(2, 1, 0);
    let told = node.direct(|d| d.launch.push(launch(next)));
    assert_eq!(prepared(&told), [next]);
}
