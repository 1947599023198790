//! `berth.v1.Agents`: one stream per agent.

use std::sync::Arc;
use std::time::Duration;

use berth_agent_protocol::{AgentReport, MAX_TASKS_BEFORE};
use berth_api::{Request as Call, Response as Answer};
use berth_proto::v1::agent_message::Kind;
use berth_proto::{DecodeError, to_status, v1};
use berth_replica::Input;
use berth_types::job_inputs::MAX_STORED_DATASETS;
use berth_types::{ApiError, ErrorKind, NodeSpec, SupplyNote};
use futures_util::{StreamExt, stream};
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use tracing::{info, warn};

use super::Answers;
use super::access::{caller, speaks_for};
use crate::inbox::{Hello, Message};
use crate::sessions::{PipeNews, ToAgent, outbox};
use crate::shared::Shared;

/// An agent that has not said who it is by then is cut off.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Agents(pub(super) Shared);

#[tonic::async_trait]
impl v1::agents_server::Agents for Agents {
    type SessionStream = Answers<v1::MasterMessage>;

    async fn session(
        &self,
        request: Request<Streaming<v1::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let caller = caller(&request);
        let mut messages = request.into_inner();
        let first = tokio::time::timeout(REGISTER_TIMEOUT, messages.message()).await;
        let first =
            first.map_err(|_| refuse("NOT_REGISTERED", "the agent did not register in time"))??;
        let Some(Kind::Register(register)) = first.and_then(|m| m.kind) else {
            return Err(refuse(
                "NOT_REGISTERED",
                "the agent's first message is not a registration",
            ));
        };
        let reads_groups = register.reads_launch_groups;
        let reads_origin = register.reads_origin;
        let opens_pipes = register.opens_pipes;
        let hello = hello(register)?;
        let node = hello.spec.name.clone();
        let is_personal = !hello.spec.admission.users.is_empty();
        let (datasets, told) = watch::channel(None);
        if hello.spec.admission.abilities.datasets {
            tokio::spawn(record_datasets(self.0.clone(), node.clone(), told));
        }
        speaks_for(caller.as_deref(), &node).map_err(|e| to_status(&e))?;
        let session = self.0.sessions.next_id();
        let (sender, outgoing) = outbox();
        // Logs and terminals go to an agent only once the leader has taken it, which its first directive shows.
        let mut unlisted = Some((node.clone(), sender.downgrade()));
        let connected = Message::AgentConnected {
            session,
            outbox: sender,
            hello: Box::new(hello),
        };
        if !self.0.inbox.send(connected).await {
            return Err(Status::unavailable("this master is stopping"));
        }
        info!(node, session, "an agent connected");
        let reader = Reader {
            shared: self.0.clone(),
            node,
            session,
            is_personal,
            datasets,
        };
        tokio::spawn(reader.run(messages));
        let shared = self.0.clone();
        let outgoing = ReceiverStream::new(outgoing).flat_map(move |mut message| {
            if let ToAgent::Directive(directive) = &mut message {
                if let Some((node, outbox)) = unlisted.take() {
                    shared.sessions.add(&node, session, outbox, opens_pipes);
                }
                super::secrets::open_for_tasks(&shared, directive);
                super::job_certificates::give(&shared, directive);
                if !reads_origin {
                    berth_proto::convert::legacy_launch::to_variables(&mut directive.launch);
                }
            }
            stream::iter(message.into_messages(reads_groups).map(Ok))
        });
        Ok(Response::new(Box::pin(outgoing)))
    }
}

fn refuse(reason: &str, message: &str) -> Status {
    let hint = "agent and master may be of different versions";
    to_status(&ApiError::new(
        ErrorKind::InvalidArgument,
        reason,
        message,
        hint,
    ))
}

