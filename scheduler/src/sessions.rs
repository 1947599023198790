//! Connected agents: the way out to each, and which one serves a node's logs.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use berth_agent_protocol::Directive;
use berth_proto::convert::DirectiveParts;
use berth_proto::v1;
use berth_types::MasterInfo;
use tokio::sync::{mpsc, oneshot};

/// Messages that may wait for one agent. An agent that lets more pile up is cut off; it reconnects and hears it all anew.
const OUTBOX: usize = 256;

/// To an agent. Converted to the wire by the stream, not by the event loop.
#[derive(Debug)]
pub(crate) enum ToAgent {
    Directive(Directive),
    Redirect {
        reason: String,
        leader: Option<MasterInfo>,
    },
    Log(v1::master_message::Kind),
}

impl ToAgent {
    /// As messages, made one by one while they are sent.
    pub(crate) fn into_messages(
        self,
        reads_groups: bool,
    ) -> impl Iterator<Item = v1::MasterMessage> + Send {
        use v1::master_message::Kind;
        let (directive, other) = match self {
            ToAgent::Directive(directive) => (Some(directive), None),
            ToAgent::Redirect { reason, leader } => {
                let leader_address = leader.map(|info| info.address).unwrap_or_default();
                let redirect = v1::Redirect {
                    leader_address,
                    reason,
                };
                (None, Some(Kind::Redirect(redirect)))
            }
            ToAgent::Log(kind) => (None, Some(kind)),
        };
        let parts = directive.map(|directive| DirectiveParts::new(directive, reads_groups));
        let parts = parts.into_iter().flatten().map(Kind::Directive);
        let kinds = parts.chain(other);
        kinds.map(|kind| v1::MasterMessage { kind: Some(kind) })
    }
}

/// The way out to one agent.
pub(crate) type Outbox = mpsc::Sender<ToAgent>;

/// A way out that does not keep the agent's stream open: only the event loop does, and the stream ends when it lets go.
pub(crate) type WeakOutbox = mpsc::WeakSender<ToAgent>;

/// An outbox and what the agent's stream reads.
pub(crate) fn outbox() -> (Outbox, mpsc::Receiver<ToAgent>) {
    mpsc::channel(OUTBOX)
}

/// What an agent says of a connection to a task.
#[derive(Debug)]
pub(crate) enum PipeNews {
    Data(v1::PipeData),
    /// It has taken so many bytes.
    Credit(u64),
}

/// The way out, and what comes back.
type OpenedPipe = (WeakOutbox, mpsc::UnboundedReceiver<PipeNews>);

/// Data that an agent sent for a log request.
pub(crate) type LogSink = mpsc::UnboundedSender<v1::LogData>;

#[derive(Debug)]
struct Agent {
    session: u64,
    outbox: WeakOutbox,
    /// Open log requests. Unbounded queues: the agent may send only what it was given credit for.
    logs: BTreeMap<u64, LogSink>,
    /// Open connections to its tasks; bounded in the same way.
    pipes: BTreeMap<u64, mpsc::UnboundedSender<PipeNews>>,
    opens_pipes: bool,
    /// Imports under way, by job.
    imports: BTreeMap<u64, oneshot::Sender<v1::ImageImported>>,
}

#[derive(Debug, Default)]
struct Table {
    agents: BTreeMap<String, Agent>,
    last_id: u64,
}

/// Agents by node name, for log requests. Not on the way of anything that must be fast.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sessions(Arc<Mutex<Table>>);

impl Sessions {
    fn lock(&self) -> MutexGuard<'_, Table> {
        // Every change is complete in itself, so a panicking holder leaves a usable table.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A number that was not given before: a session's or a log request's.
    pub(crate) fn next_id(&self) -> u64 {
        let mut table = self.lock();
        table.last_id += 1;
        table.last_id
    }

    /// A node's newest session.
    pub(crate) fn add(&self, node: &str, session: u64, outbox: WeakOutbox, opens_pipes: bool) {
        let agent = Agent {
            session,
            outbox,
            logs: BTreeMap::new(),
            pipes: BTreeMap::new(),
            imports: BTreeMap::new(),
            opens_pipes,
        };
        self.lock().agents.insert(node.to_owned(), agent);
    }

    /// The session is over; its log requests end.
    pub(crate) fn remove(&self, node: &str, session: u64) {
        let mut table = self.lock();
        if table.agents.get(node).is_some_and(|a| a.session == session) {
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

    /// The reader of a log request is gone.
    pub(crate) fn close_log(&self, node: &str, request: u64) {
        if let Some(agent) = self.lock().agents.get_mut(node) {
            agent.logs.remove(&request);
        }
    }

    /// Opens a connection to a task of a node; `None` if its agent is not connected here, and an error if it knows no such thing.
    pub(crate) fn open_pipe(&self, node: &str, id: u64) -> Option<Result<OpenedPipe, ()>> {
        let mut table = self.lock();
        let agent = table.agents.get_mut(node)?;
        if !agent.opens_pipes {
            return Some(Err(()));
        }
        let (sink, news) = mpsc::unbounded_channel();
        agent.pipes.insert(id, sink);
        Some(Ok((agent.outbox.clone(), news)))
    }

    /// The caller is gone.
    pub(crate) fn close_pipe(&self, node: &str, id: u64) {
        if let Some(agent) = self.lock().agents.get_mut(node) {
            agent.pipes.remove(&id);
        }
    }

    /// Something has arrived for a connection to a task.
    pub(crate) fn on_pipe(&self, node: &str, session: u64, id: u64, news: PipeNews) {
        let mut table = self.lock();
        let agent = table.agents.get_mut(node).filter(|a| a.session == session);
        if let Some(sink) = agent.and_then(|agent| agent.pipes.get(&id)) {
            // The caller may just be going.
            let _ = sink.send(news);
        }
    }

    /// Has a node import an image; `None` if its agent is not connected here until it is done.
    pub(crate) async fn import(
        &self,
        node: &str,
        order: v1::ImportImage,
    ) -> Option<v1::ImageImported> {
        let (answer, answered) = oneshot::channel();
        let outbox = self.lock().agents.get_mut(node).map(|agent| {
            agent.imports.insert(order.job, answer);
            agent.outbox.clone()
        })?;
        let order = ToAgent::Log(v1::master_message::Kind::ImportImage(order));
        outbox.upgrade()?.send(order).await.ok()?;
        answered.await.ok()
    }

    pub(crate) fn on_imported(&self, node: &str, imported: v1::ImageImported) {
        let asked = self
            .lock()
            .agents
            .get_mut(node)
            .and_then(|agent| agent.imports.remove(&imported.job));
        if let Some(asked) = asked {
            let _ = asked.send(imported);
        }
    }

    /// Data has arrived for a log request.
    pub(crate) fn on_log_data(&self, node: &str, session: u64, data: v1::LogData) {
        let mut table = self.lock();
        let Some(agent) = table.agents.get_mut(node).filter(|a| a.session == session) else {
            return;
        };
        let (request, eof) = (data.request_id, data.eof);
        let gone = agent
            .logs
            .get(&request)
            .is_none_or(|sink| sink.send(data).is_err());
        if gone || eof {
            agent.logs.remove(&request);
        }
    }
}
