//! Models of elastic jobs and services.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use berth_planner::estimate::WorkerConfiguration;
use berth_planner::policy::{ClusterSnapshot, Policy, PolicyAction, Proposal, ProposedBundle};
use berth_types::{TimeClass, TopologyLayer};
use berth_world::workload_sim::{
    ElasticModel, ElasticProfile, JobOverhead, JobTruth, RecordedEnd, RoundSchedule, ServiceModel,
    ServiceProfile, SimRequestCounts, StepTimeModel, TraceJob,
};
use rand_chacha::ChaCha8Rng;

use super::fixtures::{NewestFirst, cluster, job, run_fifo, run_sim, sim_config, times, with_spec};

/// Twice the workers do 1.6 times the work on one node, and 1.25 times the work on two.
fn elastic_job(key: &str, submit_ms: u64, work_ms: u64, workers: RangeInclusive<u32>) -> TraceJob {
    let steps = StepTimeModel {
        compute_s: 1.0,
        intra_node_s: 0.25,
        intra_node_per_worker_s: 0.0,
        inter_node_s: 0.6,
        inter_node_per_worker_s: 0.0,
        overlap: 1.0,
    };
    let model = ElasticProfile {
        work_ms,
        end: RecordedEnd::Completed,
        reference: "a100".into(),
        steps: BTreeMap::from([("a100".to_owned(), steps)]),
        overhead: JobOverhead {
            restart_ms: 10,
            ..JobOverhead::default()
        },
        is_known: true,
    };
    let mut trace_job = with_spec(job(key, submit_ms, 1_000, 0), |spec| {
        spec.groups[0].min_workers = *workers.start();
        spec.groups[0].max_workers = *workers.end();
    });
    trace_job.truth = JobTruth::Model(Arc::new(ElasticModel(Arc::new(model))));
    trace_job
}

#[test]
fn throughput_follows_workers_and_nodes() {
    let run = |nodes: &[usize], workers| {
        let jobs = vec![elastic_job("e", 0, 1_600, workers..=workers)];
        run_fifo(&sim_config(cluster(nodes), jobs)).jobs[0].end_ms
    };
    // 1,600 ms of work at 1, 1.6 and 1.25 times the speed.
    assert_eq!(run(&[2], 1), Some(1_600));
    assert_eq!(run(&[2], 2), Some(1_000));
    assert_eq!(run(&[1, 1], 2), Some(1_280));
}

#[test]
fn gang_pays_for_each_oversubscribed_layer_it_spans() {
    // Nodes 0 and 1 share a rack, 2 is in the same pod, 3 in another one.
    let racks_and_pods = [("a", "p"), ("a", "p"), ("b", "p"), ("c", "q")];
    let run = |nodes: [usize; 2]| {
        let mut cluster = cluster(&[1; 4]);
        for (node, (rack, pod)) in cluster.nodes.iter_mut().zip(racks_and_pods) {
            node.rack = rack.to_owned();
            node.labels
                .insert(TopologyLayer::Pod.name().to_owned(), pod.to_owned());
        }
        cluster.nodes = nodes.map(|index| cluster.nodes[index].clone()).into();
        cluster.oversubscription =
            BTreeMap::from([(TopologyLayer::Rack, 2.0), (TopologyLayer::Pod, 1.5)]);
        let jobs = vec![elastic_job("e", 0, 1_600, 2..=2)];
        run_fifo(&sim_config(cluster, jobs)).jobs[0].end_ms
    };
    // The two workers halve the work to 800 ms. Synchronisation adds 60% to that within a rack, 2 x 60% across racks,
    // and 2 x 1.5 x 60% across pods.
    assert_eq!(run([0, 1]), Some(1_280));
    assert_eq!(run([0, 2]), Some(1_760));
    assert_eq!(run([0, 3]), Some(2_240));
}

/// Grows a lone job to the size that its estimate says is fastest, on a single node with two GPUs.
struct GrowingPolicy;

impl Policy for GrowingPolicy {
    fn name(&self) -> &str {
        "grower"
    }

    fn propose(&mut self, view: &ClusterSnapshot, _rng: &mut ChaCha8Rng) -> Proposal {
        let pending = view.state.pending.iter();
        let mut bundles: Vec<_> = pending.map(|key| ProposedBundle::start(key.job)).collect();
        for job in &view.state.active {
            let estimate = &view.estimates[job];
            let speed = estimate.speed.as_ref().expect("the speed is known");
            let goodput = |workers| {
                let shape = WorkerConfiguration {
                    gpu_model: "a100",
                    nodes: 1,
                    workers,
                };
                speed.goodput(&shape).expect("the model covers the a100")
            };
            assert!((goodput(2) / goodput(1) - 1.6).abs() < 1e-9);
            let attempt = view.state.jobs[job].attempt.as_ref();
            let tasks = attempt.map_or(0, |attempt| attempt.tasks.len());
            if tasks == 1 && view.state.active.len() == 1 && estimate.max_workers == 2 {
                bundles.push(ProposedBundle {
                    actions: vec![PolicyAction::Resize {
                        job: *job,
                        workers: vec![2],
                        slots: None,
                    }],
                    score: 0.0,
                    reason: "grows".into(),
                });
            }
        }
        Proposal {
            bundles,
            ..Proposal::default()
        }
    }
}

#[test]
fn resized_job_restarts_and_keeps_its_progress() {
    let jobs = vec![
        elastic_job("short", 0, 100, 1..=1),
        elastic_job("grows", 0, 1_000, 1..=2),
        elastic_job("late", 5_000, 10, 1..=1),
    ];
    let mut config = sim_config(cluster(&[2]), jobs);
    config.rounds = RoundSchedule::Every { ms: 200 };
    let outcome = run_sim(&config, &mut GrowingPolicy).unwrap();
    assert_eq!(
        times(&outcome)[..2],
        [(Some(200), Some(300)), (Some(200), Some(910))],
        "200 ms with one worker, 10 ms to restart, then 800 ms of work at 1.6 times the speed"
    );
    // The ledger counts milli-GPU milliseconds.
    assert_eq!(outcome.jobs[1].ledger[TimeClass::Startup], 2_000 * 10);
}

#[test]
fn service_runs_for_its_lifetime_and_counts_unserved_requests() {
    let service = ServiceProfile {
        lifetime_ms: 10_000,
        load: vec![(0, 10.0), (4_000, 30.0)],
        worker_rps: 20.0,
        warm_up_ms: 1_000,
    };
    let mut web_job = job("web", 1_000, 1_000, 0);
    web_job.truth = JobTruth::Model(Arc::new(ServiceModel(Arc::new(service))));
    let jobs = vec![web_job, job("train", 7_000, 1_000, 2_000)];
    let outcome = run_sim(&sim_config(cluster(&[1]), jobs), &mut NewestFirst).unwrap();
    let web = &outcome.jobs[0];
    assert_eq!((web.end_ms, web.restarts), (Some(11_000), 1));
    // The load is 10 requests/s for 4 s, then 30/s for 6 s, of which 20/s are served. The replica warms up from 1 to 2
    // s and from 9 to 10 s, and is evicted from 7 to 9 s.
    let received = 10.0 * 4.0 + 30.0 * 6.0;
    let served = 10.0 * 3.0 + 20.0 * (2.0 + 1.0);
    assert_eq!(web.requests, Some(SimRequestCounts { received, served }));
    assert_eq!(web.ledger[TimeClass::Productive], 1_000 * 6_000);
    assert_eq!(web.ledger[TimeClass::Startup], 1_000 * 2_000);
}
