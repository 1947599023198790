//! Elastic jobs, which resize while running: processes that regroup or die, and standbys.
//!
//! A generation is the set of processes that train together. To regroup is to enter a new one without restarting.

use std::sync::Arc;

use berth_agent_core::AgentInput;
use berth_agent_protocol::PythonImports;
use berth_api::Request;
use berth_types::{
    GenerationOrder, GroupSpec, JobSpec, MILLI, MembershipReport, NodeSpec, RestartSpec, TaskKey,
    WorkerResources,
};

use super::ChaosSim;
use super::event::{ChaosEvent, PowerCycle, ProcessEvent};
use crate::machine::{AgentInstance, SimProcess};
use crate::rng::SimRng;
use crate::workload::{ChaosWorkload, ExitPattern, PlannedJob, ProcessBehaviour, QUEUES};

/// Interval at which an elastic process polls for a new generation.
pub(super) const POLL_INTERVAL_MS: u64 = 150;
/// Probability that a process is killed at a poll: normally, and while a generation is forming.
const STEADY_KILLS_PER_MILLE: u32 = 4;
const FORMING_KILLS_PER_MILLE: u32 = 40;
/// The exit code after SIGKILL.
const KILLED_CODE: i32 = 137;
const CAN_REGROUP_PER_MILLE: u32 = 800;
/// Probability that a job that can regroup also survives the loss of a member.
const SURVIVES_LOSS_PER_MILLE: u32 = 800;
const STANDBY_FAILS_PER_MILLE: u32 = 100;
const RNG_STREAM: u64 = 32;

enum ProcessExit {
    /// The process exits now, before training has ended.
    Early { code: i32 },
    /// The process succeeds when training ends.
    AfterTraining { ends_ms: u64 },
}

#[derive(Clone, Debug, Default)]
pub(crate) struct GenerationState {
    /// The generation that the process has entered; 0 before the first.
    pub(crate) entered: u32,
    /// The newest generation that the agent has told the process about.
    pub(crate) announced: Option<Arc<GenerationOrder>>,
}

/// For a third of the seeds, makes every fourth job one that borrows GPUs. Most of these resize in place.
pub(super) fn add_elastic_jobs(workload: &mut ChaosWorkload, nodes: &[NodeSpec], seed: u64) {
    let gpus: usize = nodes.iter().map(|node| node.gpus.len()).sum();
    if !seed.is_multiple_of(3) || gpus < 4 {
        return;
    }
    let mut rng = SimRng::new(seed, RNG_STREAM);
    for (number, job) in workload.jobs.iter_mut().enumerate().skip(1).step_by(4) {
        *job = elastic_job(number, job, &mut rng);
    }
}

fn elastic_job(number: usize, original: &PlannedJob, rng: &mut SimRng) -> PlannedJob {
    let min_workers = rng.pick(&[1, 1, 2]).unwrap_or(1);
    let group = GroupSpec {
        command: vec!["simulated".into(), number.to_string()],
        min_workers,
        max_workers: min_workers + rng.pick(&[0, 1, 3, 6]).unwrap_or(1),
        resources: WorkerResources {
            milligpu: MILLI,
            ..WorkerResources::default()
        },
        ..GroupSpec::default()
    };
    let spec = JobSpec {
        name: original.spec.name.clone(),
        user: original.spec.user.clone(),
        queue: QUEUES[number % QUEUES.len()].to_owned(),
        groups: vec![group].into(),
        restart: RestartSpec {
            // High enough for the job to outlast the random kills.
            max_restarts: 100,
            backoff_ms: 0,
            ..original.spec.restart.clone()
        },
        grace_ms: original.spec.grace_ms,
        ..JobSpec::default()
    };
    let behaviour = ProcessBehaviour {
        run_ms: rng.between(4_000, 20_000),
        ending: ExitPattern::Succeeds,
        checkpoint_ms: Some(1_000),
        progress_ms: Some(500),
        damaged_per_mille: 0,
        straggle_ms: 0,
        regroups: rng
            .chance(CAN_REGROUP_PER_MILLE)
            .then(|| rng.chance(SURVIVES_LOSS_PER_MILLE)),
        has_imports: true,
        ..original.behaviour
    };
    PlannedJob {
        spec: Arc::new(spec),
        behaviour,
        fits: true,
    }
}

