//! Tests of full scheduling rounds: every policy's proposals become plans that `apply` accepts, in the documented
//! order. Jobs are numbered from 1 in order of submission.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use berth_baselines::NAMES;
use berth_planner::estimate::{
    JobEstimate, JobEstimates, JobSpeed, TrainingHistory, WorkerConfiguration,
};
use berth_planner::goodput::{BatchLimits, GpuSpeedModel, GradientNoise, StepObservation};
use berth_planner::policy::Policy;
use berth_planner::{ClusterSnapshot, Plan, PlanLimits, WaitCode, decide};
use berth_policy::FamilyPriors;
use berth_policy::flow::FlowConfig;
use berth_policy::history::RuntimeHistory;
use berth_policy::learned::{LearnedPolicy, ModelArtifact, ScoringNetwork, features};
use berth_state::apply::{CommandResult, apply};
use berth_state::health::GpuTelemetry;
use berth_state::{Command, State};
use berth_types::{
    ArraySpec, DependencyKind, HealthEvidence, HealthFinding, IndexRanges, JobDependency, JobId,
    JobSpec, NodeSpec,
};
use proptest::prelude::*;

use crate::agents::{EAGER, RELUCTANT, linear_agent, random_agent};
use crate::lab::{self, START_MS, TestCluster, job};

mod agent;
mod elastic;
mod gpu_sharing;
mod liveness;
mod migration;
mod node_constraints;
mod order;
mod placement;
mod soft;

/// Policies with settings that change what they do. None blocks for ever behind a job that cannot start.
const POLICY_VARIANTS: [&str; 7] = [
    "fifo:preempt=yes",
    "fifo:backfill=greedy",
    "sjf:backfill=none",
    "srtf:preempt=yes",
    "las:queues=1/3,starvation=2",
    "qssf:estimate=given",
    "soft:min_run=1+las:queues=1",
];

/// A test cluster whose snapshots carry job estimates and GPU telemetry.
struct RoundCluster {
    base: TestCluster,
    estimates: JobEstimates,
    telemetry: GpuTelemetry,
}

impl Deref for RoundCluster {
    type Target = TestCluster;

    fn deref(&self) -> &TestCluster {
        &self.base
    }
}

impl DerefMut for RoundCluster {
    fn deref_mut(&mut self) -> &mut TestCluster {
        &mut self.base
    }
}

impl RoundCluster {
    /// `nodes` holds each node's GPU count.
    fn new(nodes: &[u16]) -> Self {
        let mut base = TestCluster::new();
        // Act as a cluster upgraded from an old release, which backfills strictly and does not probe GPU models.
        base.state.initial_version = State::new().initial_version;
        for (index, gpus) in nodes.iter().enumerate() {
            base.add_node(node(index, *gpus));
        }
        Self {
            base,
            estimates: JobEstimates::new(),
            telemetry: Default::default(),
        }
    }

    fn submit(&mut self, spec: JobSpec) -> JobId {
        self.base.submit(spec).expect("the job is valid")
    }

    fn try_submit(&mut self, spec: JobSpec) -> Option<JobId> {
        self.base.submit(spec).ok()
    }

    /// Plans a round with a fresh instance of the named policy, without applying it.
    fn decide(&self, policy: &str) -> Plan {
        self.plan_with(&mut *crate::policy(policy))
    }

    fn plan_with(&self, policy: &mut dyn Policy) -> Plan {
        decide(policy, &self.view(), &PlanLimits::default())
    }

    fn view(&self) -> ClusterSnapshot {
        ClusterSnapshot {
            estimates: self.estimates.clone(),
            telemetry: self.telemetry.clone(),
            ..self.base.view()
        }
    }

    /// Runs rounds until one evicts nothing. Evicted jobs exit at once.
    fn round(&mut self, policy: &mut dyn Policy) {
        for _ in 0..8 {
            let plan = self.plan_with(policy);
            let evicted = evicted_jobs(&plan);
            self.apply_plan(plan);
            if evicted.is_empty() {
                return;
            }
            for job in evicted {
                self.finish_eviction(job);
            }
        }
        panic!("the policy keeps evicting");
    }

    fn fifo_round(&mut self) {
        self.round(&mut *crate::policy("fifo"));
    }

