//! An in-memory test cluster: the real state, `apply` and planner, with simulated agents that respond instantly.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use berth_planner::estimate::JobEstimates;
use berth_planner::policy::{
    BackfillMode, NodePool, POOL_LABEL, Proposal, ProposedBundle, RemainingJobs,
};
use berth_planner::{ClusterSnapshot, Plan, PlanLimits, Planner, plan};
use berth_state::apply::{CommandResult, apply};
use berth_state::command::{CLUSTER_VERSION, PlanBundle, ProposalTag};
use berth_state::{Command, LogEntry, Node, State};
use berth_types::{
    AttemptPhase, CheckpointRecord, Epoch, GpuInfo, GroupSpec, JobId, JobSpec, NodeSpec,
    QueueChange, TaskExit, TaskInventory, TaskKey, TaskPhase, WorkerResources,
};

pub(crate) const GIB: u64 = 1 << 30;
pub(crate) const START_MS: u64 = 1_000_000;
pub(crate) const HOUR_MS: u64 = 3_600_000;
pub(crate) const SIGTERM_EXIT: i32 = 143;

pub(crate) fn node(name: &str, gpus: u16, model: &str) -> NodeSpec {
    let gpu = |index: u16| GpuInfo {
        uuid: format!("{name}-{index}"),
        model: model.to_owned(),
        mem_bytes: 40 * GIB,
        nvlink_group: index / 4,
        numa: 0,
    };
    NodeSpec {
        name: name.to_owned(),
        address: "127.0.0.1".to_owned(),
        millicpu: 64_000,
        mem_bytes: 512 * GIB,
        gpus: (0..gpus).map(gpu).collect(),
        port_first: 20_000,
        port_count: 100,
        ..NodeSpec::default()
    }
}

pub(crate) fn group(workers: u32, milligpu: u32) -> GroupSpec {
    GroupSpec {
        name: "worker".to_owned(),
        command: vec!["train".to_owned()],
        min_workers: workers,
        max_workers: workers,
        gang: true,
        resources: WorkerResources {
            milligpu,
            ..WorkerResources::default()
        },
        ..GroupSpec::default()
    }
}

pub(crate) fn job(workers: u32, milligpu: u32) -> JobSpec {
    JobSpec {
        name: "job".to_owned(),
        user: "ann".to_owned(),
        groups: vec![group(workers, milligpu)],
        ..JobSpec::default()
    }
}

/// Proposes a start for every pending job, in queue order.
pub(crate) fn propose_all(state: &State, backfill: BackfillMode) -> Proposal {
    let pending = state.pending.iter();
    Proposal {
        bundles: pending.map(|key| ProposedBundle::start(key.job)).collect(),
        backfill,
        ..Proposal::default()
    }
}

/// Proposes nothing, and leaves all pending jobs to the planner.
pub(crate) fn in_queue_order(backfill: BackfillMode) -> Proposal {
    Proposal {
        remaining: RemainingJobs::InQueueOrder,
        backfill,
        ..Proposal::default()
    }
}

pub(crate) fn started_jobs(plan: &Plan) -> Vec<JobId> {
    let starts = plan.bundles.iter().flat_map(|bundle| &bundle.starts);
    starts.map(|start| start.job).collect()
}

fn rejected_jobs(plan: &Plan) -> Vec<JobId> {
    plan.rejects.iter().map(|(job, _)| *job).collect()
}

pub(crate) struct TestCluster {
    pub(crate) state: State,
    pub(crate) now_ms: u64,
    pub(crate) limits: PlanLimits,
    /// Autoscaled pools. Their node counts are taken from the state.
    pub(crate) pools: Vec<NodePool>,
    submission_count: u128,
    planners: RefCell<CachingPlanners>,
}

/// Planners that keep their caches across all rounds.
#[derive(Default)]
struct CachingPlanners {
    explaining: Planner,
    silent: Planner,
}

impl TestCluster {
    pub(crate) fn new() -> Self {
        Self {
            state: State {
                cluster_version: CLUSTER_VERSION,
                initial_version: CLUSTER_VERSION,
                ..State::new()
            },
            now_ms: START_MS,
            limits: PlanLimits::default(),
            pools: Vec::new(),
            submission_count: 0,
            planners: RefCell::default(),
        }
    }

    /// Commits a command; the invariants must hold afterwards.
    pub(crate) fn commit(&mut self, command: Command) -> CommandResult {
        let entry = LogEntry {
            tag: ProposalTag::default(),
            stamp_ms: self.now_ms,
            commands: vec![command],
        };
        let applied = apply(&mut self.state, 1, &entry);
        if let Err(violations) = self.state.check() {
            panic!("an invariant is broken: {violations:?}");
        }
        applied.results.into_iter().next().expect("one command")
    }

