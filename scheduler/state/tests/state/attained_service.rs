//! Tests of attained service: the GPU time that a job has received, which policies rank by.

use std::sync::Arc;

use berth_state::apply::apply;
use berth_state::command::CLUSTER_VERSION;
use berth_state::{Command, State};
use berth_types::{Epoch, JobId, NodeId, Rank, TaskExit, TaskInventory, TaskKey};

use crate::make;

/// Returns the attained GPU-milliseconds of a two-GPU job after ten seconds on a node whose clock lags by `lag_ms`.
fn attained_after_ten_seconds(cluster_version: u32, lag_ms: u64) -> u64 {
    let mut state = State {
        cluster_version,
        ..State::new()
    };
    let mut commit = |at_ms: u64, command: Command| {
        apply(&mut state, at_ms, &make::entry(at_ms, vec![command]));
        state.check().expect("it holds");
        state.job(JobId(1)).map(|job| job.attained_gpu_ms)
    };
    let spec = Arc::new(make::node("n1", 2));
    let incarnation = 1;
    commit(50_000, Command::RegisterNode { spec, incarnation });
    let mut job = make::job("j", 1);
    job.groups[0].resources.milligpu = 2_000;
    job.restart.max_restarts = 1;
    commit(50_000, make::submit(make::key(50_000, 1), job));
    commit(50_000, make::start(1, &[0, 1]));
    let key = TaskKey {
        job: JobId(1),
        epoch: Epoch(1),
        rank: Rank(0),
    };
    let exit = TaskExit {
        code: 1,
        at_ms: 60_000 - lag_ms,
        reason: String::new(),
        node_fault: false,
        usage: None,
    };
    let tasks = vec![(key, TaskInventory::Ended(exit))];
    let node = NodeId(1);
    let attained = commit(60_000, Command::RecordTasks { node, tasks });
    attained.expect("it restarts")
}

#[test]
fn attained_service_ignores_node_clock_skew() {
    for lag_ms in [0, 30_000] {
        let attained = attained_after_ten_seconds(CLUSTER_VERSION, lag_ms);
        assert_eq!(attained, 20_000, "{lag_ms} ms behind");
    }
    assert_eq!(
        attained_after_ten_seconds(4, 30_000),
        0,
        "as older masters count"
    );
}
