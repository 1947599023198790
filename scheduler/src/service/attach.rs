//! Connections to steps and ports of running tasks: opened by the node's agent, relayed by the leader, passed on by other masters.

use std::time::Duration;

use berth_api::{Request as Call, Response as Answer};
use berth_proto::step::WINDOW_BYTES;
use berth_proto::to_status;
use berth_proto::v1::attach_request::Kind as Asked;
use berth_proto::v1::attach_to::Target;
use berth_proto::v1::master_message::Kind;
use berth_proto::v1::{self, PipeError};
use berth_types::{ApiError, Epoch, ErrorKind, JobId, Rank, TaskKey};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc;
use tonic::{Request, Status, Streaming};

use super::access::caller;
use super::{Answers, jobs_at, passed_on};
use crate::sessions::{PipeNews, Sessions, ToAgent, WeakOutbox};
use crate::shared::Shared;

/// The first request has to say where to.
const FIRST_WORD: Duration = Duration::from_secs(5);
/// Credit is given back in steps, not for every chunk.
const CREDIT_STEP_BYTES: u64 = WINDOW_BYTES / 4;

pub(super) async fn attach(
    shared: &Shared,
    request: Request<Streaming<v1::AttachRequest>>,
) -> Result<Answers<v1::AttachResponse>, Status> {
    let caller = caller(&request);
    let elsewhere = shared.pass_on_to(&request)?;
    let mut messages = request.into_inner();
    let first = tokio::time::timeout(FIRST_WORD, messages.message()).await;
    let first = first.map_err(|_| refused("nothing was asked for"))??;
    let Some(Asked::To(to)) = first.and_then(|first| first.kind) else {
        return Err(refused("the first message names no target"));
    };
    let job = JobId(to.job);
    crate::audit::note_action(|| match to.target {
        Some(Target::Port(port)) => format!("port {port}"),
        _ => "step".to_owned(),
    });
    shared
        .check_owner(caller.as_deref(), job, "work in it")
        .await?;
    if let Some(leader) = elsewhere {
        let first = v1::AttachRequest {
            kind: Some(Asked::To(to)),
        };
        // A caller that breaks off ends the call.
        let rest = messages
            .take_while(|message| std::future::ready(message.is_ok()))
            .filter_map(|message| std::future::ready(message.ok()));
        let all = stream::iter([first]).chain(rest);
        let answers = jobs_at(shared, &leader)?.attach(passed_on(all)).await?;
        return Ok(Box::pin(answers.into_inner()));
    }
    let (key, node) = running_task(shared, &to).await?;
    let pipe = Pipe::open(shared, node, key, to.target)?;
    // What the caller sends goes on beside what it gets, until its call is over.
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let (credit, outbox, id) = (pipe.credit.clone(), pipe.outbox.clone(), pipe.id);
    tokio::spawn(async move {
        tokio::select! {
            () = bring(messages, outbox, id, credit) => {}
            _ = stopped => {}
        }
    });
    let answers = stream::unfold(Some((pipe, stop)), |state| async {
        let (mut pipe, stop) = state?;
        match pipe.next().await {
            Ok(Some(data)) => Some((Ok(v1::AttachResponse { data }), Some((pipe, stop)))),
            Ok(None) => None,
            Err(status) => Some((Err(status), None)),
        }
    });
    Ok(Box::pin(answers))
}

/// The task that is asked for, and its node.
async fn running_task(shared: &Shared, to: &v1::AttachTo) -> Result<(TaskKey, String), Status> {
    let job = JobId(to.job);
    let call = Call::LocateLogs {
        job,
        epoch: to.attempt.map(Epoch),
        rank: Rank(to.rank),
    };
    let (epoch, node) = match shared.call(call).await {
        Ok(Answer::Logs {
            node_name,
            epoch,
            live: true,
            ..
        }) => (epoch, node_name),
        Ok(Answer::Logs { epoch, .. }) => {
            let text = format!("attempt {epoch} of job {job} is over");
            let hint = format!("`berth job {job}` tells how it ended");
            let kind = ErrorKind::FailedPrecondition;
            return Err(to_status(&ApiError::new(kind, "NOT_RUNNING", text, hint)));
        }
        Ok(Answer::Error(error)) | Err(error) => return Err(to_status(&error)),
        Ok(_) => return Err(Status::internal("the answer does not belong to the call")),
    };
    let key = TaskKey {
        job,
        epoch,
        rank: Rank(to.rank),
    };
    Ok((key, node))
}

fn refused(text: &str) -> Status {
    let hint = "the command line and the master may be of different versions";
    let error = ApiError::new(ErrorKind::InvalidArgument, "NO_TARGET", text, hint);
    to_status(&error)
}

fn gone(node: &str) -> Status {
    to_status(&ApiError::new(
        ErrorKind::Unavailable,
        "NODE_UNREACHABLE",
        format!("node {node} is not connected"),
        "look at `berth nodes`",
    ))
}

