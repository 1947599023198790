//! Agents' streams to masters: dialling, ordered delivery, stalls, and breaks that each end notices separately.

use berth_agent_core::AgentInput;
use berth_agent_protocol::MAX_TASKS;
use berth_replica::Input;
use berth_types::MasterInfo;

use super::{ChaosEvent, ChaosSim, HostBoot};
use crate::event_log::Actor;
use crate::machine::AgentInstance;
use crate::master_host::MasterHost;
use crate::network::{NetworkEndpoint, SimNetwork};
use crate::stream::{AgentStream, StreamFrame};

/// Both ends drop a stream that has stalled for this long (HTTP/2 keepalive).
const KEEPALIVE_MS: u64 = 3_000;
const CONNECT_TIMEOUT_MS: u64 = 1_000;
/// Extra delay of a frame whose TCP segment was lost.
const RETRANSMIT_MS: u64 = 200;
const UNKNOWN_MACHINE_ID: u64 = 0;

#[derive(Clone, Copy, PartialEq, Eq)]
enum FrameDirection {
    ToMaster,
    ToAgent,
}

impl ChaosSim<'_> {
    pub(crate) fn current_agent(&self, machine: usize) -> AgentInstance {
        let agent_boot = self
            .machines
            .get(machine)
            .map_or(0, |machine| machine.agent_boot);
        AgentInstance {
            machine,
            agent_boot,
        }
    }

    /// True if the agent is up and has not restarted since this boot.
    pub(crate) fn is_agent_running(&self, agent: AgentInstance) -> bool {
        self.machines.get(agent.machine).is_some_and(|machine| {
            machine.agent_boot == agent.agent_boot && machine.agent.is_some()
        })
    }

    pub(crate) fn on_dial(&mut self, agent: AgentInstance) {
        if !self.is_agent_running(agent) {
            return;
        }
        let machine = &mut self.machines[agent.machine];
        let wants_connection = machine
            .agent
            .as_ref()
            .is_some_and(|core| core.wants_connection());
        let target = match machine.next_host() {
            Some(target) if wants_connection => target,
            _ => {
                machine.dialing = false;
                return;
            }
        };
        let endpoint = NetworkEndpoint::Master(target);
        let host = self.current_boot(target);
        let reachable = self
            .network
            .are_connected(NetworkEndpoint::Machine(agent.machine), endpoint);
        let delay = self.network.delay(&mut self.rng.network);
        let ok = reachable && self.is_master_running(host);
        // A reachable host accepts or refuses after one round trip.
        let wait = if reachable {
            2 * delay
        } else {
            CONNECT_TIMEOUT_MS
        };
        let machine = agent;
        self.calendar
            .schedule_in(wait, ChaosEvent::Dialed { machine, host, ok });
    }

    pub(crate) fn on_dialed(&mut self, agent: AgentInstance, host: HostBoot, ok: bool) {
        if !self.is_agent_running(agent) {
            return;
        }
        if !ok || !self.is_master_running(host) {
            self.machines[agent.machine].on_connection_lost(host.host);
            let pause = self.rng.machine.between(100, 500);
            self.calendar.schedule_in(pause, ChaosEvent::Dial(agent));
            return;
        }
        let session = self.streams.add(agent, host.host, host.boot);
        let machine = &mut self.machines[agent.machine];
        machine.dialing = false;
        machine.session = Some(session);
        self.log_event(
            Actor::Machine(agent.machine),
            "connects to host {} as session {}",
            [host.host as u64, session, 0, 0],
        );
        self.step_agent(agent.machine, AgentInput::Connected { session });
    }

    pub(crate) fn send_to_master(&mut self, session: u64, frame: StreamFrame) {
        self.send_frame(session, FrameDirection::ToMaster, frame);
    }

    pub(crate) fn send_from_master(&mut self, session: u64, frame: StreamFrame) {
        self.send_frame(session, FrameDirection::ToAgent, frame);
    }

    fn send_frame(&mut self, session: u64, direction: FrameDirection, frame: StreamFrame) {
        let now = self.calendar.now_ms();
        let Some(stream) = self.streams.open.get_mut(&session) else {
            return;
        };
        let is_open = is_link_open(&self.network, stream, direction);
        let up = direction == FrameDirection::ToMaster;
        let channel = if up { &mut stream.up } else { &mut stream.down };
        if !is_open || !channel.stalled.is_empty() {
            channel.stalled.push_back(frame);
            channel.stalled_since_ms.get_or_insert(now);
            return;
        }

        let mut delay = self.network.delay(&mut self.rng.network);
        let loss = self.network.rates.loss_per_mille + self.network.storm_per_mille;
        if self.rng.network.chance(loss) {
            delay += RETRANSMIT_MS;
        }
        // A frame never overtakes an earlier one.
        channel.last_arrival_ms = channel.last_arrival_ms.max(now + delay);
        let arrival_ms = channel.last_arrival_ms;
        let frame = Box::new(frame);
        self.calendar
            .schedule_at(arrival_ms, ChaosEvent::FrameArrives { session, up, frame });
    }

    pub(crate) fn on_frame_arrives(&mut self, session: u64, to_master: bool, frame: StreamFrame) {
        let Some(stream) = self.streams.open.get_mut(&session) else {
            return;
        };
        let agent = stream.machine;
        let host = stream.host;
        let host_boot = HostBoot {
            host,
            boot: stream.host_boot,
        };
        if to_master {
            // The master's end opens with the first frame, unless the agent has hung up in the meantime.
            if matches!(frame, StreamFrame::Register { .. }) && stream.agent_open {
                stream.master_open = true;
            }
            if stream.master_open && self.is_master_running(host_boot) {
                self.deliver_to_master(host, session, agent.machine, frame);
            }
            return;
        }
        if !stream.agent_open || !self.is_agent_running(agent) {
            return;
        }
        match frame {
            StreamFrame::Directive(directive) => {
                let input = AgentInput::Directive { session, directive };
                self.step_agent(agent.machine, input);
            }
            StreamFrame::Close(hint) => {
                self.close_agent_end(session);
                self.machines[agent.machine].on_redirect(host, hint);
            }
            StreamFrame::Register { .. } | StreamFrame::Report(_) => {}
        }
    }

    fn deliver_to_master(&mut self, host: usize, session: u64, machine: usize, frame: StreamFrame) {
        let input = match frame {
            StreamFrame::Register {
                incarnation,
                cluster_id,
                inventory,
            } => {
                self.hosts[host].sessions.insert(session);
                Input::AgentConnected {
                    session,
                    spec: self.machines[machine].spec.clone(),
                    incarnation,
                    cluster_id,
                    inventory,
                    max_tasks: MAX_TASKS,
                    machine: UNKNOWN_MACHINE_ID,
                }
            }
            StreamFrame::Report(report) => Input::AgentReport { session, report },
            StreamFrame::Directive(_) | StreamFrame::Close(_) => return,
        };
        self.step_master(host, input);
    }

    /// Closes a stream from the master's side, naming the leader if it is known.
    pub(crate) fn close_from_master(
        &mut self,
        session: u64,
        reason: &str,
        leader: Option<MasterInfo>,
    ) {
        let hint = leader.as_ref().and_then(MasterHost::number_at);
        self.send_from_master(session, StreamFrame::Close(hint));
        let Some(stream) = self.streams.open.get_mut(&session) else {
            return;
        };
        stream.master_open = false;
        let host = stream.host;
        let machine = stream.machine.machine as u64;
        self.hosts[host].sessions.remove(&session);
        self.log_text(
            Actor::Master(host),
            "closes session {} of machine {}",
            [session, machine, 0, 0],
            reason,
        );
    }

    /// Closes the end of a crashed master. The agent notices soon if the link works, and otherwise by keepalive.
    pub(crate) fn abort_master_end(&mut self, session: u64) {
        let Some(stream) = self.streams.open.get_mut(&session) else {
            return;
        };
        stream.master_open = false;
        let delay = if is_link_open(&self.network, stream, FrameDirection::ToAgent) {
            self.network.delay(&mut self.rng.network)
        } else {
            KEEPALIVE_MS
        };
        let event = ChaosEvent::StreamBroken {
            session,
            agent: true,
        };
        self.calendar.schedule_in(delay, event);
    }

    /// Closes the agent's end. With `silent`, the machine itself is gone, so the master notices only by keepalive.
    pub(crate) fn abort_agent_end(&mut self, session: u64, silent: bool) {
        let Some(stream) = self.streams.open.get_mut(&session) else {
            return;
        };
        stream.agent_open = false;
        let delay = if !silent && is_link_open(&self.network, stream, FrameDirection::ToMaster) {
            self.network.delay(&mut self.rng.network)
        } else {
            KEEPALIVE_MS
        };
        let event = ChaosEvent::StreamBroken {
            session,
            agent: false,
        };
        self.calendar.schedule_in(delay, event);
    }

    /// Handles a break that the agent notices. It has no redirect, so it tries another master first.
    pub(crate) fn on_agent_stream_broken(&mut self, session: u64) {
        if let Some(stream) = self.streams.open.get(&session)
            && stream.agent_open
            && self.is_agent_running(stream.machine)
        {
            self.machines[stream.machine.machine].on_connection_lost(stream.host);
        }
        self.close_agent_end(session);
    }

    pub(crate) fn on_stream_broken(&mut self, session: u64, at_agent: bool) {
        if at_agent {
            self.close_agent_end(session);
        } else {
            self.close_master_end(session);
        }
    }

    fn close_agent_end(&mut self, session: u64) {
        let Some(stream) = self.streams.open.get_mut(&session) else {
            return;
        };
        let agent = stream.machine;
        let was_open = std::mem::take(&mut stream.agent_open);
        if was_open && self.is_agent_running(agent) {
            self.machines[agent.machine].session = None;
            let actor = Actor::Machine(agent.machine);
            self.log_event(actor, "loses session {}", [session, 0, 0, 0]);
            self.step_agent(agent.machine, AgentInput::Disconnected { session });
        }
    }

    fn close_master_end(&mut self, session: u64) {
        let Some(stream) = self.streams.open.get_mut(&session) else {
            return;
        };
        let host = HostBoot {
            host: stream.host,
            boot: stream.host_boot,
        };
        let was_open = std::mem::take(&mut stream.master_open);
        if was_open && self.is_master_running(host) {
            self.hosts[host.host].sessions.remove(&session);
            self.step_master(host.host, Input::AgentGone { session });
        }
    }

    /// Sends held frames, breaks streams that have stalled too long, and records which streams are healthy.
    pub(crate) fn poll_streams(&mut self) {
        let now = self.now();
        let sessions: Vec<u64> = self.streams.open.keys().copied().collect();
        for session in sessions {
            self.flush_held_frames(session, FrameDirection::ToMaster);
            self.flush_held_frames(session, FrameDirection::ToAgent);
            let Some(stream) = self.streams.open.get_mut(&session) else {
                continue;
            };
            let stalls = [stream.up.stalled_since_ms, stream.down.stalled_since_ms];
            let stalled_since_ms = stalls.into_iter().flatten().min();
            let is_healthy = stream.agent_open && stream.master_open && stalled_since_ms.is_none();
            let host = &self.hosts[stream.host];
            if is_healthy && host.leader_term.is_some() && host.boot == stream.host_boot {
                stream.registered_since_ms.get_or_insert(now);
            } else {
                stream.registered_since_ms = None;
            }
            if stalled_since_ms.is_some_and(|since_ms| since_ms + KEEPALIVE_MS <= now) {
                self.on_agent_stream_broken(session);
                self.close_master_end(session);
            }
        }
        self.streams.remove_closed();
    }

    fn flush_held_frames(&mut self, session: u64, direction: FrameDirection) {
        let Some(stream) = self.streams.open.get_mut(&session) else {
            return;
        };
        if !is_link_open(&self.network, stream, direction) {
            return;
        }
        let channel = match direction {
            FrameDirection::ToMaster => &mut stream.up,
            FrameDirection::ToAgent => &mut stream.down,
        };
        channel.stalled_since_ms = None;
        for frame in std::mem::take(&mut channel.stalled) {
            self.send_frame(session, direction, frame);
        }
    }
}

fn is_link_open(network: &SimNetwork, stream: &AgentStream, direction: FrameDirection) -> bool {
    let machine = NetworkEndpoint::Machine(stream.machine.machine);
    let host = NetworkEndpoint::Master(stream.host);
    match direction {
        FrameDirection::ToMaster => network.can_reach(machine, host),
        FrameDirection::ToAgent => network.can_reach(host, machine),
    }
}