    /// Submits a job, places it with `fifo`, and reports it as running.
    fn start(&mut self, spec: JobSpec) -> JobId {
        let job = self.submit(spec);
        self.fifo_round();
        self.report_running(job);
        job
    }

    fn running(&self) -> Vec<u64> {
        self.state.active.iter().map(|job| job.0).collect()
    }

    /// Commits a plan as a leader would, and asserts that every bundle is accepted.
    fn apply_plan(&mut self, plan: Plan) {
        self.commit(Command::RecordTurns(plan.fifo_starts));
        self.commit(Command::OpenBackfillWindows(
            plan.backfill_windows.into_iter().collect(),
        ));
        let bundles = plan.bundles;
        let result = self.commit(Command::ApplyPlan { plan: 1, bundles });
        let CommandResult::Bundles(results) = result else {
            panic!("unexpected result of a plan: {result:?}");
        };
        for result in results {
            assert_eq!(result, Ok(()));
        }
    }

    fn checkpoint(&mut self, job: JobId) {
        // The event counter serves as a step number that never decreases.
        let record = lab::checkpoint(
            self.state.jobs[&job].epoch,
            self.state.next_event,
            "/checkpoints/1",
        );
        self.commit(Command::RecordCheckpoint {
            job,
            record,
            trains_on: false,
        });
    }

    /// Starts the tasks of all placed jobs, and marks the jobs as able to checkpoint on request.
    fn start_training(&mut self) {
        for job in self.state.active.clone() {
            self.report_running(job);
            let estimate = JobEstimate {
                checkpoints_on_stop: true,
                ..JobEstimate::default()
            };
            self.estimates.insert(job, Arc::new(estimate));
        }
    }

    /// Ends an evicted job, after a checkpoint if one was requested.
    fn finish_eviction(&mut self, job: JobId) {
        if self.state.jobs[&job].is_checkpoint_requested() {
            self.checkpoint(job);
        }
        self.end(job);
    }

    fn end(&mut self, job: JobId) {
        self.report_exit(job, 0);
    }

    fn fail(&mut self, job: JobId) {
        self.report_exit(job, 1);
    }
}

fn node(index: usize, gpus: u16) -> NodeSpec {
    lab::node(&format!("n{index}"), gpus, "a100")
}

fn started_jobs(plan: &Plan) -> Vec<u64> {
    let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
    starts.map(|start| start.job.0).collect()
}

fn evicted_jobs(plan: &Plan) -> Vec<JobId> {
    let evictions = plan.bundles.iter().flat_map(|bundle| &bundle.evictions);
    evictions.map(|eviction| eviction.job).collect()
}

#[test]
fn fifo_orders_by_priority_then_arrival() {
    let mut cluster = RoundCluster::new(&[2]);
    for priority in [0, 0, 5] {
        let spec = JobSpec {
            priority,
            ..job(1, 1_000)
        };
        cluster.submit(spec);
    }
    assert_eq!(started_jobs(&cluster.decide("fifo")), [3, 1]);
}

#[test]
fn srtf_takes_the_shortest_first() {
    let mut cluster = RoundCluster::new(&[1]);
    // A runtime of 0 means that the job has no estimate.
    for seconds in [0, 9, 3] {
        cluster.submit(timed_job(1, seconds));
    }
    assert_eq!(started_jobs(&cluster.decide("srtf")), [3]);
    assert_eq!(started_jobs(&cluster.decide("fifo")), [1]);
}

#[test]
fn best_fit_avoids_fragmentation_that_fifo_causes() {
    // Under FIFO, the first job takes part of the small node, and the third no longer fits anywhere.
    let mut cluster = RoundCluster::new(&[4, 6]);
    for milligpu in [2_000, 4_000, 4_000] {
        cluster.submit(job(1, milligpu));
    }
    assert_eq!(started_jobs(&cluster.decide("fifo")), [1, 2]);
    assert_eq!(started_jobs(&cluster.decide("best-fit")), [1, 2, 3]);
}

#[test]
fn best_fit_admits_jobs_in_fifo_order() {
    let mut cluster = RoundCluster::new(&[4]);
    for milligpu in [1_000, 4_000] {
        cluster.submit(job(1, milligpu));
    }
    assert_eq!(started_jobs(&cluster.decide("best-fit")), [1]);
}

