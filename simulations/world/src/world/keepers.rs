//! Simulated keepers and task processes: agents' requests, exits, progress, checkpoints, and the lease of a node
//! without an agent.

use berth_agent_core::{AgentEffect, AgentInput, StopSignal, TaskMessage};
use berth_types::{TaskKey, TaskProgress};

use super::{ChaosEvent, ChaosSim, EPOCH_MS, PowerCycle, ProcessEvent};
use crate::event_log::Actor;
use crate::machine::{
    ActualExit, AgentInstance, MachineTime, SimKeeper, SimProcess, SimSpawnResult,
};
use crate::workload::STEP_MS;

const LEASE_CHECK_MS: u64 = 250;

impl ChaosSim<'_> {
    fn clock(&self, machine: usize) -> MachineTime {
        let skew = self
            .machines
            .get(machine)
            .map_or(0, |machine| machine.skew_ms);
        let virtual_ms = self.now();
        MachineTime {
            virtual_ms,
            local_ms: EPOCH_MS + virtual_ms + skew,
        }
    }

    /// True if the machine is on and has not rebooted since `boot`.
    pub(super) fn has_power(&self, boot: PowerCycle) -> bool {
        self.machines
            .get(boot.machine)
            .is_some_and(|machine| machine.has_power && machine.boot == boot.boot)
    }

    pub(crate) fn on_keeper_request(
        &mut self,
        agent: AgentInstance,
        socket: u64,
        request: AgentEffect,
    ) {
        let now = self.clock(agent.machine);
        let machine = &mut self.machines[agent.machine];
        // Requests that a dead agent left in the pipe still arrive, but only until a new agent starts.
        if machine.socket != socket || !machine.has_power || machine.agent_boot != agent.agent_boot
        {
            return;
        }
        match request {
            AgentEffect::Spawn {
                launch,
                prepared,
                meta,
            } => {
                let key = launch.key;
                let (answer, started) =
                    machine
                        .keeper
                        .spawn(&launch, &prepared, meta, &self.workload, now);
                if started {
                    self.on_spawned(agent.machine, key);
                }
                let input = match answer {
                    SimSpawnResult::Running(pid, at_ms) => AgentInput::Spawned { key, pid, at_ms },
                    SimSpawnResult::Ended(exit) => {
                        let machine = &mut self.machines[agent.machine];
                        machine
                            .exits
                            .entry(key)
                            .or_insert(exit_without_process(exit.code));
                        AgentInput::TaskExited { key, exit }
                    }
                };
                self.send_to_agent(agent.machine, input);
            }
            AgentEffect::Signal {
                key,
                signal,
                by_node,
            } => self.signal(agent.machine, key, signal, by_node),
            AgentEffect::PersistExit { key, exit } => {
                if let Some(exit) = machine.keeper.persist_exit(key, exit) {
                    machine
                        .exits
                        .entry(key)
                        .or_insert(exit_without_process(exit.code));
                    self.send_to_agent(agent.machine, AgentInput::TaskExited { key, exit });
                }
            }
            AgentEffect::Forget { key } => {
                let verdict = self
                    .checkers
                    .exits
                    .on_forget(machine, key, &self.latest.state);
                self.record_verdict(verdict);
                self.machines[agent.machine].keeper.forget(key);
            }
            AgentEffect::RenewLease { lease_ms } => {
                machine.keeper.lease_ends_ms = Some(now.virtual_ms + lease_ms);
            }
            _ => {}
        }
    }

    pub(super) fn on_process_event(&mut self, boot: PowerCycle, key: TaskKey, event: ProcessEvent) {
        match event {
            ProcessEvent::Ends { version } => self.on_process_ends(boot, key, version),
            ProcessEvent::Reports { checkpoint } => self.on_process_report(boot, key, checkpoint),
            ProcessEvent::Polls => self.on_process_poll(boot, key),
        }
    }

    pub(super) fn send_to_agent(&mut self, machine: usize, input: AgentInput) {
        let agent = self.current_agent(machine);
        let delay = self.rng.machine.between(0, self.options.local.answer_ms);
        self.schedule_agent_input(agent, delay, input);
    }

    fn on_spawned(&mut self, index: usize, key: TaskKey) {
        self.counts.spawned += 1;
        self.log_event(
            Actor::Machine(index),
            "starts task {}.{}.{}",
            [key.job.0, key.epoch.0.into(), key.rank.0.into(), 0],
        );
        let verdict = self.checkers.on_spawn(&self.machines, index, key);
        self.record_verdict(self.check_role_order(index, key));
        self.record_verdict(verdict);
        let machine = &mut self.machines[index];
        machine.spawned.insert(key);
        let boot = PowerCycle {
            machine: index,
            boot: machine.boot,
        };
        let Some(process) = machine.keeper.processes.get(&key) else {
            return;
        };
        let behaviour = process.behaviour;
        if let Some(ends_ms) = process.ends_ms {
            let machine = boot;
            let version = process.version;
            self.calendar.schedule_at(
                ends_ms,
                ChaosEvent::Process(machine, key, ProcessEvent::Ends { version }),
            );
        }
        if behaviour.has_imports {
            self.calendar.schedule_in(
                super::resizing::POLL_INTERVAL_MS,
                ChaosEvent::Process(boot, key, ProcessEvent::Polls),
            );
        }
        let reports = [
            (behaviour.checkpoint_ms, true),
            (behaviour.progress_ms, false),
        ];
        for (period, checkpoint) in reports {
            if let (0, Some(period)) = (key.rank.0, period) {
                let event = ChaosEvent::Process(boot, key, ProcessEvent::Reports { checkpoint });
                self.calendar.schedule_in(period, event);
            }
        }
    }

    fn signal(&mut self, index: usize, key: TaskKey, signal: StopSignal, by_lease: bool) {
        let now = self.clock(index);
        let machine = &mut self.machines[index];
        let Some(process) = machine.keeper.processes.get_mut(&key) else {
            return;
        };
        process.by_lease |= by_lease;
        let changed = machine
            .keeper
            .signal(key, signal, now, &mut self.rng.machine);
        let kill = u64::from(signal == StopSignal::Kill);
        self.log_event(
            Actor::Machine(index),
            "signals task {}.{}.{}, kill {}",
            [key.job.0, key.epoch.0.into(), key.rank.0.into(), kill],
        );
        let machine = &self.machines[index];
        let verdict = self.checkers.tombstones.on_signal(
            machine,
            key,
            by_lease,
            now.virtual_ms,
            &self.latest.state,
        );
        self.record_verdict(verdict);
        if !by_lease {
            self.record_verdict(self.check_drained(key));
        }
        if let Some((version, ends_ms)) = changed {
            let machine = PowerCycle {
                machine: index,
                boot: self.machines[index].boot,
            };
            self.calendar.schedule_at(
                ends_ms,
                ChaosEvent::Process(machine, key, ProcessEvent::Ends { version }),
            );
        }
    }

    pub(crate) fn on_process_ends(&mut self, boot: PowerCycle, key: TaskKey, version: u64) {
        let now = self.clock(boot.machine);
        if !self.has_power(boot) {
            return;
        }
        let machine = &mut self.machines[boot.machine];
        let current = machine.keeper.processes.get(&key);
        if current.is_none_or(|process| process.version != version) {
            return;
        }
        let Some((process, exit)) = machine.keeper.record_exit(key, now) else {
            return;
        };
        let end = ActualExit {
            code: exit.code,
            is_voluntary: !process.dying,
        };
        machine.exits.insert(key, end);
        let code = u64::try_from(exit.code).unwrap_or(u64::MAX);
        self.log_event(
            Actor::Machine(boot.machine),
            "ends task {}.{}.{} with code {}",
            [key.job.0, key.epoch.0.into(), key.rank.0.into(), code],
        );
        self.send_to_agent(boot.machine, AgentInput::TaskExited { key, exit });
    }

    pub(crate) fn on_process_report(&mut self, boot: PowerCycle, key: TaskKey, checkpoint: bool) {
        let now = self.now();
        if !self.has_power(boot) {
            return;
        }
        let Some(process) = self.machines[boot.machine].keeper.processes.get(&key) else {
            return;
        };
        let step = process.step(now);
        let behaviour = process.behaviour;
        let period = if checkpoint {
            behaviour.checkpoint_ms
        } else {
            behaviour.progress_ms
        };
        let input = if checkpoint {
            let checkpoint = process.checkpoint(now);
            AgentInput::CheckpointReported { key, checkpoint }
        } else {
            let progress = TaskProgress {
                step,
                samples: step * 32,
                step_us: Some(STEP_MS * 1_000),
                ..TaskProgress::default()
            };
            self.report_metrics(boot.machine, key, step);
            AgentInput::Progress { key, progress }
        };
        self.send_to_agent(boot.machine, input);
        if let Some(period) = period {
            let machine = boot;
            self.calendar.schedule_in(
                period,
                ChaosEvent::Process(machine, key, ProcessEvent::Reports { checkpoint }),
            );
        }
    }

    /// Delivers a message to a task. The task responds only to a checkpoint request, if it supports them.
    pub(crate) fn send_to_task(&mut self, index: usize, key: TaskKey, message: &TaskMessage) {
        if let TaskMessage::Generation { order: request, .. } = message
            && let Some(process) = self.machines[index].keeper.processes.get_mut(&key)
        {
            process.membership.announced = Some(std::sync::Arc::clone(request));
        }
        if !matches!(message, TaskMessage::SaveCheckpoint { .. }) {
            return;
        }
        let process = self.machines[index].keeper.processes.get(&key);
        let can_checkpoint =
            |process: &&SimProcess| key.rank.0 == 0 && process.behaviour.saves_on_request();
        if let Some(process) = process.filter(can_checkpoint) {
            let checkpoint = process.checkpoint(self.now());
            self.send_to_agent(index, AgentInput::CheckpointReported { key, checkpoint });
        }
    }

    /// Kills the keeper and its tasks. A new keeper recovers the records, and the agent reconnects to it.
    pub(crate) fn lose_keeper(&mut self, index: usize) -> bool {
        if !self.machines[index].has_power {
            return false;
        }
        self.log_event(Actor::Machine(index), "loses its keeper", [0; 4]);
        self.replace_keeper(index);
        let machine = self.current_agent(index);
        let socket = self.machines[index].socket;
        let delay = self.rng.machine.between(4, 50);
        self.calendar
            .schedule_in(delay, ChaosEvent::KeeperConnected { machine, socket });
        true
    }

    /// Sends the new keeper's state to the agent that has reconnected.
    pub(crate) fn on_keeper_connected(&mut self, agent: AgentInstance, socket: u64) {
        if !self.is_agent_running(agent) || self.machines[agent.machine].socket != socket {
            return;
        }
        let machine = &mut self.machines[agent.machine];
        machine.agent_socket = socket;
        let state = AgentInput::KeeperState {
            incarnation: machine.keeper.incarnation,
            tasks: machine.keeper.all_records(),
        };
        self.step_agent(agent.machine, state);
    }

    /// Starts a new keeper from the old keeper's records.
    pub(crate) fn replace_keeper(&mut self, index: usize) {
        let now = self.clock(index);
        let incarnation = self.rng.machine.bits() | 1;
        let machine = &mut self.machines[index];
        let old_keeper = std::mem::take(&mut machine.keeper);
        let (keeper, lost_tasks) = SimKeeper::restart_from(old_keeper, incarnation, now);
        machine.keeper = keeper;
        machine.socket += 1;
        for key in lost_tasks {
            machine.exits.insert(key, exit_without_process(-1));
        }
    }

    pub(crate) fn on_keeper_lease(&mut self, boot: PowerCycle) {
        if !self.has_power(boot) {
            return;
        }
        self.calendar
            .schedule_in(LEASE_CHECK_MS, ChaosEvent::KeeperLease(boot));
        let now = self.now();
        for key in self.machines[boot.machine].keeper.lease_expired_tasks(now) {
            self.signal(boot.machine, key, StopSignal::Kill, true);
        }
    }
}

fn exit_without_process(code: i32) -> ActualExit {
    ActualExit {
        code,
        is_voluntary: false,
    }
}
