//! Simulations that start with jobs already running.

use berth_types::{GpuShare, MILLI, NodeId, Rank, TaskPlacement};
use berth_world::workload_sim::WarmStart;

use super::fixtures::{StrictFifo, cluster, job, run_sim, sim_config, times};

fn placement_on(node: u32) -> Vec<TaskPlacement> {
    vec![TaskPlacement {
        rank: Rank(0),
        group: 0,
        node: NodeId(node),
        gpus: vec![GpuShare {
            gpu: 0,
            milligpu: MILLI,
        }],
        slice_milligpu: 0,
    }]
}

#[test]
fn running_jobs_keep_their_placement_and_pending_jobs_follow() {
    let jobs = vec![
        job("waits", 10, 1_000, 5),
        job("runs", 20, 1_000, 70),
        job("runs too", 30, 1_000, 50),
        job("new", 120, 1_000, 5),
    ];
    let mut config = sim_config(cluster(&[1, 1]), jobs);
    let initial = WarmStart {
        at_ms: 100,
        running: vec![(1, placement_on(1)), (2, placement_on(2))],
        drained: Vec::new(),
    };
    config.warm_start = Some(initial);
    config.timeline = true;
    let result = run_sim(&config, &mut StrictFifo).unwrap();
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
        result
            .timeline
            .iter()
            .find(|span| span.job == job)
            .unwrap()
            .node
    };
    assert_eq!((node_of(1), node_of(2)), (0, 1));
}

#[test]
fn drained_node_finishes_its_jobs_and_takes_no_new_ones() {
    let jobs = vec![
        job("waits", 10, 1_000, 5),
        job("runs", 20, 1_000, 70),
        job("runs too", 30, 1_000, 50),
    ];
    let mut config = sim_config(cluster(&[1, 1]), jobs);
    config.warm_start = Some(WarmStart {
        at_ms: 100,
        running: vec![(1, placement_on(1)), (2, placement_on(2))],
        drained: vec!["n1".to_owned()],
    });
    let result = run_sim(&config, &mut StrictFifo).unwrap();
    assert_eq!(
        times(&result),
        [
            (Some(170), Some(175)),
            (Some(100), Some(170)),
            (Some(100), Some(150)),
        ]
    );
}
