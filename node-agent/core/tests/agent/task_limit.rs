//! Tests of the limit on tasks per node.

use berth_agent_core::AgentConfig;
use berth_agent_protocol::MAX_TASKS;
use berth_types::TaskKey;
use berth_types::job::MAX_WORKERS;

use crate::harness::{TestAgent, exit, key, launch, prepares, reported_exit, spawned};

#[test]
fn node_holds_two_jobs_of_maximum_size() {
    let mut agent = TestAgent::connected();
    for job in [1, 2] {
        let keys: Vec<TaskKey> = (0..MAX_WORKERS).map(|rank| key(job, 1, rank)).collect();
        let effects = agent.send(|d| d.launch.extend(keys.iter().copied().map(launch)));
        assert_eq!(prepares(&effects), keys);
    }
    assert_eq!(agent.core.task_count(), MAX_TASKS as usize);
}

/// Without a report, the job would wait for ever for a task that never starts.
#[test]
fn launch_over_limit_is_reported_as_node_fault() {
    let config = AgentConfig {
        max_tasks: 2,
        ..AgentConfig::default()
    };
    let mut agent = TestAgent::with_config(config);
    let keys = [key(1, 1, 0), key(1, 1, 1), key(1, 1, 2)];
    let effects = agent.send(|d| d.launch.extend(keys.map(launch)));
    assert_eq!(prepares(&effects), keys[..2]);
    let (refused, end) = reported_exit(&effects);
    assert_eq!(refused, keys[2]);
    assert_eq!(end.code, -1);
    assert!(end.node_fault);
    assert!(end.reason.contains("already holds 2 tasks"), "{end:?}");

    // Forgetting a task frees its slot.
    agent.prepared(keys[0]);
    agent.step(spawned(keys[0]));
    agent.step(exit(keys[0], 0));
    agent.send(|d| d.forget.push(keys[0]));
    let next = key(2, 1, 0);
    let effects = agent.send_launch(launch(next));
    assert_eq!(prepares(&effects), [next]);
}