#[test]
fn sjf_orders_by_runtime_and_qssf_by_gpu_time() {
    let mut cluster = RoundCluster::new(&[4]);
    for (gpus, expected_ms) in [(4, 2_000), (1, 3_000)] {
        let spec = JobSpec {
            expected_ms,
            ..job(gpus, 1_000)
        };
        cluster.submit(spec);
    }
    assert_eq!(started_jobs(&cluster.decide("sjf")), [1]);
    assert_eq!(started_jobs(&cluster.decide("qssf:estimate=given")), [2]);
}

#[test]
fn blocked_job_is_not_overtaken_without_backfill() {
    let mut cluster = RoundCluster::new(&[4]);
    for gpus in [2, 4, 1] {
        cluster.submit(job(1, 1_000 * gpus));
    }
    assert_eq!(started_jobs(&cluster.decide("fifo:backfill=none")), [1]);
    assert_eq!(
        started_jobs(&cluster.decide("fifo:backfill=greedy")),
        [1, 3]
    );
}

fn timed_job(gpus: u32, seconds: u64) -> JobSpec {
    JobSpec {
        expected_ms: 1_000 * seconds,
        ..job(1, 1_000 * gpus)
    }
}

#[test]
fn srtf_preempts_no_more_longer_jobs_than_needed() {
    let mut cluster = RoundCluster::new(&[2, 2]);
    let mut srtf = crate::policy("srtf:preempt=yes");
    for seconds in [100, 200, 300, 400] {
        cluster.submit(timed_job(1, seconds));
    }
    cluster.round(&mut *srtf);
    assert_eq!(cluster.running(), [1, 2, 3, 4]);
    cluster.start_training();
    cluster.now_ms += 1_000;
    cluster.submit(timed_job(2, 10));
    cluster.round(&mut *srtf);
    assert_eq!(cluster.running(), [1, 2, 5], "3 and 4 shared a node");

    cluster.now_ms += 1_000;
    cluster.submit(timed_job(1, 250));
    cluster.round(&mut *srtf);
    assert_eq!(cluster.running(), [1, 2, 5], "the running jobs are shorter");
    assert_eq!(cluster.state.nominations.len(), 0);
}

#[test]
fn no_job_is_evicted_for_a_start_that_would_not_fit() {
    let mut cluster = RoundCluster::new(&[2, 1, 1]);
    let mut srtf = crate::policy("srtf:preempt=yes");
    for seconds in [900, 900, 5, 5] {
        cluster.submit(timed_job(1, seconds));
        cluster.round(&mut *srtf);
    }
    cluster.start_training();
    // Two GPUs would be vacated, but on two nodes.
    cluster.submit(timed_job(2, 50));
    let plan = cluster.plan_with(&mut *srtf);
    assert_eq!((plan.stats.evictions, plan.stats.refused), (0, 0));
    cluster.end(JobId(3));
    cluster.end(JobId(4));
    cluster.round(&mut *srtf);
    assert_eq!(cluster.running(), [1, 2, 5]);
}

#[test]
fn las_demotes_by_attained_service_and_promotes_on_starvation() {
    let mut cluster = RoundCluster::new(&[1]);
    let mut las = crate::policy("las:queues=10,starvation=2");
    cluster.submit(job(1, 1_000));
    cluster.round(&mut *las);
    cluster.now_ms += 9_000;
    cluster.submit(job(1, 1_000));
    cluster.round(&mut *las);
    assert_eq!(cluster.running(), [1], "both are in the first queue");
    cluster.start_training();
    cluster.now_ms += 1_000;
    cluster.round(&mut *las);
    assert_eq!(cluster.running(), [2], "job 1 has used ten GPU-seconds");
    cluster.start_training();
    cluster.now_ms += 9_000;
    cluster.round(&mut *las);
    assert_eq!(cluster.running(), [2]);
    cluster.now_ms += 11_000;
    cluster.round(&mut *las);
    assert_eq!(cluster.running(), [1], "job 1 has waited twice its runtime");
}

