//! Tests of the stepping rules of adaptive jobs, on a synthetic application with round numbers.

use std::sync::Arc;

use berth_planner::estimate::{JobEstimate, WorkerConfiguration};
use berth_planner::goodput::GradientNoise;
use berth_types::TimeClass::{Idle, Productive, Rework, Startup};
use berth_types::{GoodputLedger, JobSpec, NodeId};

use super::*;
use crate::workload_sim::behaviour::{
    AllocatedNode, JobBehaviour, JobModel, SimAllocation, SimStopReason,
};
use crate::workload_sim::trace::{JobTruth, TraceJob};

/// Two epochs of 100 and 200 units of progress. At the initial batch size, one worker makes 1 unit per second (0.5 s
/// per step, times a slowdown of 2), and two workers on one node make 2.
fn application() -> Arc<TrainingApplication> {
    let curve = |step_s: f64, synchronise_s: f64| {
        let time = MeasuredStepTime {
            step_s,
            synchronise_s,
        };
        Arc::new(StepTimeCurve::new(vec![(8, time), (64, time)]))
    };
    let profile = ThroughputProfile {
        gpu_model: "t4".into(),
        gpus_per_node: 4,
        max_nodes: 4,
        min_local_batch: 8,
        max_local_batch: 64,
        placements: [
            (vec![1], curve(0.5, 0.0)),
            (vec![2], curve(0.25, 0.05)),
            (vec![1, 1], curve(0.5, 0.3)),
        ]
        .into(),
        ..ThroughputProfile::default()
    };
    // Without gradient noise, larger batches gain nothing.
    let noiseless = GradientNoise {
        squared_norm: 1.0,
        variance: 0.0,
    };
    Arc::new(TrainingApplication {
        name: "synthetic".into(),
        epoch_ends: vec![100.0, 300.0],
        noise: vec![(16, vec![noiseless; 2]), (256, vec![noiseless; 2])],
        restart_ms: 30_000,
        estimated_restart_ms: 20_000,
        slowdown: 2.0,
        profiles: vec![Arc::new(profile)],
        ..TrainingApplication::default()
    })
}

fn adaptive() -> AdaptiveModel {
    AdaptiveModel {
        application: application(),
        tuning: BatchTuning::PerModel,
        knowledge: SpeedKnowledge::Learned,
        requested_batch: 64,
        max_workers: 16,
        free_moves: true,
    }
}

fn new_job(adaptive: AdaptiveModel) -> Box<dyn JobBehaviour> {
    let model: Arc<dyn JobModel> = Arc::new(adaptive);
    let job = TraceJob {
        key: "one".into(),
        submit_ms: 0,
        spec: Arc::new(JobSpec::default()),
        truth: JobTruth::Model(Arc::clone(&model)),
    };
    model.instantiate(&job)
}

fn gpus_on(node: NodeId, gpus: u32) -> SimAllocation {
    SimAllocation {
        workers: vec![gpus],
        nodes: vec![AllocatedNode {
            node,
            gpu_model: "t4".into(),
            speed: 1.0,
            workers: gpus,
            gpus,
        }],
        milligpu: u64::from(gpus) * 1000,
        network_slowdown: 1.0,
    }
}

fn configuration(nodes: u32, workers: u32) -> WorkerConfiguration<'static> {
    WorkerConfiguration {
        gpu_model: "t4",
        nodes,
        workers,
    }
}

fn goodput(estimate: &JobEstimate, nodes: u32, workers: u32) -> Option<f64> {
    let speed = estimate.speed.as_ref().unwrap();
    speed.goodput(&configuration(nodes, workers))
}

#[test]
fn job_finishes_inside_a_fixed_round() {
    let mut job = new_job(adaptive());
    job.on_start(&gpus_on(NodeId(1), 1), 60_000);
    assert!(job.take_estimate().unwrap().is_starting);
    for round in 2..=6 {
        assert_eq!(job.advance(round * 60_000), None);
    }
    // 30 s of loading and 300 s of training end at 390 s; the round ends at 420 s.
    let ended = job.advance(420_000).unwrap();
    assert_eq!(ended.at_ms, 390_000);
    assert_eq!(
        job.on_stop(420_000, SimStopReason::Ended),
        GoodputLedger::from([(Productive, 300_000), (Startup, 30_000), (Idle, 30_000)])
    );
}

#[test]
fn slowdown_ends_with_its_attempt() {
    let mut job = new_job(adaptive());
    job.on_start(&gpus_on(NodeId(1), 1), 0);
    job.on_speed(0.5, 0);
    job.on_stop(0, SimStopReason::NodeLost);
    job.on_start(&gpus_on(NodeId(2), 1), 60_000);
    // 30 s of loading and 300 s of training at full speed.
    assert_eq!(job.advance(900_000).unwrap().at_ms, 390_000);
}

