//! A large gang starts within the bound that the planner states, whatever small jobs stream past it.

use std::collections::BTreeMap;

use berth_planner::PlanLimits;
use berth_planner::policy::BackfillMode;
use berth_types::{JobId, JobSpec, QueueChange};
use proptest::prelude::*;

use crate::lab::{self, TestCluster};

const NODES: u32 = 4;
const GPUS: u16 = 4;
const PATIENCE_MS: u64 = 60_000;
/// Maximum actual runtime of a small job.
const MAX_RUNTIME_MS: u64 = 40_000;
const GRACE_MS: u64 = 1_000;
const STEP_MS: u64 = 1_000;

/// A backfill candidate, with its actual and its declared runtime.
#[derive(Clone, Copy, Debug)]
struct SmallJob {
    gpus: u8,
    runtime_ms: u64,
    declared: DeclaredRuntime,
}

#[derive(Clone, Copy, Debug)]
enum DeclaredRuntime {
    Nothing,
    ExactLimit,
    /// A time limit of `MAX_RUNTIME_MS`, whatever the job needs.
    LooseLimit,
    ExactEstimate,
    /// An expected runtime of a tenth of the actual one.
    Underestimate,
}

fn small_job() -> impl Strategy<Value = SmallJob> {
    let declared = prop::sample::select(vec![
        DeclaredRuntime::Nothing,
        DeclaredRuntime::ExactLimit,
        DeclaredRuntime::LooseLimit,
        DeclaredRuntime::ExactEstimate,
        DeclaredRuntime::Underestimate,
    ]);
    let fields = (1u8..3, 1u64..=MAX_RUNTIME_MS / 1_000, declared);
    fields.prop_map(|(gpus, seconds, declared)| SmallJob {
        gpus,
        runtime_ms: seconds * 1_000,
        declared,
    })
}

fn spec(small_job: SmallJob) -> JobSpec {
    let mut spec = lab::job(1, 1_000 * u32::from(small_job.gpus));
    spec.grace_ms = GRACE_MS;
    match small_job.declared {
        DeclaredRuntime::Nothing => {}
        DeclaredRuntime::ExactLimit => spec.time_limit_ms = small_job.runtime_ms,
        DeclaredRuntime::LooseLimit => spec.time_limit_ms = MAX_RUNTIME_MS,
        DeclaredRuntime::ExactEstimate => spec.expected_ms = small_job.runtime_ms,
        DeclaredRuntime::Underestimate => spec.expected_ms = small_job.runtime_ms / 10 + 1,
    }
    spec
}

struct JobStream<'s> {
    cluster: TestCluster,
    small_jobs: &'s [SmallJob],
    next: usize,
    runtimes_ms: BTreeMap<JobId, u64>,
    end_times_ms: BTreeMap<JobId, u64>,
}

impl JobStream<'_> {
    /// Keeps a few more small jobs waiting than could run.
    fn refill_queue(&mut self) {
        while self.cluster.state.pending.len() < 12 {
            let small_job = self.small_jobs[self.next % self.small_jobs.len()];
            self.next += 1;
            let job = self.cluster.submit(spec(small_job)).expect("it fits");
            self.runtimes_ms.insert(job, small_job.runtime_ms);
        }
    }

    fn step(&mut self, backfill: BackfillMode) {
        let finished: Vec<JobId> = self
            .end_times_ms
            .iter()
            .filter(|(_, end)| **end <= self.cluster.now_ms)
            .map(|(job, _)| *job)
            .collect();
        for job in finished {
            self.end_times_ms.remove(&job);
            self.cluster.report_exit(job, 0);
        }
        self.refill_queue();
        let proposal = lab::propose_all(&self.cluster.state, backfill);
        let plan = self.cluster.plan(&proposal);
        self.cluster.apply_plan(&plan);
        for start in plan.bundles.iter().flat_map(|bundle| &bundle.starts) {
            self.cluster.report_running(start.job);
            if let Some(runtime_ms) = self.runtimes_ms.get(&start.job) {
                self.end_times_ms
                    .insert(start.job, self.cluster.now_ms + runtime_ms);
            }
        }
        self.cluster.now_ms += STEP_MS;
    }
}

fn new_cluster(is_strict: bool) -> TestCluster {
    let mut cluster = TestCluster::new();
    cluster.limits = PlanLimits {
        trust_expected_ms: PATIENCE_MS,
        ..PlanLimits::default()
    };
    if is_strict {
        cluster.state.initial_version = 0;
    } else {
        // This makes the first delay window last `PATIENCE_MS` plus four predicted waits.
        let change = QueueChange {
            max_delay_ms: Some(12 * PATIENCE_MS),
            ..QueueChange::default()
        };
        cluster.commit(berth_state::Command::SetQueue {
            name: "default".into(),
            change,
        });
    }
    for index in 0..NODES {
        cluster.add_node(lab::node(&format!("n{index}"), GPUS, "a100"));
    }
    cluster
}

