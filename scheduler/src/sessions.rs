//! Sessions of connected agents: their outboxes, and the routing of logs, pipes and image imports by node name.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_agent_protocol::{CloseCause, Directive};
use berth_proto::convert::DirectiveParts;
use berth_proto::v1;
use berth_proto::v1::master_message::Kind;
use berth_types::MasterInfo;
use tokio::sync::{mpsc, oneshot};

/// An agent whose outbox overflows is disconnected. It then reconnects, and is sent everything again.
const OUTBOX_CAPACITY: usize = 256;

/// A message to an agent. Its stream converts it to wire format, which keeps that work off the event loop.
#[derive(Debug)]
pub(crate) enum ToAgent {
    Directive(Directive),
    Redirect {
        cause: CloseCause,
        reason: String,
        leader: Option<MasterInfo>,
    },
    /// A message that is already in wire format.
    Raw(Kind),
}

impl ToAgent {
    /// Converts to wire messages, lazily while they are sent. Without launch groups, each task is listed separately.
    pub(crate) fn into_messages(
        self,
        supports_launch_groups: bool,
    ) -> impl Iterator<Item = v1::MasterMessage> + Send {
        let (directive, other) = match self {
            ToAgent::Directive(directive) => (Some(directive), None),
            ToAgent::Redirect {
                cause,
                reason,
                leader,
            } => {
                let leader_address = leader.map(|info| info.address).unwrap_or_default();
                let redirect = v1::Redirect {
                    leader_address,
                    reason,
                    name_taken: Some(cause == CloseCause::NameTaken),
                };
                (None, Some(Kind::Redirect(redirect)))
            }
            ToAgent::Raw(kind) => (None, Some(kind)),
        };
        // A directive may be split into several messages. Anything else is exactly one.
        let parts =
            directive.map(|directive| DirectiveParts::new(directive, supports_launch_groups));
        let directives = parts.into_iter().flatten().map(Kind::Directive);
        let kinds = directives.chain(other);
        kinds.map(|kind| v1::MasterMessage { kind: Some(kind) })
    }
}

pub(crate) type Outbox = mpsc::Sender<ToAgent>;

/// An outbox handle that does not keep the agent's stream open. The stream ends when the event loop drops the only
/// strong handle.
pub(crate) type WeakOutbox = mpsc::WeakSender<ToAgent>;

pub(crate) fn outbox() -> (Outbox, mpsc::Receiver<ToAgent>) {
    mpsc::channel(OUTBOX_CAPACITY)
}

/// Sends a message to the agent, waiting while its outbox is full. Returns false if the outbox is closed.
pub(crate) async fn send_raw(outbox: &WeakOutbox, kind: Kind) -> bool {
    match outbox.upgrade() {
        Some(outbox) => outbox.send(ToAgent::Raw(kind)).await.is_ok(),
        None => false,
    }
}

/// Sends a message to the agent. Returns false if its outbox is full or closed.
pub(crate) fn try_send_raw(outbox: &WeakOutbox, kind: Kind) -> bool {
    let outbox = outbox.upgrade();
    outbox.is_some_and(|outbox| outbox.try_send(ToAgent::Raw(kind)).is_ok())
}

pub(crate) enum OpenPipeError {
    /// The node's agent is not connected to this master.
    NotConnected,
    /// The agent is too old for pipes.
    Unsupported,
}

/// An agent's message about a pipe, which is a connection to a task.
#[derive(Debug)]
pub(crate) enum PipeEvent {
    Data(v1::PipeData),
    /// The agent has consumed this many bytes.
    Credit(u64),
}

/// The agent's outbox, and the receiver of the pipe's events.
type OpenedPipe = (WeakOutbox, mpsc::UnboundedReceiver<PipeEvent>);

/// Takes the data that an agent sends for one log request.
pub(crate) type LogSink = mpsc::UnboundedSender<v1::LogData>;

#[derive(Debug)]
struct AgentSession {
    id: u64,
    outbox: WeakOutbox,
    /// Open log requests. Unbounded queues: the agent may send only what it was given credit for.
    logs: BTreeMap<u64, LogSink>,
    /// Open pipes, which are also limited by credit.
    pipes: BTreeMap<u64, mpsc::UnboundedSender<PipeEvent>>,
    supports_pipes: bool,
    /// Imports under way, by job.
    imports: BTreeMap<u64, oneshot::Sender<v1::ImageImported>>,
}

#[derive(Debug, Default)]
struct SessionTable {
    agents: BTreeMap<String, AgentSession>,
    last_id: u64,
}

