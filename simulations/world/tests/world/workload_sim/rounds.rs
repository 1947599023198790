//! The timing of scheduling rounds, the progress that policies see in them, and the end and determinism of a run.

use std::sync::Arc;

use berth_planner::estimate::{JobEstimate, TrainingHistory};
use berth_planner::policy::{ClusterSnapshot, Policy, Proposal};
use berth_types::{GoodputLedger, TimeClass};
use berth_world::workload_sim::{
    JobBehaviour, JobModel, JobTruth, RecordedEnd, RoundSchedule, SimAllocation, SimJobExit,
    SimStopReason, TraceJob, WorkloadSimError,
};
use rand_chacha::ChaCha8Rng;

use super::fixtures::{
    NewestFirst, StrictFifo, cluster, job, run_fifo, run_sim, sim_config, times,
};

#[test]
fn fixed_rounds_start_jobs_and_free_gpus_only_at_boundaries() {
    let jobs = vec![job("a", 0, 1_000, 90), job("b", 60, 1_000, 10)];
    let mut config = sim_config(cluster(&[1]), jobs);
    config.rounds = RoundSchedule::Every { ms: 60 };
    let outcome = run_fifo(&config);
    assert_eq!(
        times(&outcome),
        [(Some(60), Some(150)), (Some(180), Some(190))],
        "a starts at the boundary after its submission and ends inside a round"
    );
    let ledger = outcome.ledger();
    assert_eq!(ledger[TimeClass::Productive], 1_000 * 100);
    // The jobs hold their GPU until the next boundary: from 150 to 180 ms, and from 190 to 240 ms.
    assert_eq!(ledger[TimeClass::Idle], 1_000 * (30 + 50));
    assert_eq!(outcome.decisions, 3, "only at 60, 120 and 180 ms");
}

#[test]
fn fixed_rounds_start_nominated_jobs_at_the_same_boundary() {
    let jobs = vec![job("old", 0, 1_000, 100), job("new", 61, 1_000, 30)];
    let mut config = sim_config(cluster(&[1]), jobs);
    config.rounds = RoundSchedule::Every { ms: 60 };
    let outcome = run_sim(&config, &mut NewestFirst).unwrap();
    // The old job is evicted at 120 ms, and does its remaining 40 ms of work from 180 ms.
    assert_eq!(
        times(&outcome),
        [(Some(60), Some(220)), (Some(120), Some(150))]
    );
}

#[test]
fn fixed_rounds_end_when_nothing_can_happen_any_more() {
    let jobs = vec![
        job("large", 0, 9_000, 10),
        job("endless", 0, 1_000, u64::MAX),
    ];
    let mut config = sim_config(cluster(&[1]), jobs);
    config.rounds = RoundSchedule::Every { ms: 60 };
    let outcome = run_sim(&config, &mut NewestFirst).unwrap();
    assert_eq!(outcome.unfinished, 2);
}

#[test]
fn zero_round_length_is_rejected() {
    let mut config = sim_config(cluster(&[1]), vec![job("a", 0, 1_000, 10)]);
    config.rounds = RoundSchedule::Every { ms: 0 };
    let rejected = run_sim(&config, &mut StrictFifo);
    assert_eq!(rejected, Err(WorkloadSimError::ZeroRoundLength));
}

#[test]
fn events_within_coalescing_delay_share_a_round() {
    let jobs = vec![
        job("a", 0, 1_000, 90),
        job("b", 7, 1_000, 10),
        job("c", 11, 1_000, 1),
    ];
    let mut config = sim_config(cluster(&[3]), jobs);
    config.rounds = RoundSchedule::OnEvent { coalesce_ms: 10 };
    let outcome = run_fifo(&config);
    // b joins the round that a triggers for 10 ms. c just misses it, and triggers the next.
    assert_eq!(
        times(&outcome),
        [
            (Some(10), Some(100)),
            (Some(10), Some(20)),
            (Some(21), Some(22))
        ]
    );
    assert_eq!(outcome.rounds, 2);
}

/// Starts pending jobs, and asks to be woken every 20 seconds.
#[derive(Default)]
struct PeriodicPolicy {
    called_ms: Vec<u64>,
    /// The progress that jobs had reported at each call.
    progress: Vec<f64>,
}

