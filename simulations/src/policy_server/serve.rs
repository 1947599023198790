//! `berth.v1.Policy`.

use std::time::Duration;

use anyhow::Context;
use berth_api::planning::Question;
use berth_proto::{MAX_ANSWER_BYTES, to_status, v1};
use berth_state::command::Bundle;
use berth_types::JobId;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;

use super::sessions::{Decision, Sessions};

/// The service's name, for health and reflection.
const NAME: &str = "berth.v1.Policy";
/// Calls of one connection that are worked on at once; others wait.
const MAX_CALLS: usize = 64;
/// How long calls may take to end once the server stops.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

struct Policy(Sessions);

/// Serves until `stop` is ready.
///
/// # Errors
/// If connections can no longer be accepted.
pub async fn serve(
    listener: TcpListener,
    sessions: Sessions,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let (health, health_service) = tonic_health::server::health_reporter();
    health
        .set_service_status(NAME, ServingStatus::Serving)
        .await;
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(berth_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .with_service_name(NAME)
            .with_service_name("grpc.health.v1.Health")
    };
    let known = "the descriptors were compiled with this binary";
    // Snapshots are as large as answers of masters.
    let policy = v1::policy_server::PolicyServer::new(Policy(sessions))
        .max_decoding_message_size(MAX_ANSWER_BYTES);
    // Answers are small, and whoever asks waits for them.
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let (close, closed) = oneshot::channel::<()>();
    let server = Server::builder()
        .concurrency_limit_per_connection(MAX_CALLS)
        .add_service(policy)
        .add_service(health_service)
        .add_service(reflection().build_v1().expect(known))
        // Many clients know only the older one.
        .add_service(reflection().build_v1alpha().expect(known))
        .serve_with_incoming_shutdown(incoming, async {
            let _ = closed.await;
        });
    let mut server = std::pin::pin!(server);
    tokio::select! {
        ended = &mut server => return ended.context("the server has ended"),
        () = stop => {}
    }
    let _ = close.send(());
    match tokio::time::timeout(CLOSE_TIMEOUT, server).await {
        Ok(ended) => ended.context("the server has ended"),
        // Whoever watches has no end of its own.
        Err(_) => Ok(()),
    }
}

#[tonic::async_trait]
impl v1::policy_server::Policy for Policy {
    async fn propose(
        &self,
        request: Request<v1::ProposeRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        let question = Question::try_from(request.into_inner())?;
        let decision = self.0.decide(question).await;
        let decision = decision.map_err(|error| to_status(&error))?;
        Ok(Response::new(answer(decision)))
    }
}

fn answer(decision: Decision) -> v1::ProposeResponse {
    let Decision { plan, round } = decision;
    let reason = |job: JobId, code: &str, text: &str| v1::JobReason {
        job: job.0,
        code: code.to_owned(),
        text: text.to_owned(),
    };
    let waiting = plan.waiting.iter();
    let rejected = plan.rejects.iter();
    v1::ProposeResponse {
        bundles: plan.bundles.into_iter().map(bundle).collect(),
        waiting: waiting
            .map(|(job, why)| reason(*job, why.code.as_str(), &why.text))
            .collect(),
        rejected: rejected.map(|(job, why)| reason(*job, "", why)).collect(),
        again: plan.stats.cut || plan.stats.evictions > 0,
        wake_ms: plan.wake_ms,
        round,
    }
}

fn bundle(bundle: Bundle) -> v1::PlannedBundle {
    let stop = |eviction: berth_state::command::Eviction| v1::JobReason {
        job: eviction.job.0,
        code: String::new(),
        text: eviction.reason,
    };
    let start = |start: berth_state::command::Start| v1::PlannedStart {
        job: start.job.0,
        tasks: start.placements.iter().map(Into::into).collect(),
        reason: start.because,
    };
    v1::PlannedBundle {
        stops: bundle.evictions.into_iter().map(stop).collect(),
        starts: bundle.starts.into_iter().map(start).collect(),
    }
}