#[test]
fn event_driven_job_finishes_at_the_same_time() {
    let mut job = new_job(adaptive());
    job.on_start(&gpus_on(NodeId(1), 1), 60_000);
    let mut due = Vec::new();
    let ended = loop {
        let at_ms = job.due_ms().unwrap();
        due.push(at_ms);
        if let Some(ended) = job.advance(at_ms) {
            break ended;
        }
    };
    assert_eq!(ended.at_ms, 390_000);
    // The ends of loading (30 s), the first epoch (100 s) and the second (200 s).
    assert_eq!(due, [90_000, 190_000, 390_000]);
}

#[test]
fn reshaping_costs_a_restart_but_moving_does_not() {
    let mut job = new_job(adaptive());
    job.on_start(&gpus_on(NodeId(1), 1), 0);
    job.advance(60_000);
    assert_eq!(
        job.on_stop(60_000, SimStopReason::Evicted),
        GoodputLedger::from([(Productive, 30_000), (Startup, 30_000)])
    );

    // Move to another node.
    job.on_start(&gpus_on(NodeId(2), 1), 60_000);
    let estimate = job.take_estimate().unwrap();
    assert_eq!((estimate.is_starting, estimate.restarts), (false, 0));
    job.advance(120_000);
    assert_eq!(
        job.on_stop(120_000, SimStopReason::Evicted),
        GoodputLedger::from([(Productive, 60_000)])
    );

    // Grow to two GPUs.
    job.on_start(&gpus_on(NodeId(2), 2), 120_000);
    let estimate = job.take_estimate().unwrap();
    assert_eq!((estimate.is_starting, estimate.restarts), (true, 1));

    // Resume in the same shape after a pause.
    job.on_stop(120_000, SimStopReason::Evicted);
    job.on_start(&gpus_on(NodeId(2), 2), 180_000);
    assert_eq!(job.take_estimate().unwrap().restarts, 2);
}

#[test]
fn node_loss_rolls_back_to_epoch_start() {
    let mut job = new_job(adaptive());
    job.on_start(&gpus_on(NodeId(1), 1), 0);
    job.advance(180_000);
    // 150 s of training: the first epoch, and 50 s of the second.
    assert_eq!(
        job.on_stop(180_000, SimStopReason::NodeLost),
        GoodputLedger::from([(Productive, 100_000), (Startup, 30_000), (Rework, 50_000)])
    );
    // The next attempt loads for 30 s, and repeats all 200 s of the second epoch.
    job.on_start(&gpus_on(NodeId(1), 1), 180_000);
    assert_eq!(job.due_ms(), Some(210_000));
    job.advance(210_000);
    assert_eq!(job.due_ms(), Some(410_000));
}

#[test]
fn observed_speed_is_published() {
    let mut job = new_job(adaptive());
    let initial = job.take_estimate().unwrap();
    assert_eq!(initial.max_workers, 1);
    assert_eq!(goodput(&initial, 1, 1), None);

    job.on_start(&gpus_on(NodeId(1), 1), 0);
    job.advance(60_000);
    let observed = job.take_estimate().unwrap();
    // The job may grow to twice its observed size.
    assert_eq!(observed.max_workers, 2);
    // Sixteen samples in half a second, and no batch is better; the slowdown is not part of the profile.
    assert!((goodput(&observed, 1, 1).unwrap() / 32.0 - 1.0).abs() < 0.03);
}

#[test]
fn oracle_speed_is_known_before_the_start() {
    let oracle = AdaptiveModel {
        knowledge: SpeedKnowledge::Oracle,
        ..adaptive()
    };
    let estimate = new_job(oracle).take_estimate().unwrap();
    let speedup = goodput(&estimate, 1, 2).unwrap() / goodput(&estimate, 1, 1).unwrap();
    assert!((speedup - 2.0).abs() < 1e-9);
    // Across two nodes, a step takes as long as on one GPU. Three workers were never measured.
    assert_eq!(goodput(&estimate, 1, 1), goodput(&estimate, 2, 2));
    assert_eq!(goodput(&estimate, 1, 3), None);
    assert_eq!(estimate.max_workers, 16);
}

#[test]
fn fixed_tuning_uses_the_requested_batch() {
    let fixed = AdaptiveModel {
        tuning: BatchTuning::Fixed,
        ..adaptive()
    };
    let estimate = new_job(fixed).take_estimate().unwrap();
    let speed = estimate.speed.as_ref().unwrap();
    // Two workers take 32 samples each: 0.25 s per step, times a slowdown of 2.
    let steps = speed.steps_per_s(&configuration(1, 2));
    assert!((steps.unwrap() - 2.0).abs() < 1e-9);
}
