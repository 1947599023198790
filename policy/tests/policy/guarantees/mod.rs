//! Tests of the guarantees in `docs/operate/priorities.md`, under every policy.

mod blocked_jobs;
mod checkpoints;
mod complaints;
mod depth;
mod limits;
mod order;
mod pods;
mod predictions;
mod preemption;
mod teams;

use berth_planner::policy::Policy;
use berth_planner::{ClusterSnapshot, Plan, Planner};
use berth_state::Command;
use berth_state::apply::CommandResult;
use berth_types::{JobId, JobSpec, JobState, QueueChange};

use crate::lab::{self, TestCluster};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;

fn policies() -> impl Iterator<Item = &'static str> {
    let with_settings = [
        "fifo:preempt=yes,patience=0",
        "fifo:backfill=greedy",
        "srtf:preempt=yes",
    ];
    berth_baselines::registry::NAMES
        .into_iter()
        .chain(with_settings)
}

struct PolicyHarness {
    cluster: TestCluster,
    policy: Box<dyn Policy>,
    planner: Planner,
    rounds: u64,
}

impl PolicyHarness {
    /// `nodes` holds each node's GPU count.
    #[allow(clippy::print_stderr)] // a failure has to say under which policy
    fn new(policy: &str, nodes: &[u16]) -> Self {
        eprintln!("under {policy}");
        let mut cluster = TestCluster::new();
        for (number, gpus) in nodes.iter().enumerate() {
            cluster.add_node(lab::node(&format!("n{number}"), *gpus, "a100"));
        }
        Self {
            cluster,
            policy: crate::policy(policy),
            planner: Planner::new(),
            rounds: 0,
        }
    }

    fn set_queue(&mut self, name: &str, configure: impl FnOnce(&mut QueueChange)) {
        let mut change = QueueChange::default();
        configure(&mut change);
        assert_eq!(
            self.cluster.commit(Command::SetQueue {
                name: name.to_owned(),
                change
            }),
            CommandResult::Done
        );
    }

    /// Submits a gang with one GPU per worker.
    fn submit(&mut self, workers: u32, configure: impl FnOnce(&mut JobSpec)) -> JobId {
        let mut spec = lab::job(workers, 1_000);
        configure(&mut spec);
        self.cluster.submit(spec).expect("it is valid")
    }

    fn start(&mut self, workers: u32, configure: impl FnOnce(&mut JobSpec)) -> JobId {
        let job = self.submit(workers, configure);
        self.advance(7 * MINUTE);
        assert!(self.is_running(job), "job {job} does not start");
        job
    }

    fn round(&mut self) -> Plan {
        self.rounds += 1;
        let view = ClusterSnapshot {
            round: self.rounds,
            ..self.cluster.view()
        };
        let plan = self
            .planner
            .decide(&mut *self.policy, &view, &self.cluster.limits);
        self.cluster.apply_plan(&plan);
        for job in self.cluster.state.active.clone() {
            self.cluster.report_running(job);
        }
        plan
    }

    /// Advances the clock, runs a round, lets evicted jobs checkpoint and exit, and runs another round.
    fn advance(&mut self, ms: u64) {
        self.cluster.now_ms += ms;
        self.round();
        self.cluster.finish_evictions();
        self.round();
    }

    fn is_running(&self, job: JobId) -> bool {
        self.cluster
            .state
            .job(job)
            .is_some_and(|job| job.state() == JobState::Running)
    }

    fn is_undisturbed(&self, job: JobId) -> bool {
        self.is_running(job) && self.cluster.state.jobs[&job].past.is_empty()
    }

    fn worker_count(&self, job: JobId) -> usize {
        self.cluster.state.jobs[&job]
            .attempt
            .as_ref()
            .map_or(0, |attempt| attempt.size())
    }
}
