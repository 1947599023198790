//! The gRPC services: decode, ask the replica, encode.

pub(crate) mod access;
mod admission;
mod agents;
mod attach;
pub(crate) mod auth;
pub(crate) mod backup;
mod cluster;
mod dependencies;
mod impersonation;
mod inherited_checkpoints;
mod job_certificates;
mod jobs;
pub(crate) mod logs;
mod nodes;
mod notifications;
mod peers;
mod pods;
pub(crate) mod policies;
mod privacy;
mod queues;
mod script_payloads;
mod secrets;
mod security;
mod services;
pub(crate) mod socket;
mod submission;
mod uploads;
mod views;
mod watch;
mod workflow_size;

use std::pin::Pin;

use axum::middleware::from_fn;
use axum::routing::post_service;
use berth_api::{Request, Response as Answer};
use berth_proto::chunk::MAX_PUT_BYTES;
use berth_proto::rpc::Encoded;
use berth_proto::v1::agents_server::AgentsServer;
use berth_proto::v1::cluster_server::ClusterServer;
use berth_proto::v1::jobs_client::JobsClient;
use berth_proto::v1::jobs_server::JobsServer;
use berth_proto::v1::messages_server::MessagesServer;
use berth_proto::v1::nodes_server::NodesServer;
use berth_proto::v1::peers_server::PeersServer;
use berth_proto::v1::pods_server::PodsServer;
use berth_proto::v1::policies_server::PoliciesServer;
use berth_proto::v1::queues_server::QueuesServer;
use berth_proto::v1::secrets_server::SecretsServer;
use berth_proto::v1::security_server::SecurityServer;
use berth_proto::v1::services_server::ServicesServer;
use berth_proto::v1::supplies_server::SuppliesServer;
use berth_proto::v1::views_server::ViewsServer;
use berth_proto::{DecodeError, MAX_ANSWER_BYTES, MAX_REQUEST_BYTES, to_status};
use berth_replica::Cost;
use berth_tls::Leaf;
use berth_types::site::MAX_CONFIG_BYTES;
use berth_types::workflow::MAX_WORKFLOW_BYTES;
use berth_types::{ApiError, ErrorKind, JobId, MasterInfo, Role};
use futures_util::Stream;
use tonic::service::Routes;
use tonic::{Response, Status};

use crate::inbox::Reply;
use crate::shared::Shared;

/// Largest message from somebody without a certificate.
const MAX_JOIN_BYTES: usize = 16 * 1024;

/// A stream of answers.
type Answers<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Marks a call that another master passed on as it is, so that it is not passed on for ever.
const PASSED_ON: &str = "berth-passed-on";

