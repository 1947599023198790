//! The agent's side of the current stream to a master: registration, reports, and the readers and pipes that it carries.

use std::sync::Arc;
use std::time::Duration;

use berth_agent_core::Input;
use berth_agent_protocol::AgentReport;
use berth_proto::v1;
use berth_proto::v1::agent_message::Kind;
use berth_types::TaskKey;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::attach::pipes::Pipes;
use crate::attach::target::Lookup;
use crate::daemon::agent::Agent;
use crate::step::leader;

/// How long events wait for others before they are reported together.
const COALESCE: Duration = Duration::from_millis(1);

/// A stream to a master.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) id: u64,
    address: String,
    is_registered: bool,
    /// When the leader's address is next published; `None` until a directive shows that this master leads.
    publish_at: Option<Instant>,
    outbox: mpsc::Sender<v1::AgentMessage>,
    /// Dropped with the session, which ends the stream.
    _close: oneshot::Sender<()>,
}

impl Agent {
    pub(crate) fn on_connected(
        &mut self,
        id: u64,
        address: String,
        outbox: mpsc::Sender<v1::AgentMessage>,
        close: oneshot::Sender<()>,
    ) {
        self.session = Some(Session {
            id,
            address,
            outbox,
            is_registered: false,
            publish_at: None,
            _close: close,
        });
        self.feed(Input::Connected { session: id });
    }

    pub(crate) fn on_gone(&mut self, id: u64) {
        if self.session.as_ref().is_some_and(|s| s.id == id) {
            self.drop_session();
            self.feed(Input::Disconnected { session: id });
        }
    }

    pub(crate) fn on_led(&mut self, id: u64) {
        if let Some(session) = self.session.as_mut().filter(|session| session.id == id) {
            session.publish_at.get_or_insert_with(Instant::now);
        }
    }

    /// Tells the processes of steps that there is a leader, and where.
    pub(crate) fn publish_leader(&mut self) {
        let now = Instant::now();
        let is_due = |session: &&mut Session| session.publish_at.is_some_and(|at| at <= now);
        let Some(session) = self.session.as_mut().filter(is_due) else {
            return;
        };
        session.publish_at = Some(now + leader::EVERY);
        let (address, socket) = (session.address.clone(), self.layout().task_socket());
        crate::blocking::spawn(move || {
            if let Err(error) = leader::publish(&socket, &address) {
                tracing::debug!(%error, "cannot pass the leader's address to steps");
            }
        });
    }

    pub(crate) fn connected(&self) -> bool {
        self.session.is_some()
    }

    /// The registration has to be the first message of a stream.
    fn is_registered(&self) -> bool {
        self.session
            .as_ref()
            .is_some_and(|session| session.is_registered)
    }

    pub(crate) fn drop_session(&mut self) {
        self.session = None;
        self.logs.close_all();
        self.pipes.close_all();
        self.report = AgentReport::default();
        self.report_at = None;
    }

    fn send(&mut self, kind: Kind) {
        let Some(session) = &self.session else {
            return;
        };
        let message = v1::AgentMessage { kind: Some(kind) };
        if session.outbox.try_send(message).is_err() {
            let (id, address) = (session.id, session.address.clone());
            tracing::warn!(address, "the master takes no messages");
            self.drop_session();
            self.feed(Input::Disconnected { session: id });
        }
    }

    pub(crate) fn register(
        &mut self,
        incarnation: u64,
        fence: berth_agent_core::Fence,
        inventory: &AgentReport,
    ) {
        self.report = AgentReport::default();
        self.report_at = None;
        let address = self
            .session
            .as_ref()
            .map(|s| s.address.clone())
            .unwrap_or_default();
        tracing::info!(master = address, tasks = self.core.held(), "registering");
        self.send(Kind::Register(v1::Register {
            spec: Some((&self.node).into()),
            incarnation,
            cluster_id: fence.cluster_id,
            term: fence.term,
            applied: fence.applied,
            inventory: Some(inventory.into()),
            most_tasks: self.core.most_tasks(),
            reads_launch_groups: true,
            opens_pipes: true,
            reads_origin: true,
            machine: self.machine.id,
        }));
        if let Some(session) = &mut self.session {
            session.is_registered = true;
        }
        self.preparer.cache.leader.send_replace(address.clone());
        // Masters of 0.1.0 complain of what they do not know.
        if self.node.admission.abilities.datasets || !self.preparer.cache.stored().items.is_empty()
        {
            self.tell_stored();
        }
        self.tell_ready(&format!("registered with {address}"));
    }

    /// Reports soon, together with what else comes in the meantime.
    pub(crate) fn report(&mut self, session: u64, report: AgentReport) {
        if self.session.as_ref().is_none_or(|s| s.id != session) {
            return;
        }
        if report.full_inventory {
            self.send_report();
            self.report = report;
            self.send_report();
        } else {
            self.report.events.extend(report.events);
            self.report_at
                .get_or_insert_with(|| Instant::now() + COALESCE);
        }
    }

    pub(crate) fn report_at(&self) -> Option<Instant> {
        self.report_at
    }

    pub(crate) fn send_report(&mut self) {
        if self.report_at.take().is_some() || self.report.full_inventory {
            self.counts.reports += 1;
            let report = std::mem::take(&mut self.report);
            self.send(Kind::Report((&report).into()));
        }
    }

    pub(crate) fn on_imported(&mut self, done: v1::ImageImported) {
        if self.is_registered() {
            self.send(Kind::Imported(done));
        }
    }

    pub(crate) fn tell_stored(&mut self) {
        if self.is_registered() {
            self.send(Kind::Stored(self.preparer.cache.stored()));
        }
    }

    pub(crate) fn on_read_log(&mut self, request: v1::ReadLog) {
        if let Some(session) = &self.session {
            self.logs.read(request, session.outbox.clone());
        }
    }

    pub(crate) fn on_log_credit(&mut self, credit: v1::LogCredit) {
        self.logs.credit(credit.request_id, credit.bytes);
    }

    pub(crate) fn on_close_log(&mut self, close: v1::CloseLog) {
        self.logs.close(close.request_id);
    }

    /// Somebody wants to reach a step or a port of a task.
    pub(crate) fn on_open_pipe(&mut self, request: v1::OpenPipe) {
        let Some(session) = &self.session else {
            return;
        };
        let key = request.key.and_then(|key| TaskKey::try_from(key).ok());
        let lookup = self.lookup(request);
        let started = key.filter(|key| self.core.is_starting(*key)).map(|key| {
            let (tell, started) = tokio::sync::oneshot::channel();
            self.early.push((key, tell));
            started
        });
        self.pipes.open(lookup, started, session.outbox.clone());
    }

    fn lookup(&self, request: v1::OpenPipe) -> Lookup {
        let key = request.key.and_then(|key| TaskKey::try_from(key).ok());
        Lookup {
            request,
            pid: key.and_then(|key| self.core.first_process(key)),
            preparer: Arc::clone(&self.preparer),
            program: self.program.clone(),
            terminal_idle: self.idle,
            keeper_starts_steps: self.starts_steps,
            out: self.out.clone(),
        }
    }

    /// Checks a replica in the background.
    pub(crate) fn probe(&self, probe: berth_agent_core::Probe) {
        let lookup = self.lookup(v1::OpenPipe {
            key: Some((&probe.key).into()),
            ..v1::OpenPipe::default()
        });
        tokio::spawn(crate::attach::probe::run(
            probe,
            self.node.address.clone(),
            lookup,
        ));
    }

    pub(crate) fn pipes(&mut self) -> &mut Pipes {
        &mut self.pipes
    }
}
