//! Redacts other users' jobs. Name, owner, size and state are public. Commands, variables and paths are hidden, as are
//! texts that may quote them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_api::{Request as ApiRequest, Response as ApiResponse};
use berth_proto::rpc::Encoded;
use berth_proto::{DecodeError, to_status};
use berth_types::job::{DEFAULT_SPEC, SETTINGS};
use berth_types::{
    AccessRole, ApiError, ArraySpec, AttemptEnd, AttemptPhase, BatchSpec, ClusterEvent, GroupSpec,
    JobAccounting, JobId, JobSpec, JobState, JobView, OriginalRequest, ServiceProbe, ServiceSpec,
};
use futures_util::{StreamExt, stream};
use tonic::{Request, Response, Status};

use super::access::caller;
use crate::shared::MasterContext;

const REDACTED_TEXT: &str = "only its owner and admins see more";
/// Events whose texts the scheduler writes from names and numbers alone.
const PUBLIC_EVENTS: [&str; 24] = [
    "job.signalled",
    "job.amended",
    "job.resized",
    "job.not_resumed",
    "job.submitted",
    "job.started",
    "job.running",
    "job.finished",
    "job.cancelling",
    "job.released",
    "job.reserved",
    "job.scaled",
    "job.limited",
    "job.requeued",
    "job.rolled_back",
    "job.importing",
    "job.imported",
    "job.idle",
    "job.deadline_at_risk",
    "job.shares",
    "service.begun",
    "service.ready",
    "service.scaled",
    "replica.ready",
];
/// Size limit of a caller's cache of job ownership.
const MAX_CACHED_JOBS: usize = 10_000;
const MAX_CONCURRENT_LOOKUPS: usize = 64;
/// A name that no job's user has.
const NOBODY: &str = "\0";

/// How much a page of jobs shows.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum JobDetail {
    Full,
    /// Even the caller's own jobs have only their public settings.
    Outline,
}

/// Redacts responses for one caller who is not an admin.
pub(super) struct ResponseRedactor {
    caller_name: String,
    /// Whether the caller owns each job that has been looked up.
    ownership: BTreeMap<JobId, bool>,
}

impl MasterContext {
    /// Serves a read, hiding what the caller may not see.
    pub(super) async fn serve_redacted<W, A>(
        &self,
        request: Request<W>,
    ) -> Result<Response<A>, Status>
    where
        ApiRequest: TryFrom<W, Error = DecodeError>,
        A: TryFrom<ApiResponse, Error = ApiError>,
    {
        let redactor = ResponseRedactor::for_request(&request);
        let call = ApiRequest::try_from(request.into_inner())?;
        let mut response = self.call(call).await.map_err(|e| to_status(&e))?;
        if let Some(mut redactor) = redactor {
            redactor.redact(self, &mut response).await;
        }
        A::try_from(response)
            .map(Response::new)
            .map_err(|e| to_status(&e))
    }

    /// Serves a page of jobs. Briefs, the short summaries in a listing, hold nothing private.
    pub(super) async fn serve_job_page<W>(
        &self,
        request: Request<W>,
        detail: JobDetail,
    ) -> Result<Response<Encoded>, Status>
    where
        ApiRequest: TryFrom<W, Error = DecodeError>,
    {
        let redactor = ResponseRedactor::for_request(&request);
        let is_outline = detail == JobDetail::Outline;
        let redact = move |response: &mut ApiResponse| {
            let (ApiResponse::Jobs { jobs, .. } | ApiResponse::Briefs { jobs, .. }) = response
            else {
                return;
            };
            for job in jobs {
                if is_outline {
                    job.reason_text.clear();
                }
                match &redactor {
                    Some(redactor) if redactor.caller_name != job.spec.user => {
                        redactor.redact_job(job)
                    }
                    _ if is_outline => job.spec = Arc::new(public_spec(&job.spec)),
                    _ => {}
                }
            }
        };
        self.serve_large(ApiRequest::try_from(request.into_inner())?, redact)
            .await
    }
}

