//! Tests of attained service: the GPU time that a job has received, which policies rank by.

use berth_state::apply::apply;
use berth_state::command::CLUSTER_VERSION;
use berth_state::{Command, State};
use berth_types::{JobId, NodeId};

use crate::make;

/// Returns the attained GPU-milliseconds of a two-GPU job after ten seconds on a node whose clock lags by `lag_ms`.
fn attained_after_ten_seconds(cluster_version: u32, lag_ms: u64) -> u64 {
    let mut state = State {
        cluster_version,
        ..State::new()
    };
    let mut commit = |at_ms: u64, command: Command| {
        apply(&mut state, at_ms, &make::entry(at_ms, vec![command]));
        assert_eq!(state.check(), Ok(()));
    };
    commit(50_000, make::register(make::node("n1", 2), 1));
    let mut job = make::job("j", 1);
    job.groups[0].resources.milligpu = 2_000;
    job.restart.max_restarts = 1;
    commit(50_000, make::submit(make::key(50_000, 1), job));
    commit(50_000, make::start(1, &[0, 1]));

    // The task fails, so that the job restarts and stays in the state.
    let task = make::first_task(JobId(1));
    let exit_code = 1;
    let failure = make::task_ended(NodeId(1), task, exit_code, 60_000 - lag_ms);
    commit(60_000, failure);
    state.jobs[&JobId(1)].attained_gpu_ms
}

#[test]
fn attained_service_ignores_node_clock_skew() {
    for lag_ms in [0, 30_000] {
        let attained = attained_after_ten_seconds(CLUSTER_VERSION, lag_ms);
        assert_eq!(attained, 2 * 10_000, "{lag_ms} ms behind");
    }
    // Masters of cluster version 4 count by the node's clock, by which the task ended before it started.
    assert_eq!(attained_after_ten_seconds(4, 30_000), 0);
}
