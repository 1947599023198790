//! Simulations that start with jobs already running.

use berth_types::{NodeId, TaskPlacement};
use berth_world::workload_sim::{SimSettings, TraceJob, WarmStart};

use super::fixtures::{cluster, job, run_fifo, sim_config, times};

fn placement_on(node: u32) -> Vec<TaskPlacement> {
    vec![berth_fixtures::placement(NodeId(node), &[0])]
}

/// Starts at 100 ms with one pending job, and one running job on each of two nodes. These have 70 and 50 ms of work
/// left, so n0 is free at 170 ms and n1 at 150 ms.
fn warm_config(later_jobs: Vec<TraceJob>, drained: Vec<String>) -> SimSettings {
    let mut jobs = vec![
        job("waits", 10, 1_000, 5),
        job("runs", 20, 1_000, 70),
        job("runs too", 30, 1_000, 50),
    ];
    jobs.extend(later_jobs);
    let mut config = sim_config(cluster(&[1, 1]), jobs);
    config.warm_start = Some(WarmStart {
        at_ms: 100,
        // Jobs are given by trace index, from 0, and nodes by id, from 1.
        running: vec![(1, placement_on(1)), (2, placement_on(2))],
        drained,
    });
    config
}

#[test]
fn running_jobs_keep_their_placement_and_pending_jobs_follow() {
    let mut config = warm_config(vec![job("new", 120, 1_000, 5)], Vec::new());
    config.timeline = true;
    let result = run_fifo(&config);
    assert_eq!(
        times(&result),
        [
            (Some(150), Some(155)),
            (Some(100), Some(170)),
            (Some(100), Some(150)),
            (Some(155), Some(160)),
        ]
    );
    let node_of = |job: usize| {
        let span = result.timeline.iter().find(|span| span.job == job);
        span.unwrap().node
    };
    assert_eq!((node_of(1), node_of(2)), (0, 1));
}

#[test]
fn drained_node_finishes_its_jobs_and_takes_no_new_ones() {
    let config = warm_config(Vec::new(), vec!["n1".to_owned()]);
    let result = run_fifo(&config);
    // The pending job passes over n1, and waits for n0.
    assert_eq!(
        times(&result),
        [
            (Some(170), Some(175)),
            (Some(100), Some(170)),
            (Some(100), Some(150)),
        ]
    );
}
