//! What people see of the jobs of others: name, owner, size and state. Commands, variables and paths are hidden, and so are texts
//! that may quote them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_api::{Request as Call, Response as Answer};
use berth_proto::rpc::Encoded;
use berth_proto::{DecodeError, to_status};
use berth_types::{
    ApiError, ArraySpec, AttemptEnd, AttemptPhase, Event, GroupSpec, JobId, JobSpec, JobState,
    JobView, Role,
};
use futures_util::{StreamExt, stream};
use tonic::{Request, Response, Status};

use super::access::caller;
use crate::shared::Shared;

const HIDDEN: &str = "only its owner and admins see more";
/// Events whose texts the scheduler writes from names and numbers alone.
const PUBLIC: [&str; 22] = [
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
    "job.importing",
    "job.imported",
    "job.idle",
    "job.shares",
    "service.begun",
    "service.ready",
    "service.scaled",
    "replica.ready",
];
/// Owners that a watcher remembers, and that are asked for at a time.
const REMEMBERED: usize = 10_000;
const AT_ONCE: usize = 64;

/// A caller who is no admin.
pub(super) struct Onlooker {
    name: String,
    owns: BTreeMap<JobId, bool>,
}

impl Shared {
    /// Answers a read with what its caller may see.
    pub(super) async fn show<W, A>(&self, request: Request<W>) -> Result<Response<A>, Status>
    where
        Call: TryFrom<W, Error = DecodeError>,
        A: TryFrom<Answer, Error = ApiError>,
    {
        let onlooker = Onlooker::of(&request);
        let call = Call::try_from(request.into_inner())?;
        let mut answer = self.call(call).await.map_err(|e| to_status(&e))?;
        if let Some(mut onlooker) = onlooker {
            onlooker.hide_in(self, &mut answer).await;
        }
        A::try_from(answer)
            .map(Response::new)
            .map_err(|e| to_status(&e))
    }

    /// Answers with a page of jobs. With `outlines`, it has no more of any job's settings than of those of others. Briefs are public.
    pub(super) async fn show_jobs<W>(
        &self,
        request: Request<W>,
        outlines: bool,
    ) -> Result<Response<Encoded>, Status>
    where
        Call: TryFrom<W, Error = DecodeError>,
    {
        let onlooker = Onlooker::of(&request);
        let redact = move |answer: &mut Answer| {
            let (Answer::Jobs { jobs, .. } | Answer::Briefs { jobs, .. }) = answer else {
                return;
            };
            for job in jobs {
                if outlines {
                    job.reason_text.clear();
                }
                match &onlooker {
                    Some(onlooker) if onlooker.name != job.spec.user => onlooker.hide_in_job(job),
                    _ if outlines => job.spec = Arc::new(outline(&job.spec)),
                    _ => {}
                }
            }
        };
        self.serve_large(Call::try_from(request.into_inner())?, redact)
            .await
    }
}

impl Onlooker {
    pub(super) fn of<T>(request: &Request<T>) -> Option<Self> {
        let leaf = caller(request).filter(|leaf| leaf.identity.role != Role::Admin)?;
        Some(Self {
            // The web UI and nodes have no jobs, whatever they are called.
            name: match leaf.identity.role {
                Role::Page | Role::Node => "\0".to_owned(),
                _ => leaf.identity.name.clone(),
            },
            owns: BTreeMap::new(),
        })
    }

    async fn hide_in(&mut self, shared: &Shared, answer: &mut Answer) {
        match answer {
            Answer::Job(job) => self.hide_in_job(job),
            Answer::Curves(job) if job.user != self.name => {
                job.curves.figures.clear();
                job.ranks.clear();
            }
            // Labels are private, and may name a family.
            Answer::Policy(policy) => policy.placement.speeds.retain(|row| row.user == self.name),
            Answer::Report(report) => report.keys.retain(|row| row.service.user == self.name),
            Answer::Events { events, .. } => self.hide_in_events(shared, events).await,
            Answer::Why(why)
                if may_quote(why.state, &why.reason)
                    && owns(shared, &self.name, why.job).await != Some(true) =>
            {
                why.text = HIDDEN.to_owned();
                why.evidence.clear();
            }
            _ => {}
        }
    }