impl ChaosSim<'_> {
    /// Draws a new worker range for one of the client's elastic jobs.
    pub(super) fn draw_scale_request(&mut self, client: usize) -> Option<Request> {
        let elastic = self.clients[client].jobs.iter().filter_map(|job| {
            let planned = &self.workload.jobs[self.checkers.submissions.jobs.get(job)?.planned];
            let group = planned.spec.groups.first()?;
            let is_elastic = planned.behaviour.has_imports;
            is_elastic.then_some((*job, group.min_workers, group.max_workers))
        });
        let elastic: Vec<_> = elastic.collect();
        let rng = &mut self.rng.client;
        let (job, min, max) = rng.pick(&elastic)?;
        // The limits of queues and teams leave room for only one worker above the original minimum.
        let min_workers = rng.between(1, u64::from(min) + 1) as u32;
        Some(Request::Scale {
            job,
            group: None,
            min_workers,
            max_workers: rng.pick(&[min_workers, max.max(min_workers)])?,
            user: "tester".to_owned(),
        })
    }

    /// Schedules the result of preparing a standby process: its memory use in bytes, or a failure.
    pub(super) fn start_standby(&mut self, agent: AgentInstance, key: TaskKey) {
        let rng = &mut self.rng.machine;
        let result = if rng.chance(STANDBY_FAILS_PER_MILLE) {
            Err("simulated failure".to_owned())
        } else {
            Ok(rng.between(100, 900) << 20)
        };
        let delay = rng.between(10, 1_500);
        self.schedule_agent_input(agent, delay, AgentInput::Standby { key, result });
    }

    /// Repeats the process's announcements, as a real one does for each new agent, and enters a newer generation if
    /// possible.
    pub(super) fn on_process_poll(&mut self, boot: PowerCycle, key: TaskKey) {
        let process = match self.machines[boot.machine].keeper.processes.get(&key) {
            Some(process) if self.has_power(boot) && !process.dying => process.clone(),
            _ => return,
        };
        self.calendar.schedule_in(
            POLL_INTERVAL_MS,
            ChaosEvent::Process(boot, key, ProcessEvent::Polls),
        );
        if key.rank.0 == 0 {
            let imports = Arc::new(PythonImports::default());
            self.send_to_agent(boot.machine, AgentInput::Imports(key, imports));
        }
        let Some(survives) = process.behaviour.regroups else {
            return;
        };

        let mut generation = process.membership.entered;
        let announced = process.membership.announced.as_ref();
        let upcoming = announced.filter(|order| order.number > generation && !order.is_broken);
        let kill_rate = if upcoming.is_some() {
            FORMING_KILLS_PER_MILLE
        } else {
            STEADY_KILLS_PER_MILLE
        };
        if self.healing.is_none() && self.rng.machine.chance(kill_rate) {
            return self.end_process(boot, key, ProcessExit::Early { code: KILLED_CODE });
        }

        match upcoming {
            Some(order) if order.members.contains(&key.rank) => {
                if let Some(ends_ms) = self.rendezvous(order) {
                    generation = order.number;
                    self.enter_generation(boot, &process, order, ends_ms);
                }
            }
            // A former member that the new generation leaves out exits cleanly.
            Some(_) if generation > 0 => {
                return self.end_process(boot, key, ProcessExit::Early { code: 0 });
            }
            _ => {}
        }
        let membership = MembershipReport {
            generation,
            port: 1,
            survives_loss: survives,
            pause_ms: 20,
        };
        self.send_to_agent(boot.machine, AgentInput::Membership(key, membership));
    }

    /// Returns the time at which training will end, or `None` if a member is not ready to join.
    fn rendezvous(&self, order: &GenerationOrder) -> Option<u64> {
        let members = order.members.iter().map(|rank| {
            let key = TaskKey {
                job: order.job,
                epoch: order.epoch,
                rank: *rank,
            };
            let process = self
                .machines
                .iter()
                .find_map(|machine| machine.keeper.processes.get(&key))?;
            let is_informed = process.membership.announced.as_ref()?.number >= order.number;
            (is_informed && !process.dying).then_some(process)
        });
        // All members finish together with the first one.
        members.collect::<Option<Vec<_>>>()?.first()?.ends_ms
    }

    fn enter_generation(
        &mut self,
        boot: PowerCycle,
        process: &SimProcess,
        order: &GenerationOrder,
        ends_ms: u64,
    ) {
        let key = process.key;
        let checker = &mut self.checkers.generations;
        let verdict = checker.on_enter(key, process.membership.entered, order);
        self.record_verdict(verdict);
        if order.members.first() == Some(&key.rank) {
            self.counts.regroups += 1;
        }
        if let Some(stored) = self.machines[boot.machine].keeper.processes.get_mut(&key) {
            stored.membership.entered = order.number;
        }
        self.end_process(boot, key, ProcessExit::AfterTraining { ends_ms });
    }

    /// Replaces the process's scheduled end.
    fn end_process(&mut self, boot: PowerCycle, key: TaskKey, exit: ProcessExit) {
        let (ends_ms, code) = match exit {
            ProcessExit::Early { code } => (self.now(), code),
            ProcessExit::AfterTraining { ends_ms } => (ends_ms.max(self.now()), 0),
        };
        let Some(process) = self.machines[boot.machine].keeper.processes.get_mut(&key) else {
            return;
        };
        process.ends_ms = Some(ends_ms);
        process.code = code;
        process.dying = matches!(exit, ProcessExit::Early { .. });
        process.version += 1;
        let version = process.version;
        let event = ChaosEvent::Process(boot, key, ProcessEvent::Ends { version });
        self.calendar.schedule_at(ends_ms, event);
    }
}
