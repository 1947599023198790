//! Elastic jobs, which resize while running: processes that regroup or die, and standbys.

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
const KILLED_CODE: i32 = 137;

#[derive(Clone, Debug, Default)]
pub(crate) struct GenerationState {
    /// The generation that the process has entered; 0 before the first.
    pub(crate) entered: u32,
    pub(crate) announced: Option<Arc<GenerationOrder>>,
}

/// For a third of the seeds, makes every fourth job one that borrows GPUs. Most of these resize in place.
pub(super) fn add_elastic_jobs(workload: &mut ChaosWorkload, nodes: &[NodeSpec], seed: u64) {
    let gpus: usize = nodes.iter().map(|node| node.gpus.len()).sum();
    if !seed.is_multiple_of(3) || gpus < 4 {
        return;
    }
    let mut rng = SimRng::new(seed, 32);
    for (number, job) in workload
        .jobs
        .iter_mut()
        .enumerate()
        .filter(|(number, _)| number % 4 == 1)
    {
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
        groups: vec![group],
        restart: RestartSpec {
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
        regroups: rng.chance(800).then(|| rng.chance(800)),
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
        let resizing = self.clients[client].jobs.iter().filter_map(|job| {
            let planned = &self.workload.jobs[self.checkers.submissions.jobs.get(job)?.planned];
            let group = planned.spec.groups.first()?;
            planned
                .behaviour
                .has_imports
                .then_some((*job, group.min_workers, group.max_workers))
        });
        let resizing: Vec<_> = resizing.collect();
        if resizing.is_empty() {
            return None;
        }
        let rng = &mut self.rng.client;
        let (job, min, max) = rng.pick(&resizing)?;
        let min_workers = rng.between(1, u64::from(min) + 1) as u32;
        Some(Request::Scale {
            job,
            group: None,
            min_workers,
            max_workers: rng.pick(&[min_workers, max.max(min_workers)])?,
            user: "tester".to_owned(),
        })
    }

    pub(super) fn start_standby(&mut self, agent: AgentInstance, key: TaskKey) {
        let rng = &mut self.rng.machine;
        let result = if rng.chance(100) {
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
        let machine = &self.machines[boot.machine];
        let process = machine
            .keeper
            .processes
            .get(&key)
            .filter(|_| self.has_power(boot));
        let Some(process) = process.filter(|process| !process.dying).cloned() else {
            return;
        };
        self.calendar.schedule_in(
            POLL_INTERVAL_MS,
            ChaosEvent::Process(boot, key, ProcessEvent::Polls),
        );
        if key.rank.0 == 0 {
            self.send_to_agent(
                boot.machine,
                AgentInput::Imports(key, Arc::new(PythonImports::default())),
            );
        }
        let Some(survives) = process.behaviour.regroups else {
            return;
        };
        let mut generation = process.membership.entered;
        let upcoming = process
            .membership
            .announced
            .as_ref()
            .filter(|order| order.number > generation && !order.is_broken);
        let kill_rate = if upcoming.is_some() {
            FORMING_KILLS_PER_MILLE
        } else {
            STEADY_KILLS_PER_MILLE
        };
        if self.healing.is_none() && self.rng.machine.chance(kill_rate) {
            return self.end_process(boot, key, (self.now(), KILLED_CODE), true);
        }
        match upcoming {
            Some(order) if order.members.contains(&key.rank) => {
                if let Some(ends_ms) = self.rendezvous(order) {
                    generation = order.number;
                    self.enter_generation(boot, &process, order, ends_ms);
                }
            }
            Some(_) if generation > 0 => return self.end_process(boot, key, (self.now(), 0), true),
            _ => {}
        }
        let membership = MembershipReport {
            generation,
            port: 1,
            survives,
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
            (process.membership.announced.as_ref()?.number >= order.number && !process.dying)
                .then_some(process)
        });
        members.collect::<Option<Vec<_>>>()?.first()?.ends_ms
    }

    fn enter_generation(
        &mut self,
        boot: PowerCycle,
        process: &SimProcess,
        order: &GenerationOrder,
        ends_ms: u64,
    ) {
        let verdict =
            self.checkers
                .generations
                .on_enter(process.key, process.membership.entered, order);
        self.record_verdict(verdict);
        self.counts.regroups += u64::from(order.members.first() == Some(&process.key.rank));
        if let Some(stored) = self.machines[boot.machine]
            .keeper
            .processes
            .get_mut(&process.key)
        {
            stored.membership.entered = order.number;
        }
        self.end_process(boot, process.key, (ends_ms.max(self.now()), 0), false);
    }

    fn end_process(
        &mut self,
        machine: PowerCycle,
        key: TaskKey,
        (ends_ms, code): (u64, i32),
        is_early: bool,
    ) {
        if let Some(process) = self.machines[machine.machine]
            .keeper
            .processes
            .get_mut(&key)
        {
            process.ends_ms = Some(ends_ms);
            process.code = code;
            process.dying = is_early;
            process.version += 1;
            let version = process.version;
            self.calendar.schedule_at(
                ends_ms,
                ChaosEvent::Process(machine, key, ProcessEvent::Ends { version }),
            );
        }
    }
}