    /// Commits a command that must succeed.
    #[track_caller]
    pub(crate) fn commit_ok(&mut self, command: Command) {
        assert_eq!(self.commit(command), CommandResult::Done);
    }

    pub(crate) fn add_node(&mut self, spec: NodeSpec) {
        self.commit_ok(Command::RegisterNode {
            spec: Arc::new(spec),
            incarnation: 1,
        });
    }

    pub(crate) fn set_queue(&mut self, name: &str, change: QueueChange) -> CommandResult {
        let name = name.to_owned();
        self.commit(Command::SetQueue { name, change })
    }

    pub(crate) fn scale_job(&mut self, job: JobId, min_workers: u32, max_workers: u32) {
        self.commit(Command::ScaleJob {
            job,
            group: 0,
            min_workers,
            max_workers,
            user: String::new(),
        });
    }

    pub(crate) fn submit(&mut self, spec: JobSpec) -> Result<JobId, String> {
        self.submission_count += 1;
        // A UUIDv7: timestamp, version, variant, and a counter in place of the random bits.
        let key = (u128::from(self.now_ms) << 80) | (7 << 76) | (2 << 62) | self.submission_count;
        let hash = berth_state::codec::spec_hash(&spec);
        let spec = Arc::new(spec);
        match self.commit(Command::SubmitJob { key, hash, spec }) {
            CommandResult::Submitted { job, .. } => Ok(job),
            CommandResult::Rejected(rejection) => Err(rejection.to_string()),
            other => panic!("unexpected result of a submission: {other:?}"),
        }
    }

    pub(crate) fn view(&self) -> ClusterSnapshot {
        ClusterSnapshot {
            round: 1,
            seed: 1,
            now_ms: self.now_ms,
            state: self.state.clone(),
            estimates: JobEstimates::new(),
            pools: self
                .pools
                .iter()
                .map(|pool| self.with_node_count(pool))
                .collect(),
            telemetry: Default::default(),
        }
    }

    fn with_node_count(&self, pool: &NodePool) -> NodePool {
        let is_in_pool = |node: &Node| node.spec.labels.get(POOL_LABEL) == Some(&pool.name);
        let nodes = self.state.nodes.values().filter(|node| is_in_pool(node));
        NodePool {
            nodes: u32::try_from(nodes.count()).expect("the node count fits in u32"),
            ..pool.clone()
        }
    }

    /// Plans without caches, and asserts that caching planners decide the same with and without explanations.
    pub(crate) fn plan(&self, proposal: &Proposal) -> Plan {
        let view = self.view();
        let fresh = plan(&view, proposal, &self.limits);
        let planners = &mut *self.planners.borrow_mut();
        let mut explained = planners.explaining.plan(&view, proposal, &self.limits);
        // Caching is meant to save node checks, so that count may differ.
        explained.stats.node_checks = fresh.stats.node_checks;
        assert_eq!(explained, fresh, "caching changes the plan");
        let limits = PlanLimits {
            explain: false,
            ..self.limits.clone()
        };
        let silent = planners.silent.plan(&view, proposal, &limits);
        assert_eq!(
            decisions(&silent),
            decisions(&fresh),
            "explaining changes decisions"
        );
        fresh
    }

    /// Plans a start for every pending job, with the default backfill mode.
    pub(crate) fn plan_all(&self) -> Plan {
        self.plan(&propose_all(&self.state, BackfillMode::BehindReservation))
    }

    /// Asserts that `InQueueOrder` gives the same plan as proposing each pending job, with and without explanations.
    pub(crate) fn assert_queue_order_matches(&self, backfill: BackfillMode, expected: &Plan) {
        let proposal = in_queue_order(backfill);
        for explain in [true, false] {
            let limits = PlanLimits {
                explain,
                ..self.limits.clone()
            };
            let actual = plan(&self.view(), &proposal, &limits);
            assert_eq!(actual.bundles.len(), expected.bundles.len());
            for (a, b) in actual.bundles.iter().zip(&expected.bundles) {
                assert_eq!(a.evictions, b.evictions);
                let starts = |bundle: &PlanBundle| -> Vec<_> {
                    let starts = bundle.starts.iter();
                    starts
                        .map(|s| (s.job, s.epoch, s.placements.clone(), s.master_port))
                        .collect()
                };
                assert_eq!(starts(a), starts(b), "explained: {explain}");
            }
            assert_eq!(rejected_jobs(&actual), rejected_jobs(expected));
            assert_eq!(actual.wake_ms, expected.wake_ms);
        }
    }