/// Returns a gang's wait in an endless stream of small jobs, minus four predicted waits, or `None` if the gang starves.
fn gang_excess_wait_ms(
    small_jobs: &[SmallJob],
    workers: u32,
    gpus: u32,
    backfill: BackfillMode,
    is_strict: bool,
) -> Option<u64> {
    let cluster = new_cluster(is_strict);
    let mut stream = JobStream {
        cluster,
        small_jobs,
        next: 0,
        runtimes_ms: BTreeMap::new(),
        end_times_ms: BTreeMap::new(),
    };
    for _ in 0..30 {
        stream.step(backfill);
    }
    let gang = stream
        .cluster
        .submit(lab::job(workers, 1_000 * gpus))
        .expect("it fits");
    // Earlier jobs go first, so the wait counts from when the gang reaches the head of the queue.
    let mut head_since = None;
    let mut predicted_ms = 0;
    for _ in 0..2_000 {
        let is_head = stream
            .cluster
            .state
            .pending
            .iter()
            .next()
            .is_some_and(|key| key.job == gang);
        if is_head && head_since.is_none() {
            head_since = Some(stream.cluster.now_ms);
        }
        let Some(job) = stream.cluster.state.job(gang) else {
            panic!("it is gone")
        };
        if job.attempt.is_some() {
            let waited_ms = stream.cluster.now_ms - head_since.unwrap_or(stream.cluster.now_ms);
            return Some(waited_ms.saturating_sub(4 * predicted_ms));
        }
        predicted_ms = job
            .delay
            .window
            .as_ref()
            .map_or(0, |window| window.predicted_wait_ms);
        stream.step(backfill);
    }
    None
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn large_gang_starts_within_stated_bound(
        small_jobs in prop::collection::vec(small_job(), 1..20),
        workers in 1u32..=4,
        gpus in 3u32..=4,
        is_strict: bool,
    ) {
        let waited = gang_excess_wait_ms(&small_jobs, workers, gpus, BackfillMode::BehindReservation, is_strict);
        let waited = waited.expect("it starved");
        let bound = PATIENCE_MS + MAX_RUNTIME_MS + (MAX_RUNTIME_MS + GRACE_MS) + 2 * STEP_MS;
        prop_assert!(waited <= bound, "waited {waited} ms of at most {bound}");
    }
}

/// Small jobs that declare no runtime and never leave the cluster empty.
fn jobs_without_estimates() -> [SmallJob; 5] {
    [7, 11, 13, 17, 40].map(|seconds| SmallJob {
        gpus: 1,
        runtime_ms: seconds * 1_000,
        declared: DeclaredRuntime::Nothing,
    })
}

#[test]
fn jobs_without_estimates_do_not_starve_cluster_wide_gang() {
    let small_jobs = jobs_without_estimates();
    let backfill = BackfillMode::BehindReservation;
    let waited = gang_excess_wait_ms(&small_jobs, NODES, u32::from(GPUS), backfill, false)
        .expect("it starved");
    assert!(waited <= MAX_RUNTIME_MS + 2 * STEP_MS, "waited {waited} ms");
}

/// Control case: without a backfill reservation, the tests above would fail.
#[test]
fn greedy_backfill_starves_cluster_wide_gang() {
    let small_jobs = jobs_without_estimates();
    let waited = gang_excess_wait_ms(
        &small_jobs,
        NODES,
        u32::from(GPUS),
        BackfillMode::Greedy,
        true,
    );
    assert_eq!(waited, None);
}

#[test]
fn backfill_reservation_blocks_preemption_only_on_its_nodes() {
    use crate::lab::{job, node, propose_all};
    use berth_planner::policy::{PolicyAction, Proposal, ProposedBundle};
    let mut cluster = TestCluster::new();
    let victims = ["n1", "n2"].map(|name| {
        cluster.add_node(node(name, 2, "a100"));
        cluster.submit(job(1, 2_000)).unwrap()
    });
    cluster.apply_plan(&cluster.plan(&propose_all(&cluster.state, BackfillMode::Greedy)));
    let [head, later] = [2_000, 1_000].map(|milligpu| {
        cluster
            .submit(berth_types::JobSpec {
                priority: 1,
                ..job(1, milligpu)
            })
            .unwrap()
    });
    let evictions = victims.map(|victim| {
        let mut preempting = ProposedBundle::start(later);
        preempting.actions.insert(0, PolicyAction::Stop(victim));
        let plan = cluster.plan(&Proposal {
            bundles: vec![ProposedBundle::start(head), preempting],
            ..Proposal::default()
        });
        assert_eq!(plan.reservation.unwrap().waits_for, [victims[0]]);
        plan.stats.evictions
    });
    assert_eq!(evictions, [0, 1]);
}
