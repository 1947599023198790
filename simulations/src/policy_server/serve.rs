//! The `berth.v1.Policy` gRPC service, with health checks and reflection.

use std::time::Duration;

use anyhow::Context;
use berth_api::planning::PlanningRequest;
use berth_proto::{MAX_RESPONSE_BYTES, to_status, v1};
use berth_state::command::{Eviction, JobStart, PlanBundle};
use berth_types::JobId;
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use tonic_health::ServingStatus;

use super::sessions::{PolicySessions, SessionDecision};

const SERVICE_NAME: &str = "berth.v1.Policy";
/// Limit per connection. Further calls wait.
const MAX_CONCURRENT_CALLS: usize = 64;
/// Grace period for running calls at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

struct PolicyService(PolicySessions);

/// Serves until `stop` completes.
///
/// # Errors
/// Fails if connections can no longer be accepted.
pub async fn serve(
    listener: TcpListener,
    sessions: PolicySessions,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<()> {
    let (health, health_service) = tonic_health::server::health_reporter();
    health
        .set_service_status(SERVICE_NAME, ServingStatus::Serving)
        .await;
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(berth_proto::DESCRIPTORS)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .with_service_name(SERVICE_NAME)
            .with_service_name("grpc.health.v1.Health")
    };
    let descriptors_are_valid = "the descriptors were compiled with this binary";
    // A snapshot can be as large as a master's response.
    let policy = v1::policy_server::PolicyServer::new(PolicyService(sessions))
        .max_decoding_message_size(MAX_RESPONSE_BYTES);

    // Disable Nagle's algorithm: responses are small, and callers block on them.
    let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
    let (shutdown_tx, shutdown_rx) = oneshot::channel::<()>();
    let server = Server::builder()
        .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
        .add_service(policy)
        .add_service(health_service)
        .add_service(reflection().build_v1().expect(descriptors_are_valid))
        // Many clients support only v1alpha.
        .add_service(reflection().build_v1alpha().expect(descriptors_are_valid))
        .serve_with_incoming_shutdown(incoming, async {
            let _ = shutdown_rx.await;
        });

    let mut server = std::pin::pin!(server);
    tokio::select! {
        result = &mut server => return result.context("the server has ended"),
        () = stop => {}
    }
    let _ = shutdown_tx.send(());
    match tokio::time::timeout(SHUTDOWN_TIMEOUT, server).await {
        Ok(result) => result.context("the server has ended"),
        // The health service's watch streams never end by themselves, so a timeout is not an error.
        Err(_) => Ok(()),
    }
}

impl v1::policy_server::Policy for PolicyService {
    async fn propose(
        &self,
        request: Request<v1::ProposeRequest>,
    ) -> Result<Response<v1::ProposeResponse>, Status> {
        let query = PlanningRequest::try_from(request.into_inner())?;
        let decision = self.0.decide(query).await;
        let decision = decision.map_err(|error| to_status(&error))?;
        Ok(Response::new(to_response(decision)))
    }
}

fn to_response(decision: SessionDecision) -> v1::ProposeResponse {
    let SessionDecision { plan, round } = decision;
    let job_reason = |job: JobId, code: &str, text: &str| v1::JobReason {
        job: job.0,
        code: code.to_owned(),
        text: text.to_owned(),
    };
    let waiting = plan.wait_reasons.iter();
    let rejected = plan.rejects.iter();
    v1::ProposeResponse {
        bundles: plan.bundles.into_iter().map(to_planned_bundle).collect(),
        waiting: waiting
            .map(|(job, reason)| job_reason(*job, reason.code.as_str(), &reason.text))
            .collect(),
        rejected: rejected
            .map(|(job, reason)| job_reason(*job, "", reason))
            .collect(),
        // Another round may find more to do if this plan was cut short, or has returned jobs to the queue.
        again: plan.stats.truncated || plan.stats.evictions > 0,
        wake_ms: plan.wake_ms,
        round,
    }
}

fn to_planned_bundle(bundle: PlanBundle) -> v1::PlannedBundle {
    let stop = |eviction: Eviction| v1::JobReason {
        job: eviction.job.0,
        code: String::new(),
        text: eviction.reason,
    };
    let start = |start: JobStart| v1::PlannedStart {
        job: start.job.0,
        tasks: start.placements.iter().map(Into::into).collect(),
        reason: start.reason,
    };
    v1::PlannedBundle {
        stops: bundle.evictions.into_iter().map(stop).collect(),
        starts: bundle.starts.into_iter().map(start).collect(),
    }
}