impl ResponseRedactor {
    /// Returns `None` for an admin, who sees everything.
    pub(super) fn for_request<T>(request: &Request<T>) -> Option<Self> {
        let leaf = caller(request).filter(|leaf| leaf.identity.role != AccessRole::Admin)?;
        Some(Self {
            // The web UI and nodes own no jobs, even if they share a name with a user.
            caller_name: match leaf.identity.role {
                AccessRole::Page | AccessRole::Node => NOBODY.to_owned(),
                _ => leaf.identity.name.clone(),
            },
            ownership: BTreeMap::new(),
        })
    }

    async fn redact(&mut self, shared: &MasterContext, response: &mut ApiResponse) {
        let name = &self.caller_name;
        match response {
            ApiResponse::Job(job) => self.redact_job(job),
            ApiResponse::Curves(job) if job.user != *name => {
                job.series.series.clear();
                job.ranks.clear();
                job.unobserved_reason.clear();
                job.disabled_hooks.clear();
            }
            // Measured speeds are listed by workload family, whose name may come from a job's private labels.
            ApiResponse::Policy(policy) => policy.placement.speeds.retain(|row| row.user == *name),
            ApiResponse::Report(report) => report.keys.retain(|row| row.service.user == *name),
            ApiResponse::Events { events, .. } => self.redact_events(shared, events).await,
            ApiResponse::Why(explanation)
                if may_quote_job(explanation.state, &explanation.reason)
                    && is_owner(shared, name, explanation.job).await != Some(true) =>
            {
                explanation.text = REDACTED_TEXT.to_owned();
                explanation.evidence.clear();
            }
            _ => {}
        }
    }

    /// Hides the private texts of events, unless the caller is known to own their job.
    pub(super) async fn redact_events(
        &mut self,
        shared: &MasterContext,
        events: &mut [ClusterEvent],
    ) {
        if self.ownership.len() > MAX_CACHED_JOBS {
            self.ownership.clear();
        }
        let unknown: BTreeSet<JobId> = events
            .iter()
            .filter_map(private_job)
            .filter(|job| !self.ownership.contains_key(job))
            .collect();
        let name = &self.caller_name;
        let lookups = stream::iter(unknown)
            .map(|job| async move { Some((job, is_owner(shared, name, job).await?)) });
        let found: Vec<_> = lookups
            .buffer_unordered(MAX_CONCURRENT_LOOKUPS)
            .collect()
            .await;
        self.ownership.extend(found.into_iter().flatten());

        for event in events {
            if let Some(job) = private_job(event)
                && self.ownership.get(&job) != Some(&true)
            {
                event.text = format!("job {job}: {REDACTED_TEXT}");
            } else if event.kind == "node.outputs_not_saved"
                && let Some(end) = event.text.find(": ")
            {
                // The reason may name a file of any user's checkpoint.
                event.text.truncate(end);
            }
        }
    }

    fn redact_job(&self, job: &mut JobView) {
        if job.spec.user == self.caller_name {
            return;
        }
        job.spec = Arc::new(public_spec(&job.spec));
        if may_quote_job(job.state, &job.reason) && !job.reason_text.is_empty() {
            job.reason_text = REDACTED_TEXT.to_owned();
        }
        if let Some(service) = &mut job.service {
            // Keep only the first clause, such as "2 of 3 replicas are ready". Later ones may quote a failure.
            if let Some(end) = job.reason_text.find(';') {
                job.reason_text.truncate(end);
            }
            service.models.clear();
            service.last_restart_cause.clear();
            for replica in &mut service.replicas {
                replica.address.clear();
                replica.text.clear();
            }
        }
        for step in &mut job.steps {
            step.key.clear();
            step.name.clear();
        }
        job.checkpoints.clear();
        job.checkpoint_locations.clear();
        job.durable = None;
        job.progress = None;
        job.parameters.clear();
        job.metrics.clear();
        if let Some(attempt) = &mut job.attempt
            && let AttemptPhase::Stopping(end) = &mut attempt.phase
        {
            redact_end(end);
        }
        for past in &mut job.past {
            redact_end(&mut past.end);
        }
    }
}

