//! `Jobs.Attach`: connections to the steps and ports of running tasks. The node's agent opens them, the leader relays
//! them, and other masters forward them to the leader.

use std::time::Duration;

use berth_api::{Request as ApiRequest, Response as ApiResponse};
use berth_proto::step::WINDOW_BYTES;
use berth_proto::to_status;
use berth_proto::v1::attach_request::Kind as AttachKind;
use berth_proto::v1::attach_to::Target;
use berth_proto::v1::master_message::Kind;
use berth_proto::v1::{self, PipeError};
use berth_types::{ApiError, Epoch, ErrorKind, JobId, Rank, TaskKey};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tonic::{Request, Status, Streaming};

use super::access::caller;
use super::{ResponseStream, forwarded, jobs_client};
use crate::sessions::{AgentSessions, PipeEvent, ToAgent, WeakOutbox};
use crate::shared::MasterContext;

/// Time limit for the first message, which names the target.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// Flow-control credit is returned in steps of this size, not for every chunk.
const CREDIT_STEP_BYTES: u64 = WINDOW_BYTES / 4;

pub(super) async fn attach(
    shared: &MasterContext,
    request: Request<Streaming<v1::AttachRequest>>,
) -> Result<ResponseStream<v1::AttachResponse>, Status> {
    let caller = caller(&request);
    let forward_to = shared.forward_target(&request)?;
    let mut messages = request.into_inner();
    let first = tokio::time::timeout(FIRST_MESSAGE_TIMEOUT, messages.message()).await;
    let first = first.map_err(|_| no_target("nothing was asked for"))??;
    let Some(AttachKind::To(to)) = first.and_then(|first| first.kind) else {
        return Err(no_target("the first message names no target"));
    };
    let job = JobId(to.job);
    crate::audit::set_action(|| match to.target {
        Some(Target::Port(port)) => format!("port {port}"),
        _ => "step".to_owned(),
    });
    shared
        .check_owner(caller.as_deref(), job, "work in it")
        .await?;
    if let Some(leader) = forward_to {
        let first = v1::AttachRequest {
            kind: Some(AttachKind::To(to)),
        };
        // An error on the caller's stream ends the forwarded stream.
        let rest = messages
            .take_while(|message| std::future::ready(message.is_ok()))
            .filter_map(|message| std::future::ready(message.ok()));
        let requests = stream::iter([first]).chain(rest);
        let responses = jobs_client(shared, &leader)?
            .attach(forwarded(requests))
            .await?;
        return Ok(Box::pin(responses.into_inner()));
    }
    let (key, node) = running_task(shared, &to).await?;
    let pipe = PipeRelay::open(shared, node, key, to.target)?;
    // Relay the caller's input concurrently with the output, until the response stream is dropped.
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let credit = pipe.credit.clone();
    let outbox = pipe.outbox.clone();
    let id = pipe.id;
    tokio::spawn(async move {
        tokio::select! {
            () = relay_to_agent(messages, outbox, id, credit) => {}
            _ = stopped => {}
        }
    });
    let responses = stream::unfold(Some((pipe, stop)), |state| async {
        let (mut pipe, stop) = state?;
        match pipe.next().await {
            Ok(Some(data)) => Some((Ok(v1::AttachResponse { data }), Some((pipe, stop)))),
            Ok(None) => None,
            Err(status) => Some((Err(status), None)),
        }
    });
    Ok(Box::pin(responses))
}

/// Returns the requested task and its node's name, or an error if the attempt has ended.
async fn running_task(
    shared: &MasterContext,
    to: &v1::AttachTo,
) -> Result<(TaskKey, String), Status> {
    let job = JobId(to.job);
    let call = ApiRequest::LocateLogs {
        job,
        epoch: to.attempt.map(Epoch),
        rank: Rank(to.rank),
    };
    let (epoch, node) = match shared.call(call).await {
        Ok(ApiResponse::Logs {
            node_name,
            epoch,
            live: true,
            ..
        }) => (epoch, node_name),
        Ok(ApiResponse::Logs { epoch, .. }) => {
            let text = format!("attempt {epoch} of job {job} is over");
            let hint = format!("`berth job {job}` tells how it ended");
            let kind = ErrorKind::FailedPrecondition;
            return Err(to_status(&ApiError::new(kind, "NOT_RUNNING", text, hint)));
        }
        Ok(ApiResponse::Error(error)) | Err(error) => return Err(to_status(&error)),
        Ok(_) => return Err(Status::internal("the answer does not belong to the call")),
    };
    let key = TaskKey {
        job,
        epoch,
        rank: Rank(to.rank),
    };
    Ok((key, node))
}

fn no_target(text: &str) -> Status {
    let hint = "the command line and the master may be of different versions";
    let error = ApiError::new(ErrorKind::InvalidArgument, "NO_TARGET", text, hint);
    to_status(&error)
}

fn node_unreachable(node: &str) -> Status {
    to_status(&ApiError::new(
        ErrorKind::Unavailable,
        "NODE_UNREACHABLE",
        format!("node {node} is not connected"),
        "look at `berth nodes`",
    ))
}

