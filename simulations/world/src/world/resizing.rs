//! Jobs that change their size while they run: processes that regroup or die, and standbys.

use std::sync::Arc;

use berth_agent_core::Input;
use berth_agent_protocol::Imports;
use berth_api::Request;
use berth_types::{
    GenerationOrder, GroupSpec, JobSpec, MILLI, Membership, NodeSpec, Resources, RestartSpec,
    TaskKey,
};

use super::World;
use super::event::{Event, PowerOn};
use crate::machine::{MachineBoot, Process};
use crate::rng::Dice;
use crate::workload::{Behaviour, Ending, PlannedJob, QUEUES, Workload};

/// How often such a process looks at what it was told.
pub(super) const LOOK_MS: u64 = 150;
/// It is killed at so many of a thousand looks, and at more while its generation forms.
const KILLS_PER_MILLE: (u32, u32) = (4, 40);
const KILLED: i32 = 137;

/// What a process knows of its generations.
#[derive(Clone, Debug, Default)]
pub(crate) struct Part {
    /// The one that it has entered; 0 before the first.
    pub(crate) entered: u32,
    pub(crate) told: Option<Arc<GenerationOrder>>,
}

/// Every other job of a third of the seeds becomes one that borrows GPUs, most of them in place.
pub(super) fn vary(load: &mut Workload, nodes: &[NodeSpec], seed: u64) {
    let gpus: usize = nodes.iter().map(|node| node.gpus.len()).sum();
    if !seed.is_multiple_of(3) || gpus < 4 {
        return;
    }
    let mut dice = Dice::new(seed, 32);
    for (number, job) in load
        .jobs
        .iter_mut()
        .enumerate()
        .filter(|(number, _)| number % 4 == 1)
    {
        *job = borrower(number, job, &mut dice);
    }
}

fn borrower(number: usize, before: &PlannedJob, dice: &mut Dice) -> PlannedJob {
    let least = dice.pick(&[1, 1, 2]).unwrap_or(1);
    let group = GroupSpec {
        command: vec!["simulated".into(), number.to_string()],
        min_workers: least,
        max_workers: least + dice.pick(&[0, 1, 3, 6]).unwrap_or(1),
        resources: Resources {
            milligpu: MILLI,
            ..Resources::default()
        },
        ..GroupSpec::default()
    };
    let spec = JobSpec {
        name: before.spec.name.clone(),
        user: before.spec.user.clone(),
        queue: QUEUES[number % QUEUES.len()].to_owned(),
        groups: vec![group],
        restart: RestartSpec {
            max_restarts: 100,
            backoff_ms: 0,
            ..before.spec.restart.clone()
        },
        grace_ms: before.spec.grace_ms,
        ..JobSpec::default()
    };
    let behaviour = Behaviour {
        run_ms: dice.between(4_000, 20_000),
        ending: Ending::Well,
        checkpoint_ms: Some(1_000),
        progress_ms: Some(500),
        damaged_per_mille: 0,
        late_ms: 0,
        regroups: dice.chance(800).then(|| dice.chance(800)),
        has_imports: true,
        ..before.behaviour
    };
    PlannedJob {
        spec: Arc::new(spec),
        behaviour,
        fits: true,
    }
}

