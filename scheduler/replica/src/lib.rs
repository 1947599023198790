//! The glue: Raft, the replicated state, the planner, clients and agents in one deterministic step.
//!
//! [`Replica::step_all`] takes `now` and a batch of [`Input`]s and appends [`Effect`]s. What must wait for the disk is
//! withheld here (by the Raft facade) until [`Input::Persisted`], so a shell may carry out effects in any order.
//!
//! ```text
//! Following --elected, own term committed--> Leading (agents, rounds, calls are served here)
//!     ^----------------leadership lost--------------'          any fatal error --> Stopped
//! ```
//! What every master does is a method of [`Replica`]: it takes part in Raft, applies the log and passes calls on. What only a leader
//! does is a method of `Leader`, which a replica has to give only while it serves (`leader`).
//!
//! Each concern is one file: `leadership` (who leads), `calls` (clients), `proposals` (commands on their way), `entries` (commands
//! that are applied), `commands` (what calls ask for), `reads`, `agents`, `rounds` (planning), `pools` (nodes that come and go), `members` (masters),
//! `rollout` (the learned policy), `services` (their gateways and replicas), `version` (what all masters can apply), `clock` (which time it is), `disk` (one that hangs),
//! `snapshots`, `alarm` (broken invariants).

pub mod stragglers;

mod agents;
mod alarm;
mod calls;
mod clock;
mod commands;
mod config;
mod disk;
mod entries;
mod errors;
mod io;
mod job_scaling;
mod launch;
mod leader;
mod leadership;
mod membership;
mod node_admin;
mod notifications;
mod peer;
mod pools;
mod proposals;
mod queue_typos;
mod reads;
mod rollout;
mod rounds;
mod secrets;
mod services;
mod snapshots;
mod submission;
mod version;

use berth_raft::{Raft, Ready, Recovered, Snapshot, Status};
use berth_types::MasterId;
use thiserror::Error;

pub use calls::Origin;
pub use clock::{ClockReport, MAX_CLOCK_DIFFERENCE_MS};
pub use config::{Bootstrap, ReplicaConfig};
pub use io::{Effect, HistoryLookup, Input};
pub use peer::{PeerDecodeError, PeerMessage};
pub use pools::{GIVEN_BACK, PoolConfig, ProviderRequest};
pub use reads::{Cost, Read};
pub use services::{Learnt, history_of, learnt_of};
pub use submission::MAX_WORKFLOW_FAULTS;

use agents::Hello;
use berth_state::State;
use berth_state::codec;
use calls::Calls;
use clock::Clock;
use disk::Disk;
use leader::Memory;
use leadership::Told;
use membership::hand_over;
use proposals::Proposals;
use version::Versions;

