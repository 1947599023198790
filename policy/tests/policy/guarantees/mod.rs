//! The statements of `docs/operate/priorities.md`, under every policy.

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
use berth_planner::{Plan, Planner, View};
use berth_state::Command;
use berth_state::apply::CommandResult;
use berth_types::{JobId, JobSpec, JobState, QueueChange};

use crate::lab::{self, Lab};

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

struct Site {
    lab: Lab,
    policy: Box<dyn Policy>,
    planner: Planner,
    rounds: u64,
}

impl Site {
    /// With a node for each number of GPUs.
    #[allow(clippy::print_stderr)] // a failure has to say under which policy
    fn new(policy: &str, nodes: &[u16]) -> Self {
        eprintln!("under {policy}");
        let mut lab = Lab::new();
        for (number, gpus) in nodes.iter().enumerate() {
            lab.add_node(lab::node(&format!("n{number}"), *gpus, "a100"));
        }
        Self {
            lab,
            policy: crate::policy(policy),
            planner: Planner::new(),
            rounds: 0,
        }
    }

    fn set_queue(&mut self, name: &str, set: impl FnOnce(&mut QueueChange)) {
        let mut change = QueueChange::default();
        set(&mut change);
        assert_eq!(
            self.lab.commit(Command::SetQueue {
                name: name.to_owned(),
                change
            }),
            CommandResult::Done
        );
    }

    /// A gang with a GPU for each worker.
    fn submit(&mut self, workers: u32, set: impl FnOnce(&mut JobSpec)) -> JobId {
        let mut spec = lab::job(workers, 1_000);
        set(&mut spec);
        self.lab.submit(spec).expect("it is valid")
    }

    fn start(&mut self, workers: u32, set: impl FnOnce(&mut JobSpec)) -> JobId {
        let job = self.submit(workers, set);
        self.pass(7 * MINUTE);
        assert!(self.runs(job), "job {job} does not start");
        job
    }

    fn round(&mut self) -> Plan {
        self.rounds += 1;
        let view = View {
            round: self.rounds,
            ..self.lab.view()
        };
        let plan = self
            .planner
            .decide(&mut *self.policy, &view, &self.lab.limits);
        self.lab.carry_out(&plan);
        for job in self.lab.state.active.clone() {
            self.lab.run(job);
        }
        plan
    }

    /// Time passes, then there is a round; evicted jobs save and leave, and there is another.
    fn pass(&mut self, ms: u64) {
        self.lab.now_ms += ms;
        self.round();
        self.lab.stop_stopping();
        self.round();
    }

    fn runs(&self, job: JobId) -> bool {
        self.lab
            .state
            .job(job)
            .is_some_and(|job| job.state() == JobState::Running)
    }

    fn is_undisturbed(&self, job: JobId) -> bool {
        self.runs(job) && self.lab.state.jobs[&job].past.is_empty()
    }

    fn size(&self, job: JobId) -> usize {
        self.lab.state.jobs[&job]
            .attempt
            .as_ref()
            .map_or(0, |attempt| attempt.size())
    }
}
