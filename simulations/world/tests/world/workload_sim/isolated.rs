//! The lower bound in which each job has the cluster to itself.

use std::sync::Arc;

use berth_types::TimeClass;
use berth_world::workload_sim::{
    ElasticModel, ElasticProfile, JobOverhead, JobTruth, RecordedEnd, SimGpuModel, StepTimeModel,
    run_solo,
};

use super::fixtures::{cluster, job, sim_config, times, with_spec};

#[test]
fn jobs_do_not_wait_for_each_other_and_get_the_fastest_gpus() {
    let mut cluster = cluster(&[1, 2]);
    for gpu in &mut cluster.nodes[1].gpus {
        gpu.model = "h100".into();
    }
    cluster
        .gpu_models
        .insert("h100".into(), SimGpuModel { speed: 2.0 });
    let slow_only = with_spec(job("slow-only", 7, 1_000, 100), |spec| {
        spec.groups[0].resources.gpu_types = vec!["A100".into()];
    });
    let jobs = vec![
        job("a", 0, 2_000, 100),
        job("b", 5, 1_000, 100),
        slow_only,
        job("too-large", 9, 3_000, 100),
        job("for-ever", 9, 1_000, u64::MAX),
    ];

    let outcome = run_solo(&sim_config(cluster, jobs));
    // 100 ms of work take 50 ms on the h100s. The last two jobs can never finish.
    assert_eq!(
        times(&outcome),
        [
            (Some(0), Some(50)),
            (Some(5), Some(55)),
            (Some(7), Some(107)),
            (None, None),
            (None, None),
        ]
    );
    assert_eq!(outcome.unfinished, 2);
    assert_eq!(
        outcome.ledger()[TimeClass::Productive],
        2_000 * 50 + 1_000 * 50 + 1_000 * 100
    );
    let metrics = outcome.metrics("alone", "tiny");
    assert_eq!((metrics.completed, metrics.avg_queue_s), (3, 0.0));
}

#[test]
fn elastic_job_gets_its_fastest_worker_count() {
    // Two workers synchronise for free, further ones add cost, and a second node costs more than it gains.
    let steps = StepTimeModel {
        compute_s: 1.0,
        intra_node_s: 0.0,
        intra_node_per_worker_s: 0.5,
        inter_node_s: 9.0,
        inter_node_per_worker_s: 9.0,
        overlap: 1.0,
    };
    let model = ElasticModel(Arc::new(ElasticProfile {
        work_ms: 1_000,
        end: RecordedEnd::Completed,
        reference: "a100".into(),
        steps: [("a100".to_owned(), steps)].into(),
        overhead: JobOverhead::default(),
        is_known: false,
    }));
    let mut elastic = with_spec(job("grows", 3, 1_000, 1), |spec| {
        spec.groups[0].max_workers = 8;
    });
    elastic.truth = JobTruth::Model(Arc::new(model));
    let outcome = run_solo(&sim_config(cluster(&[4, 4]), vec![elastic]));
    // Two workers halve the 1,000 ms of work.
    assert_eq!(times(&outcome), [(Some(3), Some(503))]);
}