impl Policy for PeriodicPolicy {
    fn name(&self) -> &str {
        "restless"
    }

    fn propose(&mut self, view: &ClusterSnapshot, rng: &mut ChaCha8Rng) -> Proposal {
        self.called_ms.push(view.now_ms);
        let records = view
            .estimates
            .values()
            .filter_map(|estimate| estimate.history.as_ref());
        self.progress.extend(records.map(|record| record.progress));
        Proposal {
            wake_ms: Some(view.now_ms + 20_000),
            ..StrictFifo.propose(view, rng)
        }
    }
}

#[test]
fn policy_is_woken_on_request_without_pending_jobs() {
    let jobs = vec![job("a", 0, 1_000, 50_000), job("b", 200_000, 1_000, 10)];
    let mut policy = PeriodicPolicy::default();
    run_sim(&sim_config(cluster(&[1]), jobs), &mut policy).unwrap();
    assert_eq!(
        policy.called_ms,
        [0, 20_000, 40_000, 200_000],
        "the policy is not woken while the cluster has no jobs"
    );
}

/// Trains for 70 seconds, and reports its progress on request.
#[derive(Clone, Copy, Debug, Default)]
struct ReportingJob {
    started_ms: u64,
    now_ms: u64,
}

const TRAINING_MS: u64 = 70_000;

impl JobModel for ReportingJob {
    fn instantiate(&self, _job: &TraceJob) -> Box<dyn JobBehaviour> {
        Box::new(*self)
    }
}

impl JobBehaviour for ReportingJob {
    fn on_start(&mut self, _allocation: &SimAllocation, now_ms: u64) {
        self.started_ms = now_ms;
        self.now_ms = now_ms;
    }

    fn due_ms(&self) -> Option<u64> {
        Some(self.started_ms + TRAINING_MS)
    }

    fn advance(&mut self, now_ms: u64) -> Option<SimJobExit> {
        self.now_ms = now_ms;
        let at_ms = self.started_ms + TRAINING_MS;
        let end = RecordedEnd::Completed;
        (at_ms <= now_ms).then_some(SimJobExit { at_ms, end })
    }

    fn on_stop(&mut self, now_ms: u64, _reason: SimStopReason) -> GoodputLedger {
        GoodputLedger::from([(TimeClass::Productive, now_ms - self.started_ms)])
    }

    fn take_estimate(&mut self) -> Option<Arc<JobEstimate>> {
        let record = TrainingHistory {
            progress: (self.now_ms - self.started_ms) as f64,
            ..TrainingHistory::default()
        };
        Some(Arc::new(JobEstimate {
            history: Some(Arc::new(record)),
            ..JobEstimate::default()
        }))
    }
}

#[test]
fn training_job_reports_progress_at_each_round() {
    let mut reporting = job("a", 0, 1_000, 0);
    reporting.truth = JobTruth::Model(Arc::new(ReportingJob::default()));
    let mut policy = PeriodicPolicy::default();
    let outcome = run_sim(&sim_config(cluster(&[1]), vec![reporting]), &mut policy).unwrap();
    assert_eq!(times(&outcome), [(Some(0), Some(TRAINING_MS))]);
    assert_eq!(policy.progress, [0.0, 20e3, 40e3, 60e3]);
}

#[test]
fn truncated_run_counts_allocation_until_its_end() {
    let jobs = vec![job("a", 0, 1_000, 90), job("b", 70, 1_000, 10)];
    let mut config = sim_config(cluster(&[1]), jobs);
    config.until_ms = Some(50);
    let outcome = run_fifo(&config);
    assert_eq!(outcome.unfinished, 2);
    assert_eq!((outcome.end_ms, outcome.ledger().total()), (50, 1_000 * 50));
}

#[test]
fn same_seed_gives_same_run() {
    let jobs = (0..40).map(|n: u64| {
        let milligpu = 1_000 + 1_000 * (n as u32 % 3);
        job(&n.to_string(), n * 3, milligpu, 50 + n)
    });
    let config = sim_config(cluster(&[4, 2]), jobs.collect());
    let first = run_sim(&config, &mut NewestFirst).unwrap();
    assert_eq!(first, run_sim(&config, &mut NewestFirst).unwrap());
    assert_ne!(first.hash, run_fifo(&config).hash);
}