/// Forwards the caller's data to the agent, as flow-control credit allows.
async fn relay_to_agent(
    mut messages: Streaming<v1::AttachRequest>,
    outbox: WeakOutbox,
    pipe_id: u64,
    credit: std::sync::Arc<tokio::sync::Semaphore>,
) {
    loop {
        let message = messages.message().await;
        let data = match message {
            Ok(Some(v1::AttachRequest {
                kind: Some(AttachKind::Data(data)),
            })) => data,
            Ok(Some(_)) => continue,
            Ok(None) => Bytes::new(),
            Err(_) => return,
        };
        let end = data.is_empty();
        let bytes = u32::try_from(data.len()).unwrap_or(u32::MAX);
        let Ok(permits) = credit.acquire_many(bytes).await else {
            return;
        };
        permits.forget();
        let frame = Kind::PipeData(v1::PipeData {
            pipe_id,
            data,
            end,
            ..v1::PipeData::default()
        });
        let Some(outbox) = outbox.upgrade() else {
            return;
        };
        if outbox.send(ToAgent::Raw(frame)).await.is_err() || end {
            return;
        }
    }
}

/// One connection that this master relays.
struct PipeRelay {
    sessions: AgentSessions,
    node: String,
    id: u64,
    outbox: WeakOutbox,
    events: mpsc::UnboundedReceiver<PipeEvent>,
    /// Bytes that may still be sent to the agent.
    credit: std::sync::Arc<tokio::sync::Semaphore>,
    consumed_bytes: u64,
    is_established: bool,
    done: bool,
}

impl PipeRelay {
    fn open(
        shared: &MasterContext,
        node: String,
        key: TaskKey,
        target: Option<Target>,
    ) -> Result<Self, Status> {
        let id = shared.sessions.next_id();
        let (outbox, events) = match shared.sessions.open_pipe(&node, id) {
            Some(Ok(opened)) => opened,
            Some(Err(())) => {
                return Err(to_status(&ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "OLD_AGENT",
                    format!("the agent of node {node} is of an older version"),
                    "upgrade it: its tasks run on meanwhile",
                )));
            }
            None => return Err(node_unreachable(&node)),
        };
        let target = match target {
            Some(Target::Port(port)) => v1::open_pipe::Target::Port(port),
            Some(Target::Step(step)) => v1::open_pipe::Target::Step(step),
            None => return Err(no_target("neither a step nor a port is named")),
        };
        let window = usize::try_from(WINDOW_BYTES).unwrap_or(0);
        let pipe = Self {
            sessions: shared.sessions.clone(),
            node,
            id,
            outbox,
            events,
            credit: std::sync::Arc::new(tokio::sync::Semaphore::new(window)),
            consumed_bytes: 0,
            is_established: false,
            done: false,
        };
        let open = v1::OpenPipe {
            pipe_id: id,
            key: Some((&key).into()),
            target: Some(target),
        };
        if pipe.try_send(Kind::OpenPipe(open)) {
            Ok(pipe)
        } else {
            Err(node_unreachable(&pipe.node))
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        while !self.done {
            let data = match self.events.recv().await {
                None => return Err(node_unreachable(&self.node)),
                Some(PipeEvent::Credit(bytes)) => {
                    let bytes = usize::try_from(bytes.min(WINDOW_BYTES)).unwrap_or(0);
                    self.credit.add_permits(bytes);
                    continue;
                }
                Some(PipeEvent::Data(data)) => data,
            };
            self.done = data.end;
            if !data.error.is_empty() {
                return Err(self.error_status(&data));
            }
            self.consumed_bytes += data.data.len() as u64;
            if !self.done && self.consumed_bytes >= CREDIT_STEP_BYTES {
                self.give_credit().await?;
            }
            let is_first = !std::mem::replace(&mut self.is_established, true);
            if is_first || !data.data.is_empty() {
                return Ok(Some(data.data));
            }
        }
        Ok(None)
    }

    fn error_status(&self, data: &v1::PipeData) -> Status {
        let (kind, reason, hint) = match data.kind() {
            PipeError::NotFound => (ErrorKind::NotFound, "NO_SUCH_TARGET", String::new()),
            PipeError::Busy => (
                ErrorKind::FailedPrecondition,
                "GPUS_BUSY",
                "it may be tried again".to_owned(),
            ),
            PipeError::Node | PipeError::Unspecified => (
                ErrorKind::Unavailable,
                "NODE_FAILED",
                format!("the log of the agent on {} may tell more", self.node),
            ),
        };
        to_status(&ApiError::new(kind, reason, data.error.clone(), hint))
    }

    async fn give_credit(&mut self) -> Result<(), Status> {
        let bytes = std::mem::take(&mut self.consumed_bytes);
        let pipe_id = self.id;
        let credit = Kind::PipeCredit(v1::PipeCredit { pipe_id, bytes });
        let outbox = self.outbox.upgrade();
        let sent = match &outbox {
            Some(outbox) => outbox.send(ToAgent::Raw(credit)).await.is_ok(),
            None => false,
        };
        sent.then_some(())
            .ok_or_else(|| node_unreachable(&self.node))
    }

    /// Sends a message to the agent. Returns false if its outbox is full or closed.
    fn try_send(&self, kind: Kind) -> bool {
        let outbox = self.outbox.upgrade();
        outbox.is_some_and(|outbox| outbox.try_send(ToAgent::Raw(kind)).is_ok())
    }
}

impl Drop for PipeRelay {
    fn drop(&mut self) {
        self.sessions.close_pipe(&self.node, self.id);
        if !self.done {
            let pipe_id = self.id;
            // If this message is dropped, the agent keeps the pipe until its session ends.
            self.try_send(Kind::ClosePipe(v1::ClosePipe { pipe_id }));
        }
    }
}
