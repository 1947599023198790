//! Tests of when `learned` migrates running jobs to better GPUs.

use berth_planner::policy::{PolicyAction, Proposal, ProposedBundle};
use berth_types::{AttemptEnd, NodeId};

use super::order::{LearnedHarness, user_job};
use super::placement::{
    BUSY_GPU, HOT_GPU, IDLE_GPU, is_placed, job_of_hours, on_model, placement_of, report_telemetry,
    run_to_completion, start, with_nodes,
};
use super::*;

/// Node indices in the cluster of `start_on_slow_gpu`.
const SLOW_NODE: u32 = 0;
const FAST_NODE: u32 = 1;

fn movable_job() -> JobSpec {
    let mut spec = job_of_hours(48, "train");
    spec.restart.change_gpu_type = true;
    spec
}

/// Starts a long job on the T4, and then frees the H100. If `is_proven`, the job's family has run on the H100 before.
fn start_on_slow_gpu(spec: JobSpec, fast_gib: u64, is_proven: bool) -> (LearnedHarness, JobId) {
    let mut harness = with_nodes(&[("t4", 16, 1), ("h100", fast_gib, 1)]);
    if is_proven {
        run_to_completion(&mut harness, on_model("h100", spec.clone()), 60);
    }
    let holder = start(
        &mut harness,
        on_model("h100", job_of_hours(1_000, "holder")),
    );
    let job = start(&mut harness, spec);
    assert_eq!(placement_of(&harness, job).node, SLOW_NODE);
    harness.cluster.end(holder);
    (harness, job)
}

/// A job on the T4 that needs only a checkpoint to move to the H100.
fn start_movable_job() -> (LearnedHarness, JobId) {
    start_on_slow_gpu(movable_job(), 80, true)
}

#[test]
fn checkpointed_job_moves_to_a_faster_model_after_failover() {
    let (mut harness, job) = start_movable_job();
    harness.advance_minutes(60);
    let placed = placement_of(&harness, job);
    assert_eq!((placed.node, placed.gpu), (SLOW_NODE, 0), "no checkpoint");

    harness.change_leader();
    harness.cluster.checkpoint(job);
    harness.advance_minutes(5);
    let placed = placement_of(&harness, job);
    assert_eq!((placed.node, placed.gpu), (FAST_NODE, 0));
    let end = &harness.cluster.state.jobs[&job].past[0].end;
    let AttemptEnd::Evicted { reason, .. } = end else {
        panic!("the job was not evicted: {end:?}");
    };
    assert!(reason.contains("moving to h100 GPUs"), "{reason}");

    // The job does not move again.
    harness.cluster.checkpoint(job);
    harness.advance_minutes(600);
    assert_eq!(harness.cluster.state.jobs[&job].past.len(), 1);
}

#[test]
fn job_stays_if_a_move_is_unsafe_or_not_enabled() {
    let pinned = JobSpec {
        preemptible: Some(false),
        ..movable_job()
    };
    let mut local_checkpoints = movable_job();
    local_checkpoints.checkpoint.dir = "/scratch/run".to_owned();
    for (case, spec, fast_gib, is_proven) in [
        ("checkpoints may be local", local_checkpoints, 80, true),
        ("never ran on the fast model", movable_job(), 80, false),
        ("unknown memory need", movable_job(), 8, true),
        ("not preemptible", pinned, 80, true),
        ("not opted in", job_of_hours(48, "train"), 80, true),
    ] {
        let (mut harness, job) = start_on_slow_gpu(spec, fast_gib, is_proven);
        harness.cluster.checkpoint(job);
        harness.advance_minutes(60);
        assert!(harness.cluster.state.jobs[&job].past.is_empty(), "{case}");
    }
}

#[test]
fn pending_job_gets_the_fast_gpu_before_a_running_one() {
    let (mut harness, job) = start_movable_job();
    harness.cluster.checkpoint(job);
    let pending = harness.submit(job_of_hours(100, "other"));
    harness.advance_minutes(60);
    assert_eq!(placement_of(&harness, job).node, SLOW_NODE);
    assert_eq!(placement_of(&harness, pending).node, FAST_NODE);
}