fn hello(register: v1::Register) -> Result<Hello, DecodeError> {
    let spec = register
        .spec
        .ok_or_else(|| DecodeError::new("spec", "missing", "say what the node offers"))?;
    let spec = NodeSpec::try_from(spec)?;
    let inventory = register.inventory.unwrap_or_default();
    Ok(Hello {
        spec: Arc::new(spec),
        incarnation: register.incarnation,
        cluster_id: register.cluster_id,
        machine: register.machine,
        most_tasks: match register.most_tasks {
            0 => MAX_TASKS_BEFORE,
            most => most,
        },
        inventory: AgentReport::try_from(inventory)?,
    })
}

/// Writes the datasets that a node has into the log, in the order in which it tells them, until its stream ends.
async fn record_datasets(
    shared: Shared,
    node: String,
    mut told: watch::Receiver<Option<Vec<String>>>,
) {
    while told.changed().await.is_ok() {
        let sources = told.borrow_and_update().clone().unwrap_or_default();
        let note = SupplyNote::Datasets {
            node: node.clone(),
            sources,
        };
        if !matches!(
            shared.call(Call::RecordSupply(note)).await,
            Ok(Answer::Done(_))
        ) && told.has_changed().is_ok()
        {
            tokio::time::sleep(REGISTER_TIMEOUT).await;
            told.mark_changed();
        }
    }
}

/// Reads what one agent says until its stream ends.
struct Reader {
    shared: Shared,
    node: String,
    session: u64,
    /// A user runs the agent.
    is_personal: bool,
    datasets: watch::Sender<Option<Vec<String>>>,
}

impl Reader {
    fn on_pipe(&self, id: u64, news: PipeNews) {
        let sessions = &self.shared.sessions;
        sessions.on_pipe(&self.node, self.session, id, news);
    }

    fn on_stored(&self, mut stored: v1::Stored) {
        stored.datasets.truncate(MAX_STORED_DATASETS);
        let datasets = Some(std::mem::take(&mut stored.datasets));
        if *self.datasets.borrow() != datasets {
            self.datasets.send_replace(datasets);
        }
        self.shared
            .stores
            .on_stored(&self.node, self.session, stored, self.is_personal);
    }

    async fn run(self, mut messages: Streaming<v1::AgentMessage>) {
        let why = loop {
            let kind = match messages.message().await {
                Ok(Some(message)) => message.kind,
                Ok(None) => break "the agent closed it".to_owned(),
                Err(status) => break status.message().to_owned(),
            };
            match kind {
                Some(Kind::Report(report)) => match AgentReport::try_from(report) {
                    Ok(report) => {
                        let session = self.session;
                        if !self
                            .shared
                            .inbox
                            .send(Message::Input(Input::AgentReport { session, report }))
                            .await
                        {
                            break "this master stops".to_owned();
                        }
                    }
                    Err(error) => break format!("malformed report: {error}"),
                },
                Some(Kind::Log(data)) => {
                    self.shared
                        .sessions
                        .on_log_data(&self.node, self.session, data)
                }
                Some(Kind::PipeData(data)) => {
                    let id = data.pipe_id;
                    self.on_pipe(id, PipeNews::Data(data));
                }
                Some(Kind::PipeCredit(credit)) => {
                    self.on_pipe(credit.pipe_id, PipeNews::Credit(credit.bytes));
                }
                Some(Kind::Stored(stored)) => self.on_stored(stored),
                Some(Kind::Imported(done)) => self.shared.sessions.on_imported(&self.node, done),
                Some(Kind::Register(_)) => break "it registered twice".to_owned(),
                // A kind that this master does not know yet.
                None => warn!(node = self.node, "an agent sent an unknown message"),
            }
        };
        info!(
            node = self.node,
            session = self.session,
            why,
            "an agent's stream ended"
        );
        self.shared.sessions.remove(&self.node, self.session);
        self.shared.stores.on_gone(&self.node, self.session);
        let session = self.session;
        self.shared
            .inbox
            .send(Message::Input(Input::AgentGone { session }))
            .await;
    }
}