/// Why a replica could not start.
#[derive(Debug, Error)]
pub enum ReplicaError {
    /// The log or its settings.
    #[error("the log cannot be used")]
    Raft(#[from] berth_raft::RaftError),
    /// The snapshot.
    #[error("the snapshot at index {index} cannot be read")]
    Snapshot {
        /// Where it stands.
        index: u64,
        /// Why.
        #[source]
        source: codec::CodecError,
    },
}

/// One master's replica. See the [module](self).
pub struct Replica {
    config: ReplicaConfig,
    raft: Raft,
    state: State,
    applied: u64,
    clock: Clock,
    /// State time as it goes on; see `clock`.
    now_ms: u64,
    /// What it remembers while it leads and serves.
    lead: Option<Memory>,
    /// How often this master has begun to serve as the leader.
    offices: u8,
    proposals: Proposals,
    disk: Disk,
    calls: Calls,
    versions: Versions,
    told: Told,
    /// Index at which a snapshot is being encoded.
    snapshot_at: Option<u64>,
    bootstrapping: bool,
    /// Found by this master's own check: stops its planning.
    alarm: alarm::Alarm,
    stopped: Option<String>,
}

impl Replica {
    /// A replica from what its disk remembers. The effects are to be carried out before the first step.
    pub fn new(
        config: ReplicaConfig,
        mut recovered: Recovered,
    ) -> Result<(Replica, Vec<Effect>), ReplicaError> {
        if let (true, true, Some(bootstrap)) = (
            recovered.is_blank(),
            recovered.membership.is_empty(),
            &config.bootstrap,
        ) {
            recovered.membership =
                berth_raft::Membership::of_voters(bootstrap.masters.iter().map(|(id, _)| id.0));
        }
        let (mut state, mut applied) = (State::new(), 0);
        if let Some(Snapshot { meta, data }) = &recovered.snapshot {
            let index = meta.index;
            state = codec::decode_state(data)
                .map_err(|source| ReplicaError::Snapshot { index, source })?;
            applied = index;
        }
        let raft_config = berth_raft::Config {
            id: config.id.0,
            seed: config.seed,
            election_ticks: config.election_ticks,
            heartbeat_ticks: config.heartbeat_ticks,
            ..berth_raft::Config::default()
        };
        let raft = Raft::new(raft_config, recovered)?;
        let calls = Calls::new(config.proposer);
        let proposals = Proposals::new(config.proposer, state.cluster_version);
        let mut replica = Replica {
            config,
            raft,
            state,
            applied,
            clock: Clock::default(),
            now_ms: 0,
            lead: None,
            offices: 0,
            proposals,
            disk: Disk::default(),
            calls,
            versions: Versions::default(),
            told: Told::default(),
            snapshot_at: None,
            bootstrapping: false,
            alarm: alarm::Alarm::default(),
            stopped: None,
        };
        let mut out = Vec::new();
        replica.tell_peers(&mut out);
        replica.settle(&mut out);
        Ok((replica, out))
    }

    /// The replicated state, as far as it is applied here.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Newest applied index.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// How Raft is doing.
    pub fn status(&self) -> Status {
        self.raft.status()
    }

    /// True while this master leads and serves.
    pub fn is_serving(&self) -> bool {
        self.lead.is_some()
    }

    /// Why it stopped for good, if it has.
    pub fn stopped(&self) -> Option<&str> {
        self.stopped.as_deref()
    }

    /// Hands leadership to another master, before a planned stop.
    pub fn step_aside(&mut self, effects: &mut Vec<Effect>) {
        if self.lead.is_some() {
            hand_over(&mut self.raft, |_| true);
            self.settle(effects);
        }
    }

    /// One input; see [`Replica::step_all`].
    pub fn step(&mut self, now_ms: u64, input: Input, effects: &mut Vec<Effect>) {
        self.step_all(now_ms, [input], effects);
    }

    /// Takes a batch of inputs and appends what is to be done. A batch shares log entries and flushes. `now_ms` must run evenly,
    /// whatever happens to the machine's clock ([`Input::WallClock`]).
    pub fn step_all(
        &mut self,
        now_ms: u64,
        inputs: impl IntoIterator<Item = Input>,
        effects: &mut Vec<Effect>,
    ) {
        self.pass_time(now_ms);
        for input in inputs {
            if self.stopped.is_some() {
                return;
            }
            self.on_input(input, effects);
        }
        self.settle(effects);
    }

    fn on_input(&mut self, input: Input, out: &mut Vec<Effect>) {
        match input {
            Input::Tick => self.on_tick(out),
            Input::WallClock { now_ms } => self.on_wall_clock(now_ms),
            Input::Peer { from, message } => self.on_peer(from, message, out),
            Input::PeerUnreachable(peer) => {
                self.raft.report_unreachable(peer.0);
                self.calls.on_unreachable(peer);
            }
            Input::SnapshotSent { to, ok } => self.raft.report_snapshot(to.0, ok),
            Input::Persisted(number) => {
                self.disk.on_persisted(number);
                if let Err(error) = self.raft.persisted(number) {
                    self.stop(error.to_string(), out);
                }
            }
            Input::PersistFailed(reason) => self.stop(format!("the disk failed: {reason}"), out),
            Input::Request { id, request } => self.on_request(id, request, out),
            Input::AgentConnected {
                session,
                spec,
                incarnation,
                cluster_id,
                inventory,
                most_tasks,
                machine,
            } => {
                self.on_agent_connected(
                    session,
                    Hello {
                        spec,
                        incarnation,
                        cluster_id,
                        inventory,
                        most_tasks,
                        machine,
                    },
                    out,
                );
            }
            Input::AgentReport { session, report } => {
                self.if_leading(|leader| leader.on_agent_report(session, report));
            }
            Input::AgentGone { session } => self.if_leading(|leader| leader.on_agent_gone(session)),
            Input::PolicyAnswer { round, plan } => {
                self.if_leading(|leader| leader.on_policy_answer(round, plan));
            }
            Input::Provided { node, wanted, ok } => {
                self.if_leading(|leader| leader.on_provided(&node, wanted, ok));
            }
            Input::StateChecked(violation) => self.on_state_checked(violation),
            Input::SnapshotTaken { index, data } => self.on_snapshot_taken(index, data, out),
        }
    }