#[test]
fn job_replaces_only_its_throttled_gpu() {
    let mut harness = with_nodes(&[("h100", 80, 3)]);
    let mut spec = job_of_hours(48, "train");
    spec.groups[0].resources.milligpu = 2_000;
    let job = start(&mut harness, spec);
    let gpus = |harness: &LearnedHarness| {
        let attempt = harness.cluster.state.jobs[&job].attempt.as_ref();
        let gpus = attempt.expect("the job is placed").gpus();
        gpus.iter().map(|(_, gpu)| *gpu).collect::<Vec<_>>()
    };
    harness.cluster.checkpoint(job);
    harness.advance_minutes(60);
    assert_eq!(gpus(&harness), [0, 1]);
    for _ in 0..5 {
        report_telemetry(&mut harness, 0, &[HOT_GPU, BUSY_GPU, IDLE_GPU]);
    }
    harness.advance_minutes(5);
    assert_eq!(gpus(&harness), [1, 2]);
    let next = start(&mut harness, job_of_hours(1, "next"));
    assert_eq!(placement_of(&harness, next).gpu, 0);
}

#[test]
fn move_to_occupied_slots_restarts_nothing() {
    let mut harness = with_nodes(&[("h100", 80, 3)]);
    let job = start(&mut harness, user_job("ann", "a"));
    start(&mut harness, user_job("ann", "b"));
    harness.cluster.checkpoint(job);
    // The other job holds GPU 1, and GPU 2 is free.
    for (gpu, evictions) in [(1, 0), (2, 1)] {
        let slots = vec![lab::placement(NodeId(1), &[gpu])];
        let bundle = ProposedBundle {
            actions: vec![PolicyAction::Move { job, slots }],
            score: 0.0,
            reason: String::new(),
        };
        let proposal = Proposal {
            bundles: vec![bundle],
            ..Proposal::default()
        };
        let plan = berth_planner::plan(&harness.cluster.view(), &proposal, &PlanLimits::default());
        assert_eq!((plan.stats.evictions, plan.stats.refused), (evictions, 0));
    }
}

#[test]
fn movable_job_starts_on_a_slow_gpu_without_waiting() {
    for (checkpoints, opts_in) in [(false, true), (true, false), (true, true)] {
        let mut harness = with_nodes(&[("t4", 80, 1), ("h100", 80, 1)]);
        // Two earlier runs teach the policy the family's runtime, and whether it checkpoints.
        run_to_completion(&mut harness, job_of_hours(48, "train"), 48 * 60);
        let second = start(&mut harness, job_of_hours(48, "train"));
        if checkpoints {
            harness.cluster.checkpoint(second);
        }
        harness.advance_minutes(48 * 60);
        harness.cluster.end(second);
        harness.change_leader();
        // With the H100 taken, only a job that can move there later accepts the T4.
        start(&mut harness, job_of_hours(1, "holder"));
        let mut spec = movable_job();
        spec.restart.change_gpu_type = opts_in;
        let job = start(&mut harness, spec);
        assert_eq!(is_placed(&harness, job), checkpoints && opts_in);
    }
}

#[test]
fn job_that_fails_after_a_move_returns_to_its_previous_model() {
    for is_t4_taken in [false, true] {
        let (mut harness, job) = start_movable_job();
        harness.cluster.checkpoint(job);
        harness.advance_minutes(10);
        assert_eq!(placement_of(&harness, job).node, FAST_NODE);

        let mut holder = None;
        if is_t4_taken {
            let spec = on_model("t4", job_of_hours(1, "holder"));
            holder = Some(start(&mut harness, spec));
        }
        harness.cluster.fail(job);
        harness.advance_minutes(2);
        if let Some(holder) = holder {
            let plan = harness.plan();
            let reason = &plan.wait_reasons[&job].text;
            assert!(reason.contains("the job worked on t4"), "{reason}");
            harness.cluster.end(holder);
            harness.advance_minutes(0);
        }
        assert_eq!(placement_of(&harness, job).node, SLOW_NODE);
        // The failed move is not tried again.
        harness.cluster.checkpoint(job);
        harness.advance_minutes(600);
        assert_eq!(placement_of(&harness, job).node, SLOW_NODE);
    }
}