fn redact_end(end: &mut AttemptEnd) {
    if let AttemptEnd::Failed { reason, .. }
    | AttemptEnd::NotStarted { reason, .. }
    | AttemptEnd::Hung { reason } = end
    {
        reason.clear();
    }
}

/// The job whose owner may see the event's text, or `None` if everybody may.
fn private_job(event: &ClusterEvent) -> Option<JobId> {
    let is_public = PUBLIC_EVENTS.contains(&event.kind.as_str());
    if is_public { None } else { event.job }
}

/// True if the reason's text may contain a node's report about the job.
fn may_quote_job(state: JobState, reason: &str) -> bool {
    state.is_final()
        || state == JobState::Stopping
        || [
            "BeginTime",
            "Replicas",
            "RoleNotReady",
            "Setup",
            "StoreUnavailable",
        ]
        .contains(&reason)
}

/// Returns `None` if the job cannot be looked up.
async fn is_owner(shared: &MasterContext, name: &str, job: JobId) -> Option<bool> {
    let view: Box<JobView> = shared.ask(ApiRequest::GetJob { job }).await.ok()?;
    Some(view.spec.user == name)
}

fn public_group(group: &GroupSpec) -> GroupSpec {
    GroupSpec {
        name: group.name.clone(),
        sizes: group.sizes.clone(),
        min_workers: group.min_workers,
        max_workers: group.max_workers,
        gang: group.gang,
        resources: group.resources.clone(),
        node_labels: group.node_labels.clone(),
        layout: group.layout.clone(),
        ..GroupSpec::default()
    }
}

fn public_spec(spec: &JobSpec) -> JobSpec {
    let mut public = other_public_fields(spec);
    for setting in SETTINGS {
        let source = if setting.is_public {
            spec
        } else {
            &DEFAULT_SPEC
        };
        setting.set(&mut public, setting.get(source));
    }
    public
}

/// Copies only public fields, so that a new one is private until it is added here.
fn other_public_fields(spec: &JobSpec) -> JobSpec {
    JobSpec {
        name: spec.name.clone(),
        user: spec.user.clone(),
        queue: spec.queue.clone(),
        groups: spec.groups.iter().map(public_group).collect(),
        restart: spec.restart.clone(),
        finish_by_ms: spec.finish_by_ms,
        requested: spec.requested.as_ref().map(|requested| {
            Arc::new(OriginalRequest {
                queue: requested.queue.clone(),
                qos_priority: requested.qos_priority,
                ..Default::default()
            })
        }),
        service: spec.service.as_deref().map(|service| {
            Arc::new(ServiceSpec {
                ready: ServiceProbe::Port,
                live: None,
                files_digest: None,
                ..service.clone()
            })
        }),
        starts: spec.starts.clone(),
        batch: spec.batch.as_deref().map(|batch| {
            Arc::new(BatchSpec {
                held_for: batch.held_for,
                deadline_ms: batch.deadline_ms,
                min_time_ms: batch.min_time_ms,
                exact_gpus: batch.exact_gpus,
                components: batch.components.clone(),
                ..Default::default()
            })
        }),
        accounting: spec.accounting.as_deref().map(|accounting| {
            Arc::new(JobAccounting {
                account: accounting.account.clone(),
                qos: accounting.qos.clone(),
                reservation: accounting.reservation.clone(),
                other_queues: accounting.other_queues.clone(),
                ..Default::default()
            })
        }),
        array: spec.array.as_ref().map(|array| {
            Box::new(ArraySpec {
                indices: array.indices.clone(),
                limit: array.limit,
                ..ArraySpec::default()
            })
        }),
        ..JobSpec::default()
    }
}