impl World<'_> {
    /// A client gives one of its jobs that resize another range.
    pub(super) fn scaling(&mut self, client: usize) -> Option<Request> {
        let resizing = self.clients[client].jobs.iter().filter_map(|job| {
            let planned = &self.load.jobs[self.checkers.submissions.jobs.get(job)?.planned];
            let group = planned.spec.groups.first()?;
            (planned.behaviour.has_imports).then_some((*job, group.min_workers, group.max_workers))
        });
        let resizing: Vec<_> = resizing.collect();
        if resizing.is_empty() {
            return None;
        }
        let dice = &mut self.fates.client;
        let (job, least, most) = dice.pick(&resizing)?;
        let min_workers = dice.between(1, u64::from(least) + 1) as u32;
        Some(Request::Scale {
            job,
            group: None,
            min_workers,
            max_workers: dice.pick(&[min_workers, most.max(min_workers)])?,
            user: "tester".to_owned(),
        })
    }

    pub(super) fn start_standby(&mut self, at: MachineBoot, key: TaskKey) {
        let dice = &mut self.fates.machine;
        let result = match dice.chance(100) {
            true => Err("simulated failure".to_owned()),
            false => Ok(dice.between(100, 900) << 20),
        };
        let delay = dice.between(10, 1_500);
        self.agent_later(at, delay, Input::Standby { key, result });
    }

    /// A process says again what it is, as it does to each new agent, and goes on to a newer generation if it can.
    pub(super) fn on_process_looks(&mut self, at: PowerOn, key: TaskKey) {
        let machine = &self.machines[at.machine];
        let process = machine
            .keeper
            .processes
            .get(&key)
            .filter(|_| self.has_power(at));
        let Some(process) = process.filter(|process| !process.dying).cloned() else {
            return;
        };
        self.calendar
            .after(LOOK_MS, Event::ProcessLooks { machine: at, key });
        if key.rank.0 == 0 {
            self.tell_agent(
                at.machine,
                Input::Imports(key, Arc::new(Imports::default())),
            );
        }
        let Some(survives) = process.behaviour.regroups else {
            return;
        };
        let mut generation = process.part.entered;
        let coming = process
            .part
            .told
            .as_ref()
            .filter(|order| order.number > generation && !order.is_broken);
        let kills = if coming.is_some() {
            KILLS_PER_MILLE.1
        } else {
            KILLS_PER_MILLE.0
        };
        if self.healing.is_none() && self.fates.machine.chance(kills) {
            return self.end_process(at, key, (self.now(), KILLED), true);
        }
        match coming {
            Some(order) if order.members.contains(&key.rank) => {
                if let Some(ends_ms) = self.meet(order) {
                    generation = order.number;
                    self.enter(at, &process, order, ends_ms);
                }
            }
            Some(_) if generation > 0 => return self.end_process(at, key, (self.now(), 0), true),
            _ => {}
        }
        let said = Membership {
            generation,
            port: 1,
            survives,
            pause_ms: 20,
        };
        self.tell_agent(at.machine, Input::Membership(key, said));
    }

    /// When the training will end, if all members are there to meet.
    fn meet(&self, order: &GenerationOrder) -> Option<u64> {
        let all = order.members.iter().map(|rank| {
            let key = TaskKey {
                job: order.job,
                epoch: order.epoch,
                rank: *rank,
            };
            let process = self
                .machines
                .iter()
                .find_map(|machine| machine.keeper.processes.get(&key))?;
            (process.part.told.as_ref()?.number >= order.number && !process.dying)
                .then_some(process)
        });
        all.collect::<Option<Vec<_>>>()?.first()?.ends_ms
    }

    fn enter(&mut self, at: PowerOn, process: &Process, order: &GenerationOrder, ends_ms: u64) {
        let verdict = self
            .checkers
            .generations
            .on_enter(process.key, process.part.entered, order);
        self.judge(verdict);
        self.counts.regroups += u64::from(order.members.first() == Some(&process.key.rank));
        if let Some(own) = self.machines[at.machine]
            .keeper
            .processes
            .get_mut(&process.key)
        {
            own.part.entered = order.number;
        }
        self.end_process(at, process.key, (ends_ms.max(self.now()), 0), false);
    }

    fn end_process(
        &mut self,
        machine: PowerOn,
        key: TaskKey,
        (ends_ms, code): (u64, i32),
        is_early: bool,
    ) {
        if let Some(own) = self.machines[machine.machine]
            .keeper
            .processes
            .get_mut(&key)
        {
            (own.ends_ms, own.code, own.dying) = (Some(ends_ms), code, is_early);
            own.version += 1;
            let version = own.version;
            self.calendar.at(
                ends_ms,
                Event::ProcessEnds {
                    machine,
                    key,
                    version,
                },
            );
        }
    }
}