    fn on_peer(&mut self, from: MasterId, message: PeerMessage, out: &mut Vec<Effect>) {
        match message {
            PeerMessage::Raft(message) => match self.raft.step(message) {
                // A refused message changed nothing; peers repeat what matters.
                Ok(())
                | Err(berth_raft::RaftError::Refused { .. } | berth_raft::RaftError::Decode(_)) => {
                }
                Err(error) => self.stop(error.to_string(), out),
            },
            PeerMessage::Forward {
                id,
                layout,
                request,
            } => self.on_forward(from, (id, layout), request, out),
            PeerMessage::Answer { id, response, .. } => self.on_answer(id, response, out),
            PeerMessage::Version { version } => self.versions.on_told(from, version),
            PeerMessage::Clock { now_ms } => self.clock.on_told(from, now_ms),
        }
    }

    fn on_tick(&mut self, out: &mut Vec<Effect>) {
        self.raft.tick();
        self.tick_calls(out);
        self.tell_version(out);
        self.tell_clock(out);
        self.watch_disk();
        self.ask_for_check(out);
        self.if_leading(|leader| leader.on_tick(out));
    }

    /// Does everything that is due until nothing is.
    fn settle(&mut self, out: &mut Vec<Effect>) {
        while self.stopped.is_none() {
            self.if_leading(|leader| leader.propose_reports());
            let mut busy = self.propose_queued();
            busy |= self.if_leading(|leader| leader.ask_reads());
            let ready = self.raft.ready();
            busy |= !ready.is_empty();
            self.on_ready(ready, out);
            if let Some(reason) = self.raft.failure() {
                let reason = reason.to_owned();
                self.stop(reason, out);
                return;
            }
            busy |= self.follow_leadership(out);
            self.if_leading(|leader| leader.answer_reads(out));
            busy |= self.if_leading(|leader| leader.start_round(out));
            if !busy {
                break;
            }
        }
        self.if_leading(|leader| leader.send_directives(out));
        self.maybe_snapshot(out);
    }

    fn on_ready(&mut self, ready: Ready, out: &mut Vec<Effect>) {
        for message in ready.messages {
            let to = MasterId(message.to);
            out.push(Effect::SendPeer {
                to,
                message: PeerMessage::Raft(message),
            });
        }
        if let Some(persist) = ready.persist {
            self.disk.on_given(&persist, self.clock.steady_ms);
            out.push(Effect::Persist(persist));
        }
        if let Some(snapshot) = ready.install {
            self.install(snapshot, out);
        }
        for entry in ready.committed {
            if self.stopped.is_some() {
                return;
            }
            self.on_committed(&entry, out);
        }
        for read in ready.reads {
            self.calls.on_read_ready(read.context, read.index);
        }
    }

    fn stop(&mut self, reason: String, out: &mut Vec<Effect>) {
        if self.stopped.is_none() {
            self.raft.stop(reason.clone());
            if let Some(memory) = self.lead.take() {
                let reason = "this master has stopped";
                memory.agents.close_all(reason, None, out);
            }
            self.stopped = Some(reason.clone());
            out.push(Effect::Stopped(reason));
        }
    }
}