/// Takes what the caller sends to the agent, as far as that allows it.
async fn bring(
    mut messages: Streaming<v1::AttachRequest>,
    outbox: WeakOutbox,
    pipe_id: u64,
    credit: std::sync::Arc<tokio::sync::Semaphore>,
) {
    loop {
        let message = messages.message().await;
        let data = match message {
            Ok(Some(v1::AttachRequest {
                kind: Some(Asked::Data(data)),
            })) => data,
            Ok(Some(_)) => continue,
            Ok(None) => Bytes::new(),
            Err(_) => return,
        };
        let end = data.is_empty();
        let bytes = u32::try_from(data.len()).unwrap_or(u32::MAX);
        let Ok(allowed) = credit.acquire_many(bytes).await else {
            return;
        };
        allowed.forget();
        let said = Kind::PipeData(v1::PipeData {
            pipe_id,
            data,
            end,
            ..v1::PipeData::default()
        });
        let Some(outbox) = outbox.upgrade() else {
            return;
        };
        if outbox.send(ToAgent::Log(said)).await.is_err() || end {
            return;
        }
    }
}

/// One connection, on its way through this master.
struct Pipe {
    sessions: Sessions,
    node: String,
    id: u64,
    outbox: WeakOutbox,
    news: mpsc::UnboundedReceiver<PipeNews>,
    /// What the agent may still be sent.
    credit: std::sync::Arc<tokio::sync::Semaphore>,
    taken_bytes: u64,
    stands: bool,
    done: bool,
}

impl Pipe {
    fn open(
        shared: &Shared,
        node: String,
        key: TaskKey,
        target: Option<Target>,
    ) -> Result<Self, Status> {
        let id = shared.sessions.next_id();
        let (outbox, news) = match shared.sessions.open_pipe(&node, id) {
            Some(Ok(opened)) => opened,
            Some(Err(())) => {
                return Err(to_status(&ApiError::new(
                    ErrorKind::FailedPrecondition,
                    "OLD_AGENT",
                    format!("the agent of node {node} is of an older version"),
                    "upgrade it: its tasks run on meanwhile",
                )));
            }
            None => return Err(gone(&node)),
        };
        let target = match target {
            Some(Target::Port(port)) => v1::open_pipe::Target::Port(port),
            Some(Target::Step(step)) => v1::open_pipe::Target::Step(step),
            None => return Err(refused("neither a step nor a port is named")),
        };
        let window = usize::try_from(WINDOW_BYTES).unwrap_or(0);
        let pipe = Self {
            sessions: shared.sessions.clone(),
            node,
            id,
            outbox,
            news,
            credit: std::sync::Arc::new(tokio::sync::Semaphore::new(window)),
            taken_bytes: 0,
            stands: false,
            done: false,
        };
        let open = v1::OpenPipe {
            pipe_id: id,
            key: Some((&key).into()),
            target: Some(target),
        };
        match pipe.tell(Kind::OpenPipe(open)) {
            true => Ok(pipe),
            false => Err(gone(&pipe.node)),
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        while !self.done {
            let data = match self.news.recv().await {
                None => return Err(gone(&self.node)),
                Some(PipeNews::Credit(bytes)) => {
                    let bytes = usize::try_from(bytes.min(WINDOW_BYTES)).unwrap_or(0);
                    self.credit.add_permits(bytes);
                    continue;
                }
                Some(PipeNews::Data(data)) => data,
            };
            self.done = data.end;
            if !data.error.is_empty() {
                return Err(self.failed(&data));
            }
            self.taken_bytes += data.data.len() as u64;
            if !self.done && self.taken_bytes >= CREDIT_STEP_BYTES {
                self.give_credit().await?;
            }
            let is_first = !std::mem::replace(&mut self.stands, true);
            if is_first || !data.data.is_empty() {
                return Ok(Some(data.data));
            }
        }
        Ok(None)
    }

    fn failed(&self, data: &v1::PipeData) -> Status {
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
        let bytes = std::mem::take(&mut self.taken_bytes);
        let pipe_id = self.id;
        let credit = Kind::PipeCredit(v1::PipeCredit { pipe_id, bytes });
        let outbox = self.outbox.upgrade();
        let sent = match &outbox {
            Some(outbox) => outbox.send(ToAgent::Log(credit)).await.is_ok(),
            None => false,
        };
        sent.then_some(()).ok_or_else(|| gone(&self.node))
    }

    /// Says it to the agent, if there is room at once.
    fn tell(&self, kind: Kind) -> bool {
        let outbox = self.outbox.upgrade();
        outbox.is_some_and(|outbox| outbox.try_send(ToAgent::Log(kind)).is_ok())
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.sessions.close_pipe(&self.node, self.id);
        if !self.done {
            let pipe_id = self.id;
            // An agent that does not hear it has the pipe until its stream ends.
            self.tell(Kind::ClosePipe(v1::ClosePipe { pipe_id }));
        }
    }
}