#[test]
fn qssf_learns_from_a_users_finished_jobs() {
    let mut cluster = RoundCluster::new(&[1]);
    let mut qssf = crate::policy("qssf");
    let named = |name: &str| JobSpec {
        name: name.to_owned(),
        ..job(1, 1_000)
    };
    for (name, seconds) in [
        ("long-1", 500),
        ("short-1", 5),
        ("long-2", 600),
        ("short-2", 7),
    ] {
        let id = cluster.submit(named(name));
        cluster.round(&mut *qssf);
        cluster.now_ms += 1_000 * seconds;
        cluster.end(id);
    }
    let [long, other, short] =
        ["long-3", "other", "short-3"].map(|name| cluster.submit(named(name)));
    for expected in [short, other, long] {
        let plan = cluster.plan_with(&mut *qssf);
        assert_eq!(started_jobs(&plan), [expected.0]);
        cluster.apply_plan(plan);
        cluster.now_ms += 1;
        cluster.end(expected);
    }
}

#[test]
fn soft_rules_enforce_a_minimum_run_and_price_lost_work() {
    let mut cluster = RoundCluster::new(&[1]);
    let mut hard = crate::policy("srtf:preempt=yes");
    let mut soft = crate::policy("soft:price=0.5,min_run=60+srtf:preempt=yes");
    cluster.submit(timed_job(1, 10_000));
    cluster.round(&mut *soft);
    cluster.start_training();
    cluster.submit(timed_job(1, 200));
    let evictions = |plan: Plan| plan.stats.evictions;

    // The minimum run time has not passed yet.
    cluster.now_ms += 59_000;
    assert_eq!(evictions(cluster.plan_with(&mut *hard)), 1);
    assert_eq!(evictions(cluster.plan_with(&mut *soft)), 0);

    // The 60 s of lost work are less than half of the new job's 200 s.
    cluster.now_ms += 1_000;
    assert_eq!(evictions(cluster.plan_with(&mut *soft)), 1);

    // A loss of 101 s is more than half.
    cluster.now_ms += 41_000;
    assert_eq!(evictions(cluster.plan_with(&mut *soft)), 0);
    assert_eq!(evictions(cluster.plan_with(&mut *hard)), 1);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_policy_finishes_every_job_that_fits(
        nodes in prop::collection::vec(1u16..9, 1..5),
        jobs in prop::collection::vec((1u32..5, 0usize..6, 0u64..4, 0i32..3, 0u32..3), 1..25),
        policy in 0usize..NAMES.len() + POLICY_VARIANTS.len(),
    ) {
        let name = NAMES.iter().chain(&POLICY_VARIANTS).nth(policy).expect("the index is in range");
        let mut cluster = RoundCluster::new(&nodes);
        let mut previous = None;
        for (number, (workers, size, seconds, priority, extra_workers)) in jobs.into_iter().enumerate() {
            let mut spec = job(workers, [0, 300, 500, 1_000, 1_000, 2_000][size]);
            spec.groups[0].max_workers += extra_workers;
            spec.expected_ms = 1_000 * seconds;
            spec.priority = priority;
            // Every fourth job is an array, and every third depends on the one before it.
            if number % 4 == 3 {
                spec.array = Some(Box::new(ArraySpec {
                    indices: IndexRanges::from_sorted(0..1 + number as u32 % 5),
                    limit: number as u32 % 3,
                    ..ArraySpec::default()
                }));
            }
            if number % 3 == 2 && let Some(job) = previous {
                spec.starts.after.push(JobDependency { job, when: DependencyKind::Any });
            }
            previous = cluster.try_submit(spec);
        }

        for round in 0.. {
            prop_assert!(round < 2_000, "{} makes no progress", name);
            let plan = cluster.decide(name);
            prop_assert_eq!(&plan, &cluster.decide(name), "equal views give equal plans");
            if plan.bundles.is_empty() && cluster.state.active.is_empty() {
                // The remaining jobs do not fit even the empty cluster.
                prop_assert_eq!(plan.wait_reasons.len(), cluster.state.pending.len());
                for reason in plan.wait_reasons.values() {
                    prop_assert_eq!(reason.code, WaitCode::ReqNodeNotAvail);
                }
                break;
            }
            let evicted = evicted_jobs(&plan);
            cluster.apply_plan(plan);
            cluster.now_ms += 1_000;
            if evicted.is_empty() && let Some(&oldest) = cluster.state.active.get_min() {
                cluster.end(oldest);
            }
            for job in evicted {
                cluster.end(job);
            }
        }
    }
}
