//! Agents: starts and crashes of agents and machines, steps of agent cores, and what a shell owes them.

use berth_agent_core::{
    AgentConfig, AgentCore, DamagedCheckpoint, Effect, Input, PrepareFault, Prepared,
};
use berth_agent_protocol::LaunchTask;
use berth_types::{CheckpointKey, CheckpointRecord, CopyOrder, HealthCheck, JobId, Rank};

use super::{EPOCH_MS, Event, PowerOn, World};
use crate::client::{Operation, Purpose};
use crate::digest::Digest;
use crate::event_log::Actor;
use crate::machine::{Keeper, Machine, MachineBoot};
use crate::report::Violation;
use crate::stream::Frame;

/// How often an agent's tick is due.
const AGENT_TICK_MS: u64 = 100;

/// Orders to the keeper are carried out well within this time.
pub(crate) const JUST_HEARD_MS: u64 = 100;

impl World<'_> {
    /// True while the operator's word that a machine is dead is on its way.
    pub(super) fn is_being_fenced(&self, number: usize) -> bool {
        let operator = &self.clients[self.operator()];
        let sent = operator.call.iter().filter_map(|call| match &call.purpose {
            Purpose::Operate(operation) => Some(operation),
            _ => None,
        });
        sent.chain(&operator.operations)
            .any(|own| matches!(own, Operation::Fence { machine, .. } if *machine == number))
    }

    pub(crate) fn on_machine_starts(&mut self, number: usize) {
        if !self.can_boot(number) {
            return;
        }
        // Whoever vouches for that keeps it off.
        if !self.machines[number].power && self.is_being_fenced(number) {
            return self.calendar.after(500, Event::MachineStarts(number));
        }
        let machine = &mut self.machines[number];
        if machine.power {
            return;
        }
        machine.power = true;
        machine.boot += 1;
        machine.keeper.incarnation = self.fates.machine.bits() | 1;
        let boot = machine.boot;
        self.note(
            Actor::Machine(number),
            "gets power for the {}. time",
            [boot, 0, 0, 0],
        );
        self.calendar.after(100, Event::AgentStarts(number));
        let keeper = PowerOn {
            machine: number,
            boot,
        };
        self.calendar.after(100, Event::KeeperLease(keeper));
    }

    /// The machine goes off once its agent has emptied it.
    pub(crate) fn shut_down(&mut self, number: usize) -> bool {
        let machine = &mut self.machines[number];
        machine.is_shutting_down = machine.power;
        machine.power
    }

    /// A shutdown that is still under way when the cluster heals is called off.
    fn watch_shutdown(&mut self, number: usize) {
        if !self.machines[number].is_shutting_down {
            return;
        }
        let goes_on = self.healing.is_none();
        self.machines[number].is_shutting_down = goes_on;
        self.step_agent(number, Input::Shutdown(goes_on));
        if (self.machines[number].agent.as_ref()).is_some_and(AgentCore::is_vacated) {
            self.switch_off(number);
        }
    }

    /// The machine is off for a while.
    pub(crate) fn switch_off(&mut self, number: usize) {
        self.lose_machine(number);
        let pause = self.fates.fault.between(1_000, 30_000);
        self.calendar.after(pause, Event::MachineStarts(number));
    }

    /// Power is gone: agent, keeper and processes with it.
    pub(crate) fn lose_machine(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        if !machine.power {
            return;
        }
        machine.power = false;
        machine.is_shutting_down = false;
        machine.agent = None;
        let session = machine.session.take();
        self.note(Actor::Machine(number), "loses power", [0; 4]);
        self.renew_keeper(number);
        if self.fates.machine.chance(500) {
            // The disk is gone, too.
            self.machines[number].keeper = Keeper::default();
            self.machines[number].copies.clear();
        }
        if let Some(session) = session {
            self.agent_end_lost(session, true);
        }
    }

    pub(crate) fn on_agent_starts(&mut self, number: usize) {
        let now = self.now();
        let machine = &mut self.machines[number];
        if !machine.power || machine.agent.is_some() {
            return;
        }
        machine.agent_boot += 1;
        machine.agent_socket = machine.socket;
        machine.skew_ms = self.fates.machine.between(0, self.options.skew_ms);
        machine.dialing = false;
        machine.session = None;
        let clock = EPOCH_MS + now + machine.skew_ms;
        let config = AgentConfig::default();
        let agent = AgentCore::new(config, machine.fence, clock);
        machine.agent = Some(agent.knowing(machine.masters.clone()));
        machine.look_up_masters();
        let state = Input::KeeperState {
            incarnation: machine.keeper.incarnation,
            tasks: machine.keeper.state(),
        };
        let boot = machine.agent_boot;
        self.note(
            Actor::Machine(number),
            "starts its agent for the {}. time",
            [boot, 0, 0, 0],
        );
        let at = self.agent_of(number);
        self.calendar.after(AGENT_TICK_MS, Event::AgentTick(at));
        self.step_agent(number, state);
        let copies = self.machines[number].copy_store();
        self.step_agent(number, Input::CopyStore(copies));
    }

    /// The agent's process ends without warning; keeper and tasks live on.
    pub(crate) fn crash_agent(&mut self, number: usize) {
        let machine = &mut self.machines[number];
        if machine.agent.take().is_none() {
            return;
        }
        let session = machine.session.take();
        self.note(Actor::Machine(number), "loses its agent", [0; 4]);
        if let Some(session) = session {
            self.agent_end_lost(session, false);
        }
    }

    pub(crate) fn on_agent_tick(&mut self, at: MachineBoot) {
        if self.agent_runs(at) {
            self.calendar.after(AGENT_TICK_MS, Event::AgentTick(at));
            self.step_agent(at.machine, Input::Tick);
            self.watch_shutdown(at.machine);
        }
    }

    pub(crate) fn on_agent_hears(&mut self, at: MachineBoot, input: Input) {
        if self.agent_runs(at) {
            self.step_agent(at.machine, input);
        }
    }

    /// One input for a running agent.
    pub(crate) fn step_agent(&mut self, number: usize, input: Input) {
        let now = self.now();
        let machine = &mut self.machines[number];
        let clock = EPOCH_MS + now + machine.skew_ms;
        let Some(agent) = machine.agent.as_mut() else {
            return;
        };
        let spoke = matches!(input, Input::Directive { .. });
        let mut effects = Vec::new();
        agent.step(clock, input, &mut effects);
        let refused = effects.iter().any(|e| matches!(e, Effect::Refused { .. }));
        if spoke && !refused {
            let silence_ms = now - machine.heard_ms;
            // What a silence has led to may still be on its way when the next word comes right after the first.
            let at_once = silence_ms < JUST_HEARD_MS;
            machine.silence_ms = silence_ms.max(if at_once { machine.silence_ms } else { 0 });
            machine.heard_ms = now;
        }
        let held = agent.held() as u64;
        let dial = agent.wants_connection() && !machine.dialing;
        machine.dialing |= dial;
        let at = self.agent_of(number);
        self.log.mark(
            now,
            Actor::Machine(number),
            effects.len() as u64,
            (held << 1) | u64::from(spoke),
        );
        if dial {
            let pause = self.fates.machine.between(0, 100);
            self.calendar.after(pause, Event::Dial(at));
        }
        for effect in effects {
            self.on_agent_effect(at, effect);
        }
    }

    fn on_agent_effect(&mut self, at: MachineBoot, effect: Effect) {
        match effect {
            Effect::Register {
                session,
                incarnation,
                fence,
                inventory,
            } => {
                let frame = Frame::Register {
                    incarnation,
                    cluster_id: fence.cluster_id,
                    inventory,
                };
                self.send_up(session, frame);
            }
            Effect::Report { session, report } => self.send_up(session, Frame::Report(report)),
            Effect::SaveFence(fence) => self.machines[at.machine].fence = fence,
            Effect::SaveMasters(learned) => self.machines[at.machine].learn(learned),
            Effect::Prepare { launch } => {
                let result = self.prepare(&launch);
                let (least, most) = self.options.local.prepare_ms;
                let delay = self.fates.machine.between(least, most);
                let key = launch.key;
                self.agent_later(at, delay, Input::Prepared { key, result });
            }
            Effect::Spawn { .. }
            | Effect::Signal { .. }
            | Effect::PersistExit { .. }
            | Effect::Forget { .. }
            | Effect::RenewLease { .. } => self.order_keeper(at, effect),
            Effect::VerifyCheckpoint {
                job,
                epoch,
                step,
                path,
                save_ms,
                ..
            } => {
                let record = CheckpointRecord {
                    epoch,
                    step,
                    path,
                    bytes: 1_000,
                    manifest_sha256: format!("{job}-{epoch}-{step}"),
                    save_ms,
                };
                self.verified(at, job, record);
            }
            Effect::TellTask { key, message } => self.tell_task(at.machine, key, &message),
            // Simulated tasks save in one piece.
            Effect::PruneCheckpoints { .. } | Effect::JoinCheckpoint { .. } => {}
            Effect::CopyCheckpoint(order) => self.copy_checkpoint(at, order),
            Effect::DropCopies(keys) => self.drop_copies(at, &keys),
            Effect::LookAtGpus { .. } | Effect::EndProcess { .. } | Effect::RunHook(_) => {} // No GPUs of a driver, no hooks.
            Effect::CheckDriver { .. } | Effect::Reboot => {} // Its agents do not say that they can reboot.
            Effect::ShowStacks { .. } | Effect::Warn { .. } | Effect::Revoke(_) => {}
            Effect::StartStandby { key, .. } => self.start_standby(at, key),
            Effect::EndStandby { .. } | Effect::Deliver { .. } | Effect::TellStop { .. } => {}
            Effect::Probe(probe) => self.probe(at, &probe),
            Effect::RunCheck { check } => self.run_check(check, at),
            Effect::Disconnect { session } => self.on_disconnect(at.machine, session),
            Effect::Refused { session, refusal } => self.say(
                Actor::Machine(at.machine),
                "refuses a directive of session {}",
                [session, 0, 0, 0],
                &refusal.to_string(),
            ),
        }
    }

    fn on_disconnect(&mut self, number: usize, session: u64) {
        let machine = &mut self.machines[number];
        if machine.session == Some(session) {
            machine.session = None;
        }
        self.agent_gives_up(number, session);
    }

    /// Whoever has a checkpoint gives it, unless its machine is off.
    fn copy_checkpoint(&mut self, at: MachineBoot, order: CopyOrder) {
        let checkpoint = order.key();
        let delay = self.fates.machine.between(10, 500);
        let gives = |machine: &Machine| {
            let mut holders = order.holders.iter();
            machine.power && holders.any(|holder| holder.node == machine.spec.name)
        };
        if !self.machines.iter().any(gives) {
            let reason = "nobody is there".to_owned();
            self.agent_later(at, delay, Input::CopyFailed { checkpoint, reason });
            return;
        }
        let machine = &mut self.machines[at.machine];
        machine.copies.insert(checkpoint);
        let copies = machine.copy_store();
        self.agent_later(at, delay, Input::CopyStore(copies));
    }

    fn drop_copies(&mut self, at: MachineBoot, keys: &[CheckpointKey]) {
        let machine = &mut self.machines[at.machine];
        machine.copies.retain(|copy| !keys.contains(copy));
        let left = machine.copy_store();
        self.agent_later(at, 1, Input::CopyStore(left));
    }

    /// The agent itself ends a stream, and tries somebody else first.
    fn agent_gives_up(&mut self, machine: usize, session: u64) {
        if let Some(stream) = self.streams.open.get(&session) {
            self.machines[machine].left(stream.host);
        }
        self.agent_end_lost(session, false);
    }

    /// Machines of this world are sound whenever they answer.
    fn run_check(&mut self, check: HealthCheck, machine: MachineBoot) {
        let input = Box::new(Input::Checked {
            check,
            passed: true,
            text: "sound".to_owned(),
        });
        self.calendar.after(1, Event::AgentHears { machine, input });
    }

    /// Files never go bad here: every checkpoint that is looked at is good.
    fn verified(&mut self, at: MachineBoot, job: JobId, record: CheckpointRecord) {
        let (epoch, step) = (record.epoch, record.step);
        let delay = self.fates.machine.between(5, 50);
        let input = Input::CheckpointVerified {
            job,
            epoch,
            step,
            result: Ok(record),
        };
        self.agent_later(at, delay, input);
    }

    /// An order to the keeper, through a pipe that keeps the order.
    fn order_keeper(&mut self, at: MachineBoot, effect: Effect) {
        let socket = self.machines[at.machine].agent_socket;
        let pipe = &mut self.machines[at.machine].pipe_ms;
        let arrives =
            self.calendar.now_ms() + self.fates.machine.between(0, self.options.local.order_ms);
        *pipe = arrives.max(*pipe);
        let event = Event::KeeperActs {
            machine: at,
            socket,
            order: Box::new(effect),
        };
        self.calendar.at(*pipe, event);
    }

    /// A fact for this agent, if it still runs then.
    pub(crate) fn agent_later(&mut self, machine: MachineBoot, delay_ms: u64, input: Input) {
        let input = Box::new(input);
        self.calendar
            .after(delay_ms, Event::AgentHears { machine, input });
    }

    fn prepare(&mut self, launch: &LaunchTask) -> Result<Prepared, PrepareFault> {
        let faulty = self.healing.is_none();
        if faulty && launch.key.rank == Rank(0) {
            let rate = self.options.spawn_fault_per_mille;
            if self.fates.machine.chance(rate) {
                let port = launch.master_port;
                return Err(PrepareFault::PortInUse { port });
            }
        }
        let rate = self
            .load
            .behaviour(launch)
            .map_or(0, |b| b.damaged_per_mille);
        let mut prepared = Prepared {
            checkpoint_dir: format!("/checkpoints/{}/{}", launch.key.job, launch.key.epoch),
            ..Prepared::default()
        };
        for record in launch.resume_from.iter() {
            let sum = Digest::of_bytes(record.manifest_sha256.as_bytes());
            if sum % 1_000 >= u64::from(rate) {
                prepared.resume = Some(record.clone());
                break;
            }
            prepared.damaged.push(DamagedCheckpoint {
                epoch: record.epoch,
                step: record.step,
                reason: "simulated damage".into(),
            });
        }
        let ordered = launch
            .resume_from
            .windows(2)
            .all(|w| (w[0].epoch, w[0].step) > (w[1].epoch, w[1].step));
        let older = launch
            .resume_from
            .iter()
            .all(|c| c.epoch < launch.key.epoch);
        self.judge(Violation::unless(
            ordered && older,
            "a job resumes from its newest checkpoint",
            || format!("{:?} was handed {:?}", launch.key, launch.resume_from),
        ));
        Ok(prepared)
    }
}
