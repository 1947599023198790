//! Tests of the guarantees in `docs/operate/priorities.md`, under every policy.

mod agent_waits;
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
use berth_state::apply::CommandResult;
use berth_state::{Command, query};
use berth_types::{JobId, JobSpec, JobState, QueueChange, QueueLimits, SiteConfig};

use crate::lab::{self, TestCluster};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
/// Long enough for every policy to reach its next decision.
const SETTLE_MS: u64 = 7 * MINUTE;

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
            let mut node = lab::node(&format!("n{number}"), *gpus, "a100");
            node.admission.capabilities.scripts = true;
            cluster.add_node(node);
        }
        Self {
            cluster,
            policy: crate::policy(policy),
            planner: Planner::new(),
            rounds: 0,
        }
    }

    /// Commits a command that must be accepted.
    #[track_caller]
    fn commit(&mut self, command: Command) {
        assert_eq!(self.cluster.commit(command), CommandResult::Done);
    }

    fn configure(&mut self, change: impl FnOnce(&mut SiteConfig)) {
        let mut config = query::site_config(&self.cluster.state);
        change(&mut config);
        self.commit(Command::ApplyConfig(config.into(), None));
    }

    /// Changes the limits of the default queue.
    fn set_limits(&mut self, change: impl FnOnce(&mut QueueLimits)) {
        self.configure(|config| {
            let queue = config.queues.get_mut("default");
            change(&mut queue.expect("the default queue is configured").limits);
        });
    }

    fn set_queue(&mut self, name: &str, configure: impl FnOnce(&mut QueueChange)) {
        let mut change = QueueChange::default();
        configure(&mut change);
        let name = name.to_owned();
        self.commit(Command::SetQueue { name, change });
    }

    /// Submits a gang with one GPU per worker.
    fn submit(&mut self, workers: u32, configure: impl FnOnce(&mut JobSpec)) -> JobId {
        let mut spec = lab::job(workers, 1_000);
        configure(&mut spec);
        self.cluster.submit(spec).expect("the job is valid")
    }

    /// Submits a gang, advances the clock by `SETTLE_MS`, and asserts that the gang has started.
    fn start(&mut self, workers: u32, configure: impl FnOnce(&mut JobSpec)) -> JobId {
        let job = self.submit(workers, configure);
        self.advance(SETTLE_MS);
        assert!(self.is_running(job), "job {job} did not start");
        job
    }

    fn scale(&mut self, job: JobId, workers: u32) -> CommandResult {
        self.cluster.commit(Command::ScaleJob {
            job,
            group: 0,
            min_workers: workers,
            max_workers: workers,
            user: String::new(),
        })
    }

    /// Completes the oldest running job, unless that is `spared`.
    fn complete_oldest_unless(&mut self, spared: JobId) {
        if let Some(&oldest) = self.cluster.state.active.get_min()
            && oldest != spared
        {
            self.cluster.report_exit(oldest, 0);
        }
    }

    /// Plans and applies one round, and reports all placed jobs as running.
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

    fn advance(&mut self, ms: u64) {
        self.cluster.now_ms += ms;
        self.schedule_now();
    }

    /// Runs a round, lets evicted jobs checkpoint and exit, and runs another round.
    fn schedule_now(&mut self) {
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

    /// True if the job is running and has never been stopped.
    fn is_undisturbed(&self, job: JobId) -> bool {
        self.is_running(job) && self.cluster.state.jobs[&job].past.is_empty()
    }

    fn count_undisturbed(&self, jobs: &[JobId]) -> usize {
        jobs.iter().filter(|job| self.is_undisturbed(**job)).count()
    }

    fn worker_count(&self, job: JobId) -> usize {
        self.cluster.state.jobs[&job]
            .attempt
            .as_ref()
            .map_or(0, |attempt| attempt.size())
    }
}
