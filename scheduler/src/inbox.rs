//! The event loop's inbox: a single bounded queue for all its inputs.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use berth_agent_protocol::AgentReport;
use berth_api::{Request, Response};
use berth_replica::Input;
use berth_state::{PolicyRollout, State};
use berth_types::{ApiError, ErrorKind, MasterId, NodeSpec};
use tokio::sync::oneshot;

use crate::readers::ConfirmedRead;
use crate::sessions::Outbox;

/// Queue length, which also bounds a drained batch. A longer queue would only add latency.
const CAPACITY: usize = 8_192;
/// Delay between attempts to enqueue a message that must not be dropped.
const RETRY_DELAY: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(crate) enum InboxMessage {
    /// Asks for a shared copy of the state. The reply is `None` until this master has applied `min_applied`.
    ReadState {
        min_applied: u64,
        reply: oneshot::Sender<Option<Box<State>>>,
    },
    /// Asks for the learned policy's rollout with its artifacts' files, as far as this master has applied the log.
    ReadRollout(oneshot::Sender<Arc<PolicyRollout>>),
    Input(Input),
    Call(ClientCall),
    /// Calls that reach the replica in this order, in one step.
    Calls(Vec<ClientCall>),
    /// The encoded response to a read that another master forwarded.
    PeerReadDone {
        to: MasterId,
        response: bytes::Bytes,
    },
    AgentConnected {
        session: u64,
        outbox: Outbox,
        hello: Box<AgentHello>,
    },
    /// Another master announced its listen address.
    PeerAddress {
        from: MasterId,
        address: String,
    },
    /// Hand over leadership, then stop.
    Stop,
}

#[derive(Debug)]
pub(crate) struct ClientCall {
    pub(crate) request: Request,
    /// The caller may be gone by the time of the reply.
    pub(crate) reply: oneshot::Sender<CallReply>,
}

/// The event loop's reply: a finished response, or a confirmed read that is still to be computed.
#[derive(Debug)]
pub(crate) enum CallReply {
    Ready(Response),
    Read(ConfirmedRead),
}

/// The first message of an agent's session.
#[derive(Debug)]
pub(crate) struct AgentHello {
    pub(crate) spec: Arc<NodeSpec>,
    /// A random id that changes whenever the node's keeper process restarts.
    pub(crate) incarnation: u64,
    pub(crate) cluster_id: u64,
    pub(crate) inventory: AgentReport,
    pub(crate) max_tasks: u32,
    /// Identifies the machine's current boot and data directory; 0 if unknown.
    pub(crate) machine: u64,
}

/// The sending end. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct InboxSender(SyncSender<InboxMessage>);

/// Creates the queue. The receiver belongs to the event loop.
pub(crate) fn inbox() -> (InboxSender, Receiver<InboxMessage>) {
    let (sender, receiver) = sync_channel(CAPACITY);
    (InboxSender(sender), receiver)
}

pub(crate) fn stopping_error() -> ApiError {
    ApiError::new(
        ErrorKind::Unavailable,
        "STOPPING",
        "this master is stopping",
        "try another master; a submission with the same key is never counted twice",
    )
}

pub(crate) fn overloaded_error() -> ApiError {
    ApiError::new(
        ErrorKind::ResourceExhausted,
        "OVERLOADED",
        "this master is overloaded",
        "slow down and try again with the same key",
    )
}

impl InboxSender {
    /// Enqueues a call, and returns the channel for its reply.
    pub(crate) fn call(&self, request: Request) -> Result<oneshot::Receiver<CallReply>, ApiError> {
        let (reply, receiver) = oneshot::channel();
        self.send_or_refuse(InboxMessage::Call(ClientCall { request, reply }))?;
        Ok(receiver)
    }

    /// Enqueues a message without waiting, or returns the error for the client.
    pub(crate) fn send_or_refuse(&self, message: InboxMessage) -> Result<(), ApiError> {
        match self.0.try_send(message) {
            Ok(()) => Ok(()),
            Err(TrySendError::Full(_)) => Err(overloaded_error()),
            Err(TrySendError::Disconnected(_)) => Err(stopping_error()),
        }
    }

    /// Enqueues a message, waiting while the queue is full. Returns false once the event loop has ended.
    pub(crate) async fn send(&self, mut message: InboxMessage) -> bool {
        loop {
            match self.0.try_send(message) {
                Ok(()) => return true,
                Err(TrySendError::Full(returned)) => message = returned,
                Err(TrySendError::Disconnected(_)) => return false,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Blocking version of `send`.
    pub(crate) fn send_blocking(&self, message: InboxMessage) -> bool {
        self.0.send(message).is_ok()
    }

    /// Enqueues a message without waiting. Returns false if it was dropped.
    pub(crate) fn try_send(&self, message: InboxMessage) -> bool {
        self.0.try_send(message).is_ok()
    }
}
