//! Simulated streams between agents and masters. A stream delivers in order or breaks, and each end notices a break
//! independently.

use std::collections::{BTreeMap, VecDeque};

use berth_agent_protocol::{AgentReport, Directive};

use crate::machine::AgentInstance;

#[derive(Clone, Debug)]
pub(crate) enum StreamFrame {
    /// The agent's first frame.
    Register {
        /// The keeper's incarnation.
        incarnation: u64,
        /// The cluster that the agent last belonged to.
        cluster_id: u64,
        inventory: AgentReport,
    },
    /// Agent to master.
    Report(AgentReport),
    /// Master to agent.
    Directive(Box<Directive>),
    /// The master's last frame, optionally redirecting the agent to another host.
    Close(Option<usize>),
}

#[derive(Debug, Default)]
pub(crate) struct StreamDirection {
    /// Arrival time of the latest frame. Later frames must not arrive before it.
    pub(crate) last_arrival_ms: u64,
    /// Frames that wait for a partition to heal.
    pub(crate) stalled: VecDeque<StreamFrame>,
    pub(crate) stalled_since_ms: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct AgentStream {
    pub(crate) machine: AgentInstance,
    /// Index of the master's host.
    pub(crate) host: usize,
    /// The host's boot count when the stream was opened.
    pub(crate) host_boot: u64,
    /// The agent's end is open.
    pub(crate) agent_open: bool,
    /// The master's end is open.
    pub(crate) master_open: bool,
    /// Agent to master.
    pub(crate) up: StreamDirection,
    /// Master to agent.
    pub(crate) down: StreamDirection,
    /// Since when the agent has been registered with a serving leader on this stream.
    pub(crate) registered_since_ms: Option<u64>,
}

/// All streams with at least one open end.
#[derive(Debug, Default)]
pub(crate) struct AgentStreams {
    /// Streams by session number.
    pub(crate) open: BTreeMap<u64, AgentStream>,
    last_session: u64,
}

impl AgentStreams {
    /// Opens the agent's end of a new stream, and returns its session number.
    pub(crate) fn add(&mut self, machine: AgentInstance, host: usize, host_boot: u64) -> u64 {
        self.last_session += 1;
        let stream = AgentStream {
            machine,
            host,
            host_boot,
            agent_open: true,
            master_open: false,
            up: StreamDirection::default(),
            down: StreamDirection::default(),
            registered_since_ms: None,
        };
        self.open.insert(self.last_session, stream);
        self.last_session
    }

    /// Forgets streams that are closed at both ends.
    pub(crate) fn remove_closed(&mut self) {
        self.open
            .retain(|_, stream| stream.agent_open || stream.master_open);
    }
}