/// All services of `berth.v1`.
pub(crate) fn routes(shared: &Shared) -> Routes {
    let agents = AgentsServer::new(agents::Agents(shared.clone()));
    let cluster = ClusterServer::new(cluster::Cluster(shared.clone()));
    let jobs = JobsServer::new(jobs::Jobs(shared.clone()));
    let nodes = NodesServer::new(nodes::Nodes(shared.clone()));
    let peers = PeersServer::new(peers::Peers(shared.clone()));
    let pods = PodsServer::new(pods::Pods(shared.clone()));
    let policies = PoliciesServer::new(policies::Policies(shared.clone()));
    let queues = QueuesServer::new(queues::Queues(shared.clone()));
    let security = SecurityServer::new(security::Security(shared.clone()));
    let secrets = SecretsServer::new(secrets::Secrets(shared.clone()));
    let services = ServicesServer::new(services::Services(shared.clone()));
    let supplies = SuppliesServer::new(uploads::Supplies(shared.clone()));
    let messages = MessagesServer::new(notifications::Messages(shared.clone()));
    let views = ViewsServer::new(views::Views(shared.clone()));
    let large = jobs.clone().max_decoding_message_size(MAX_WORKFLOW_BYTES);
    // Within `Routes` it gets the same body type as the other `jobs`, and is compiled once.
    let large = post_service(Routes::new(large)).layer(from_fn(workflow_size::limit));
    let workflows = Routes::default().into_axum_router();
    let workflows = workflows.route(workflow_size::PATH, large);
    // An agent's inventory grows with its tasks, and a frame holds many messages.
    Routes::from(workflows)
        .add_service(jobs.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(nodes.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(pods.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(policies.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(queues.max_decoding_message_size(MAX_CONFIG_BYTES))
        .add_service(cluster.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(agents.max_decoding_message_size(MAX_ANSWER_BYTES))
        .add_service(peers.max_decoding_message_size(MAX_ANSWER_BYTES))
        .add_service(services.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(messages.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(views.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(secrets.max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(supplies.max_decoding_message_size(MAX_PUT_BYTES + MAX_REQUEST_BYTES))
        .add_service(security.max_decoding_message_size(MAX_JOIN_BYTES))
}

impl Shared {
    /// Decodes a call, asks the replica, and encodes its answer.
    async fn serve<W, A>(&self, wire: W) -> Result<Response<A>, Status>
    where
        Request: TryFrom<W, Error = DecodeError>,
        A: TryFrom<berth_api::Response, Error = ApiError>,
    {
        self.answer(Request::try_from(wire)?).await
    }

    /// Asks the replica, and encodes its answer.
    async fn answer<A>(&self, request: Request) -> Result<Response<A>, Status>
    where
        A: TryFrom<berth_api::Response, Error = ApiError>,
    {
        let response = self.call(request).await.map_err(|e| to_status(&e))?;
        A::try_from(response)
            .map(Response::new)
            .map_err(|e| to_status(&e))
    }

    /// Serves a read whose answer grows with the cluster. The readers `redact` and encode it.
    async fn serve_large(
        &self,
        request: Request,
        redact: impl FnOnce(&mut Answer) + Send + 'static,
    ) -> Result<Response<Encoded>, Status> {
        let encode: Box<dyn FnOnce(Answer) -> _ + Send> = Box::new(|mut answer| {
            redact(&mut answer);
            Encoded::try_from(answer)
        });
        let encoded = match self.ask(request).await.map_err(|e| to_status(&e))? {
            Reply::Read(read) => self.readers.answer(read, encode).await,
            Reply::Ready(answer) => {
                self.readers
                    .run(Cost::of(records(&answer)), || encode(answer))
                    .await
            }
        };
        encoded
            .flatten()
            .map(Response::new)
            .map_err(|e| to_status(&e))
    }

    /// Refuses a submitter that means somebody else's job.
    async fn check_owner(
        &self,
        caller: Option<&Leaf>,
        job: JobId,
        verb: &str,
    ) -> Result<(), Status> {
        crate::audit::note(|| Some(format!("job {job}")));
        job_certificates::check(caller, |own| own == job).map_err(|e| to_status(&e))?;
        let Some(leaf) = caller.filter(|leaf| leaf.identity.role == Role::Submitter) else {
            return Ok(());
        };
        let name = &leaf.identity.name;
        match self.call(Request::GetJob { job }).await {
            Ok(Answer::Job(view)) if view.spec.user == *name => Ok(()),
            Ok(Answer::Job(view)) => {
                let owner = &view.spec.user;
                let message = format!("job {job} is {owner}'s: {name} may not {verb}");
                let hint = format!("ask {owner} or an admin");
                Err(to_status(&access::denied("NOT_OWNER", message, hint)))
            }
            Ok(Answer::Error(error)) | Err(error) => Err(to_status(&error)),
            Ok(_) => Err(Status::internal("the answer does not belong to the call")),
        }
    }

    /// Where the leader listens, if it is another master.
    fn leader_elsewhere(&self) -> Option<MasterInfo> {
        let leader = self.leader.borrow();
        let (_, info) = leader.known.as_ref().filter(|(id, _)| *id != self.id)?;
        (!info.address.is_empty()).then(|| info.clone())
    }

    /// Where a call that only the leader can answer is to be passed on to; `None` if it is to be answered here.
    fn pass_on_to<T>(&self, request: &tonic::Request<T>) -> Result<Option<MasterInfo>, Status> {
        if self.leader.borrow().is_self {
            return Ok(None);
        }
        match self.leader_elsewhere() {
            Some(info) if request.metadata().get(PASSED_ON).is_none() => Ok(Some(info)),
            _ => Err(no_leader()),
        }
    }
}

fn records(answer: &Answer) -> usize {
    match answer {
        Answer::Jobs { jobs, .. } => jobs.len(),
        Answer::Briefs { briefs, jobs, .. } => briefs.len() + jobs.len(),
        Answer::Nodes(nodes) => nodes.len(),
        Answer::Overview(overview) => overview.nodes.len(),
        _ => 1,
    }
}

/// The error of an answer that is not the expected one.
fn refusal(answer: Answer) -> ApiError {
    match answer {
        Answer::Error(error) => error,
        _ => ApiError::new(
            ErrorKind::Internal,
            "WRONG_ANSWER",
            "the answer does not belong to the call",
            "report this",
        ),
    }
}

fn no_leader() -> Status {
    to_status(&ApiError::new(
        ErrorKind::Unavailable,
        "NO_LEADER",
        "no leader is known here at the moment",
        "try again in a second",
    ))
}

/// `message`, marked as passed on.
pub(crate) fn passed_on<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    let mark = tonic::metadata::MetadataValue::from_static("1");
    request.metadata_mut().insert(PASSED_ON, mark);
    request
}

fn jobs_at(
    shared: &Shared,
    leader: &MasterInfo,
) -> Result<JobsClient<tonic::transport::Channel>, Status> {
    let channel = shared.dialler.lazy(&leader.address);
    let channel = channel.map_err(|_| no_leader())?;
    Ok(JobsClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES))
}