    pub(super) async fn hide_in_events(&mut self, shared: &Shared, events: &mut [Event]) {
        if self.owns.len() > REMEMBERED {
            self.owns.clear();
        }
        let private = |event: &Event| event.job.filter(|_| !PUBLIC.contains(&event.kind.as_str()));
        let unknown: BTreeSet<JobId> = events
            .iter()
            .filter_map(private)
            .filter(|job| !self.owns.contains_key(job))
            .collect();
        let name = &self.name;
        let asked = stream::iter(unknown)
            .map(|job| async move { Some((job, owns(shared, name, job).await?)) });
        let found: Vec<_> = asked.buffer_unordered(AT_ONCE).collect().await;
        self.owns.extend(found.into_iter().flatten());
        for event in events {
            if let Some(job) = private(event).filter(|job| self.owns.get(job) != Some(&true)) {
                event.text = format!("job {job}: {HIDDEN}");
            }
        }
    }

    fn hide_in_job(&self, job: &mut JobView) {
        if job.spec.user == self.name {
            return;
        }
        job.spec = Arc::new(outline(&job.spec));
        if may_quote(job.state, &job.reason) && !job.reason_text.is_empty() {
            job.reason_text = HIDDEN.to_owned();
        }
        if let Some(service) = &mut job.service {
            job.reason_text
                .truncate(job.reason_text.find(';').unwrap_or(job.reason_text.len()));
            service.models.clear();
            service.last_restart_cause.clear();
            for replica in &mut service.replicas {
                (replica.address, replica.text) = Default::default();
            }
        }
        for step in &mut job.steps {
            (step.key, step.name) = Default::default();
        }
        job.checkpoints.clear();
        job.places.clear();
        job.progress = None;
        job.parameters.clear();
        job.figures.clear();
        let stopping = job
            .attempt
            .iter_mut()
            .filter_map(|attempt| match &mut attempt.phase {
                AttemptPhase::Stopping(end) => Some(end),
                AttemptPhase::Starting | AttemptPhase::Running => None,
            });
        for end in stopping.chain(job.past.iter_mut().map(|past| &mut past.end)) {
            if let AttemptEnd::Failed { reason, .. }
            | AttemptEnd::NotStarted { reason }
            | AttemptEnd::Hung { reason } = end
            {
                reason.clear();
            }
        }
    }
}

/// True if the text of such a reason may have what a node said of the job.
fn may_quote(state: JobState, reason: &str) -> bool {
    state.is_final()
        || state == JobState::Stopping
        || ["BeginTime", "Replicas", "RoleNotReady"].contains(&reason)
}

async fn owns(shared: &Shared, name: &str, job: JobId) -> Option<bool> {
    match shared.call(Call::GetJob { job }).await {
        Ok(Answer::Job(view)) => Some(view.spec.user == name),
        _ => None,
    }
}

fn group_outline(group: &GroupSpec) -> GroupSpec {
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

/// Names what is shown, so that a new setting is private until somebody adds it here.
fn outline(spec: &JobSpec) -> JobSpec {
    JobSpec {
        name: spec.name.clone(),
        user: spec.user.clone(),
        queue: spec.queue.clone(),
        priority: spec.priority,
        groups: spec.groups.iter().map(group_outline).collect(),
        restart: spec.restart.clone(),
        time_limit_ms: spec.time_limit_ms,
        expected_ms: spec.expected_ms,
        grace_ms: spec.grace_ms,
        share_gpus: spec.share_gpus,
        borrow: spec.borrow,
        preemptible: spec.preemptible,
        requested: spec.requested.as_ref().map(|requested| {
            Arc::new(berth_types::Requested {
                queue: requested.queue.clone(),
                qos_priority: requested.qos_priority,
                ..Default::default()
            })
        }),
        gradient_compression: spec.gradient_compression,
        service: spec.service.as_deref().map(|service| {
            Arc::new(berth_types::ServiceSpec {
                ready: berth_types::Check::Port,
                live: None,
                files_digest: None,
                ..service.clone()
            })
        }),
        starts: spec.starts.clone(),
        batch: spec.batch.as_deref().map(|own| {
            Arc::new(berth_types::Batch {
                held_for: own.held_for,
                deadline_ms: own.deadline_ms,
                min_time_ms: own.min_time_ms,
                exact_gpus: own.exact_gpus,
                components: own.components.clone(),
                ..Default::default()
            })
        }),
        booking: spec.booking.as_deref().map(|own| {
            Arc::new(berth_types::Booking {
                account: own.account.clone(),
                qos: own.qos.clone(),
                reservation: own.reservation.clone(),
                other_queues: own.other_queues.clone(),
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