    /// Commits a plan: every bundle must be accepted, since nothing happened in between.
    pub(crate) fn apply_plan(&mut self, plan: &Plan) {
        for (job, reason) in plan.rejects.clone() {
            self.commit_ok(Command::RejectJob { job, reason });
        }
        self.commit(Command::RecordTurns(plan.fifo_starts.clone()));
        self.commit(Command::OpenBackfillWindows(
            plan.backfill_windows.clone().into_iter().collect(),
        ));
        let bundles = plan.bundles.clone();
        let result = self.commit(Command::ApplyPlan { plan: 1, bundles });
        let CommandResult::Bundles(results) = result else {
            panic!("unexpected result of a plan: {result:?}");
        };
        for (bundle, result) in plan.bundles.iter().zip(results) {
            assert_eq!(result, Ok(()), "apply refused {bundle:#?}");
        }
    }

    /// Commits a plan, and reports the jobs that wait for no eviction as running.
    pub(crate) fn apply_and_run(&mut self, plan: &Plan) {
        self.apply_plan(plan);
        let bundles = plan.bundles.iter();
        let immediate = bundles.filter(|bundle| bundle.evictions.is_empty());
        for start in immediate.flat_map(|bundle| &bundle.starts) {
            self.report_running(start.job);
        }
    }

    /// Completes the jobs whose end time has come, and removes them from `end_times`.
    pub(crate) fn finish_due_jobs(&mut self, end_times: &mut BTreeMap<JobId, u64>, now: u64) {
        for (job, _) in end_times.iter().filter(|(_, end)| **end <= now) {
            self.report_exit(*job, 0);
        }
        end_times.retain(|_, end| *end > now);
    }

    /// Reports all tasks of a job's attempt as running.
    pub(crate) fn report_running(&mut self, job: JobId) {
        let since_ms = self.now_ms;
        self.report_tasks(job, |_| TaskInventory::Running { since_ms });
    }

    pub(crate) fn report_checkpoint(&mut self, job: JobId) {
        let current = &self.state.jobs[&job];
        let record = CheckpointRecord {
            epoch: current.epoch,
            step: current
                .checkpoints
                .first()
                .map_or(1, |newest| newest.step + 1),
            path: "/saved".to_owned(),
            bytes: 1,
            manifest_sha256: String::new(),
            save_ms: 0,
        };
        self.commit_ok(Command::RecordCheckpoint {
            job,
            record,
            trains_on: false,
        });
    }

    /// Reports that all tasks of a job's attempt exited with `code`.
    pub(crate) fn report_exit(&mut self, job: JobId, code: i32) {
        self.end_tasks(job, code, false);
    }

    /// Reports that no task of a job's attempt could start, through the node's fault.
    pub(crate) fn report_node_fault(&mut self, job: JobId) {
        self.end_tasks(job, -1, true);
    }

    fn end_tasks(&mut self, job: JobId, code: i32, node_fault: bool) {
        let at_ms = self.now_ms;
        self.report_tasks(job, |_| {
            TaskInventory::Ended(TaskExit {
                code,
                at_ms,
                reason: String::new(),
                node_fault,
                usage: None,
            })
        });
    }

    /// Completes all requested checkpoints, then ends the attempts that are stopping.
    pub(crate) fn finish_evictions(&mut self) {
        for job in self.state.active.clone() {
            if self.state.jobs[&job].is_checkpoint_requested() {
                self.report_checkpoint(job);
            }
        }
        let stopping: Vec<JobId> = self
            .state
            .active_jobs()
            .filter(|job| {
                let phase = job.attempt.as_ref().map(|attempt| &attempt.phase);
                matches!(phase, Some(AttemptPhase::Stopping(_)))
            })
            .map(|job| job.id)
            .collect();
        for job in stopping {
            self.report_exit(job, SIGTERM_EXIT);
        }
    }

    pub(crate) fn report_tasks(&mut self, job: JobId, status: impl Fn(Epoch) -> TaskInventory) {
        let record = Arc::clone(self.state.job(job).expect("the job is unfinished"));
        let attempt = record.attempt.as_ref().expect("the job has an attempt");
        for task in &attempt.tasks {
            if matches!(task.phase, TaskPhase::Ended { .. }) {
                continue;
            }
            let key = TaskKey {
                job,
                epoch: attempt.epoch,
                rank: task.placement.rank,
            };
            let tasks = vec![(key, status(attempt.epoch))];
            let node = task.placement.node;
            self.commit_ok(Command::RecordTasks { node, tasks });
        }
    }
}

/// Returns a plan's decisions, without explanations and work counters.
fn decisions(plan: &Plan) -> (Vec<PlanBundle>, Vec<JobId>, Option<u64>, [usize; 4]) {
    let mut bundles = plan.bundles.clone();
    for start in bundles.iter_mut().flat_map(|bundle| &mut bundle.starts) {
        start.reason.clear();
    }
    let stats = &plan.stats;
    let counts = [
        stats.starts,
        stats.evictions,
        stats.backfilled,
        stats.replaced,
    ];
    (bundles, rejected_jobs(plan), plan.wake_ms, counts)
}
