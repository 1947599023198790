//! Jobs wait, run, end and are refused at the times that follow from their durations.

use berth_types::{FinalOutcome, JobSpec, TimeClass};
use berth_world::workload_sim::{RecordedEnd, WorkloadSimError};

use super::fixtures::{
    NewestFirst, StrictFifo, cluster, job, run_fifo, run_sim, sim_config, times, with_end,
    with_spec,
};

#[test]
fn jobs_that_do_not_fit_together_run_in_sequence() {
    let jobs = vec![
        job("a", 0, 2_000, 100),
        job("b", 10, 1_000, 50),
        job("c", 20, 1_000, 30),
        job("d", 500, 2_000, 5),
    ];
    let outcome = run_fifo(&sim_config(cluster(&[2]), jobs));
    assert_eq!(
        times(&outcome),
        [
            (Some(0), Some(100)),
            (Some(100), Some(150)),
            (Some(100), Some(130)),
            (Some(500), Some(505))
        ]
    );
    let metrics = outcome.metrics("queue", "small");
    assert_eq!((metrics.jobs, metrics.completed), (4, 4));
    assert_eq!(metrics.makespan_s, 0.505);
    // b waits 90 ms and c 80 ms, averaged over four jobs.
    assert_eq!(metrics.avg_queue_s, 0.0425);
    let allocated = 2_000 * 100 + 1_000 * 50 + 1_000 * 30 + 2_000 * 5;
    assert_eq!(outcome.ledger().total(), allocated);
    assert_eq!(outcome.ledger()[TimeClass::Productive], allocated);
    assert_eq!(
        metrics.gpu_utilisation,
        allocated as f64 / (505.0 * 2_000.0)
    );
}

#[test]
fn job_outcomes_match_the_trace() {
    let failing = with_end(job("fails", 0, 1_000, 10), RecordedEnd::Failed);
    let jobs = vec![
        with_spec(failing, |spec| spec.restart.max_restarts = 0),
        with_end(job("is-cancelled", 0, 1_000, 20), RecordedEnd::Cancelled),
        job("takes-no-time", 0, 1_000, 0),
        with_spec(job("is-too-slow", 0, 1_000, 90), |spec| {
            spec.time_limit_ms = 30
        }),
    ];
    let outcome = run_fifo(&sim_config(cluster(&[4]), jobs));
    let ends: Vec<_> = outcome
        .jobs
        .iter()
        .map(|job| (job.outcome, job.end_ms))
        .collect();
    assert_eq!(
        ends,
        [
            (Some(FinalOutcome::Failed { code: 1 }), Some(10)),
            (Some(FinalOutcome::Cancelled), Some(20)),
            (Some(FinalOutcome::Completed), Some(0)),
            (Some(FinalOutcome::TimedOut), Some(30)),
        ]
    );
}

#[test]
fn failed_job_restarts_at_once_and_then_with_backoff() {
    let failing = with_end(job("fails", 0, 1_000, 10), RecordedEnd::Failed);
    let jobs = vec![with_spec(failing, |spec| {
        spec.restart.max_restarts = 2;
        spec.restart.backoff_ms = 100;
    })];
    let outcome = run_fifo(&sim_config(cluster(&[1]), jobs));
    assert_eq!(outcome.jobs[0].restarts, 2);
    // 10 ms of work and one back-off. A restarted attempt has no work left, so it fails at once.
    assert_eq!(outcome.jobs[0].end_ms, Some(110));
}

#[test]
fn run_ends_with_unschedulable_jobs_unfinished() {
    let jobs = vec![
        job("large", 0, 9_000, 10),
        job("endless", 5, 1_000, u64::MAX),
    ];
    let mut config = sim_config(cluster(&[2]), jobs);
    config.limits.max_examined = 10;
    let outcome = run_sim(&config, &mut NewestFirst).unwrap();
    assert_eq!(times(&outcome), [(None, None), (Some(5), None)]);
    assert_eq!(outcome.unfinished, 2);
}

#[test]
fn start_now_job_is_rejected_when_full_and_every_arrival_is_sampled() {
    let start_now = |spec: &mut JobSpec| spec.start_now = true;
    let jobs = (0..4).map(|n| with_spec(job(&n.to_string(), n, 800, u64::MAX), start_now));
    let outcome = run_fifo(&sim_config(cluster(&[2]), jobs.collect()));
    let samples: Vec<_> = outcome
        .packing
        .iter()
        .map(|sample| (sample.arrived_milligpu, sample.allocated_milligpu))
        .collect();
    // Each of the two GPUs holds one job of 0.8 GPUs.
    assert_eq!(
        samples,
        [(800, 800), (1_600, 1_600), (2_400, 1_600), (3_200, 1_600)]
    );
    assert_eq!(outcome.jobs[2].outcome, Some(FinalOutcome::Rejected));
    // The third arrival brings demand to 120% of capacity, with 80% allocated. Demand is never 90%.
    assert_eq!(outcome.gpu_allocation_at(120, 2_000), Some(80.0));
    assert_eq!(outcome.gpu_allocation_at(90, 2_000), None);
}

#[test]
fn evicted_job_frees_gpus_at_once_and_keeps_its_progress() {
    let jobs = vec![job("old", 0, 1_000, 100), job("new", 40, 1_000, 30)];
    let outcome = run_sim(&sim_config(cluster(&[1]), jobs), &mut NewestFirst).unwrap();
    assert_eq!(
        times(&outcome),
        [(Some(0), Some(130)), (Some(40), Some(70))]
    );
    assert_eq!((outcome.jobs[0].restarts, outcome.evictions), (1, 1));
    assert_eq!(outcome.ledger()[TimeClass::Productive], 1_000 * 130);
}

#[test]
fn input_errors_name_the_job_or_node() {
    let run = |cluster, jobs| run_sim(&sim_config(cluster, jobs), &mut StrictFifo).unwrap_err();
    let unsorted = vec![job("b", 5, 1_000, 1), job("a", 4, 1_000, 1)];
    let error = run(cluster(&[1]), unsorted);
    assert_eq!(error, WorkloadSimError::UnsortedTrace { key: "a".into() });

    // An invalid job is named, whether or not it comes first.
    let bad = with_spec(job("bad", 0, 1_000, 1), |spec| spec.groups.clear());
    let good = job("good", 0, 1_000, 1);
    for jobs in [vec![good.clone(), bad.clone()], vec![bad, good]] {
        let error = run(cluster(&[1]), jobs);
        assert!(
            matches!(&error, WorkloadSimError::InvalidJob { key, .. } if key == "bad"),
            "{error}"
        );
    }

    let mut duplicate = cluster(&[1, 1]);
    duplicate.nodes[1].name = "n0".into();
    let error = run(duplicate, Vec::new());
    assert!(
        matches!(&error, WorkloadSimError::InvalidNode { node, .. } if node == "n0"),
        "{error}"
    );
}