impl SessionTable {
    /// Returns a node's session, unless a newer one has replaced it.
    fn live_session(&mut self, node: &str, session: u64) -> Option<&mut AgentSession> {
        let agent = self.agents.get_mut(node);
        agent.filter(|agent| agent.id == session)
    }
}

/// Connected agents by node name. Not used on any hot path.
#[derive(Clone, Debug, Default)]
pub(crate) struct AgentSessions(Arc<Mutex<SessionTable>>);

impl AgentSessions {
    fn lock(&self) -> MutexGuard<'_, SessionTable> {
        // Every change is complete in itself, so a panicking holder leaves a usable table.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns an id that is unique within this process, such as for a session, log request or pipe.
    pub(crate) fn next_id(&self) -> u64 {
        let mut table = self.lock();
        table.last_id += 1;
        table.last_id
    }

    /// Registers a node's session, replacing any earlier one.
    pub(crate) fn add(&self, node: &str, session: u64, outbox: WeakOutbox, supports_pipes: bool) {
        let agent = AgentSession {
            id: session,
            outbox,
            logs: BTreeMap::new(),
            pipes: BTreeMap::new(),
            imports: BTreeMap::new(),
            supports_pipes,
        };
        self.lock().agents.insert(node.to_owned(), agent);
    }

    /// Removes a session unless a newer one has replaced it. This ends its log requests.
    pub(crate) fn remove(&self, node: &str, session: u64) {
        let mut table = self.lock();
        if table.live_session(node, session).is_some() {
            table.agents.remove(node);
        }
    }

    /// Opens a log request at a node; `None` if its agent is not connected here.
    pub(crate) fn open_log(
        &self,
        node: &str,
        request: u64,
    ) -> Option<(WeakOutbox, mpsc::UnboundedReceiver<v1::LogData>)> {
        let mut table = self.lock();
        let agent = table.agents.get_mut(node)?;
        let (sink, data) = mpsc::unbounded_channel();
        agent.logs.insert(request, sink);
        Some((agent.outbox.clone(), data))
    }

    pub(crate) fn close_log(&self, node: &str, request: u64) {
        if let Some(agent) = self.lock().agents.get_mut(node) {
            agent.logs.remove(&request);
        }
    }

    /// Opens a connection to a task of a node.
    pub(crate) fn open_pipe(&self, node: &str, id: u64) -> Result<OpenedPipe, OpenPipeError> {
        let mut table = self.lock();
        let Some(agent) = table.agents.get_mut(node) else {
            return Err(OpenPipeError::NotConnected);
        };
        if !agent.supports_pipes {
            return Err(OpenPipeError::Unsupported);
        }
        let (sink, events) = mpsc::unbounded_channel();
        agent.pipes.insert(id, sink);
        Ok((agent.outbox.clone(), events))
    }

    pub(crate) fn close_pipe(&self, node: &str, id: u64) {
        if let Some(agent) = self.lock().agents.get_mut(node) {
            agent.pipes.remove(&id);
        }
    }

    pub(crate) fn on_pipe(&self, node: &str, session: u64, id: u64, event: PipeEvent) {
        if let Some(agent) = self.lock().live_session(node, session)
            && let Some(sink) = agent.pipes.get(&id)
        {
            // The caller may be disconnecting.
            let _ = sink.send(event);
        }
    }

    /// Has a node import an image. Returns `None` if its agent is not connected here, or disconnects before it
    /// finishes.
    pub(crate) async fn import(
        &self,
        node: &str,
        request: v1::ImportImage,
    ) -> Option<v1::ImageImported> {
        let (reply, result) = oneshot::channel();
        let outbox = {
            let mut table = self.lock();
            let agent = table.agents.get_mut(node)?;
            agent.imports.insert(request.job, reply);
            agent.outbox.clone()
        };
        let request = ToAgent::Raw(Kind::ImportImage(request));
        outbox.upgrade()?.send(request).await.ok()?;
        result.await.ok()
    }

    pub(crate) fn on_imported(&self, node: &str, imported: v1::ImageImported) {
        if let Some(agent) = self.lock().agents.get_mut(node)
            && let Some(reply) = agent.imports.remove(&imported.job)
        {
            let _ = reply.send(imported);
        }
    }

    pub(crate) fn on_log_data(&self, node: &str, session: u64, data: v1::LogData) {
        let request = data.request_id;
        let eof = data.eof;
        if let Some(agent) = self.lock().live_session(node, session)
            && let Some(sink) = agent.logs.get(&request)
        {
            let is_closed = sink.send(data).is_err();
            if is_closed || eof {
                agent.logs.remove(&request);
            }
        }
    }
}
