//! Users' orders to run a job or a workflow: what a leader refuses before it proposes them.
//!
//! Unlike the checks of `apply`, these may change from one binary to the next: only the leader makes them.

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_api::{Accepted, Request, Response};
use berth_state::command::{Command, WorkflowOrder};
use berth_state::{Job, State, codec, query, resolve};
use berth_types::{ApiError, Fault, JobChange, JobId, JobSpec, JobUpdate, Workflow};

use super::leader::Leader;
use super::{queue_typos, secrets};

/// Most faults in the answer to a workflow. An error travels in headers, of which gRPC clients take 8 KiB.
pub const MAX_WORKFLOW_FAULTS: usize = 5;

/// The reason of an error, and its faults.
type Refusal = (&'static str, Vec<Fault>);

impl Leader<'_> {
    pub(super) fn submission(&self, key: u128, spec: &Arc<JobSpec>) -> Result<Command, ApiError> {
        // The hash is of what was sent, whatever GPU models the cluster has by now.
        let hash = codec::spec_hash(spec);
        // A repeated submission is answered as before, even if the cluster has shrunk since.
        let spec = match self.state.submissions.contains_key(&key) {
            true => Arc::clone(spec),
            false => admitted(&self.with_full_pools(), spec)
                .map_err(|(reason, faults)| ApiError::faults(reason, faults))?,
        };
        Ok(Command::SubmitJob { key, hash, spec })
    }

    pub(super) fn workflow_submission(
        &self,
        key: u128,
        workflow: &Arc<Workflow>,
        earlier: &BTreeMap<String, JobId>,
    ) -> Result<Command, ApiError> {
        let hash = codec::workflow_hash(workflow);
        let workflow = match self.state.submissions.contains_key(&key) {
            true => Arc::clone(workflow),
            false => Arc::new(all_admitted(&self.with_full_pools(), workflow)?),
        };
        Ok(Command::SubmitWorkflow(WorkflowOrder {
            key,
            hash,
            workflow,
            earlier: earlier.clone(),
        }))
    }

    /// A change as it goes into the log. One that moves a job is checked as its submission was.
    pub(super) fn admitted_anew(
        &self,
        id: JobId,
        change: &JobChange,
    ) -> Result<JobChange, ApiError> {
        let mut change = change.clone();
        let array = self
            .state
            .array_of(id)
            .filter(|_| self.state.is_to_come(id));
        let job = self.state.job(id).or(array.map(|(array, _)| array));
        let (Some(update), Some(job)) =
            (change.as_update(), job.filter(|job| job.attempt.is_none()))
        else {
            return Ok(change);
        };
        if let Some(moving) = with_longer_queue(self.state, job, &update) {
            change = JobChange::Update(Box::new(moving));
        }
        let revision = match &mut change {
            JobChange::Revise(revision) => Some(&mut **revision),
            JobChange::Update(update) => update.revision.as_mut(),
            _ => None,
        };
        if let Some(revision) =
            revision.filter(|revision| revision.moves() || revision.admitted.is_some())
        {
            let state = self.with_full_pools();
            let updated = |job: &Job| {
                let mut spec = resolve::with_request(&state, &job.spec);
                update.apply(&mut spec);
                Arc::new(spec)
            };
            if revision.queue.is_some() {
                resolve::check_queues(&state, &updated(job))
                    .map_err(|faults| ApiError::faults("QUEUE_REFUSES", faults))?;
            }
            let admitted = in_first_queue(&state, &updated(job))
                .map_err(|(why, faults)| ApiError::faults(why, faults))?;
            // Pending elements move along, and may have settings of their own.
            for element in state
                .with_children(job)
                .iter()
                .skip(1)
                .filter_map(|id| state.job(*id))
            {
                if job.id == id && element.attempt.is_none() {
                    resolve::in_queue(&state, &updated(element), &admitted.queue)
                        .map_err(|faults| ApiError::faults("QUEUE_REFUSES", faults))?;
                }
            }
            revision.admitted = Some(admitted);
        }
        Ok(change)
    }
}

/// The update with a move, if its time limit is too long for a waiting job's present queue and another of its queues allows it.
fn with_longer_queue(state: &State, job: &Job, update: &JobUpdate) -> Option<JobUpdate> {
    let may_move = state.keeps_requests() && job.spec.service.is_none() && !job.is_orphaned();
    let (name, terms) = state.terms_of(&job.spec).filter(|_| may_move)?;
    terms.too_long(name, update.time_limit_ms?)?;
    let (mut job, mut update) = (job.clone(), update.clone());
    update.apply(Arc::make_mut(&mut job.spec));
    let moved = job
        .spec
        .queues()
        .find_map(|queue| resolve::moved(state, &job, queue))?;
    update.revision.get_or_insert_default().admitted = Some(moved);
    Some(update)
}

/// A new job as it goes into the log.
fn admitted(state: &State, spec: &Arc<JobSpec>) -> Result<Arc<JobSpec>, Refusal> {
    let mut spec = Arc::clone(spec);
    // A caller may send back a spec that it was shown, with changes.
    if spec.requested.is_some() {
        let spec = Arc::make_mut(&mut spec);
        (spec.priority, spec.requested) = (spec.priority.min(spec.own_priority()), None);
    }
    resolve::check_queues(state, &spec).map_err(|faults| ("QUEUE_REFUSES", faults))?;
    let mut spec = in_first_queue(state, &spec)?;
    // Older masters would drop it.
    if state.cluster_version < berth_types::job_rules::RELEASE_0_3
        && spec.groups.iter().any(|group| group.resources.cpus_by_gpus)
    {
        Arc::make_mut(&mut spec)
            .groups
            .iter_mut()
            .for_each(|group| group.resources.cpus_by_gpus = false);
    }
    if state.cluster_version < berth_types::job_rules::REQUESTS_SINCE && spec.batch.is_some() {
        // Older masters would drop these, and without a deadline they are only shown.
        let batch = Arc::make_mut(Arc::make_mut(&mut spec).batch.get_or_insert_default());
        (batch.min_time_ms, batch.options) = (0, Vec::new());
        // They would also give every node the same GPUs.
        batch.exact_gpus = false;
    }
    if spec.pods.as_ref().is_some_and(|pods| pods.completes_gang) {
        Arc::make_mut(&mut spec).priority = spec.priority.saturating_add(1);
    }
    if let Some(parcel) = spec
        .batch
        .as_ref()
        .map(|batch| state.pieces.abridged(&batch.parcel))
    {
        Arc::make_mut(Arc::make_mut(&mut spec).batch.get_or_insert_default()).parcel = parcel;
    }
    Ok(spec)
}

/// The job in the first of its queues that takes it.
fn in_first_queue(state: &State, spec: &Arc<JobSpec>) -> Result<Arc<JobSpec>, Refusal> {
    admitted_to(state, spec, &spec.queue).or_else(|refusal| {
        let mut others = spec.queues().filter(|queue| *queue != spec.queue);
        others
            .find_map(|queue| admitted_to(state, spec, queue).ok())
            .ok_or(refusal)
    })
}

/// If it is sound, and the queue's nodes could ever hold it.
fn admitted_to(state: &State, spec: &Arc<JobSpec>, queue: &str) -> Result<Arc<JobSpec>, Refusal> {
    let invalid = |faults| ("JOB_INVALID", faults);
    let spec =
        &resolve::in_queue(state, spec, queue).map_err(|faults| ("QUEUE_REFUSES", faults))?;
    let faults = berth_template::faults(spec);
    if !faults.is_empty() {
        return Err(invalid(faults));
    }
    queue_typos::queue(state, spec).map_err(|fault| invalid(vec![fault]))?;
    inherits_within_reach(state, spec).map_err(|fault| invalid(vec![fault]))?;
    secrets::are_set(state, spec).map_err(invalid)?;
    let spec = query::with_known_models(state, spec).map_or_else(|| Arc::clone(spec), Arc::new);
    let spec = resolve::with_layouts(state, &spec).map_or(spec, Arc::new);
    if let Some(fault) = resolve::user_limit_fault(state, &spec) {
        return Err(("QUEUE_REFUSES", vec![fault]));
    }
    query::can_ever_fit(state, &spec).map_err(|faults| ("JOB_NEVER_FITS", faults))?;
    Ok(spec)
}

/// A job that passed over its inherited checkpoint would start afresh, and write over the files of the earlier run.
fn inherits_within_reach(state: &State, spec: &JobSpec) -> Result<(), Fault> {
    let mut newest = spec
        .inherited()
        .chunk_by(|a, b| a.job == b.job)
        .filter_map(<[_]>::first);
    let lost = newest.find_map(|one| {
        Some((
            one.job,
            state.nodes.get(&one.node?).filter(|node| node.lost)?,
        ))
    });
    lost.map_or(Ok(()), |(job, node)| {
        let what = format!(
            "the checkpoint of job {job} is on node {}, which is lost",
            node.name()
        );
        Err(Fault::new(
            "checkpoint.from_jobs",
            what,
            "wait for the node, or use `berth requeue --fresh`",
        ))
    })
}

fn all_admitted(state: &State, workflow: &Workflow) -> Result<Workflow, ApiError> {
    let mut all = workflow.clone();
    let (mut reason, mut faults) = (None, Vec::new());
    for (index, job) in all.jobs.iter_mut().enumerate() {
        match admitted(state, &job.spec) {
            Ok(spec) => job.spec = spec,
            Err((why, own)) => {
                reason.get_or_insert(why);
                faults.extend(own.into_iter().map(|fault| workflow.fault_of(index, fault)));
            }
        }
        if faults.len() >= MAX_WORKFLOW_FAULTS {
            faults.truncate(MAX_WORKFLOW_FAULTS);
            break;
        }
    }
    reason.map_or(Ok(all), |reason| Err(ApiError::faults(reason, faults)))
}

/// The answer to a submission that has become these jobs, from `first` on.
pub(super) fn answer(request: &Request, first: JobId, duplicate: bool) -> Response {
    let Request::SubmitWorkflow { key, workflow, .. } = request else {
        let job = first;
        return Response::Submitted { job, duplicate };
    };
    match workflow.graph() {
        Ok(graph) => Response::WorkflowSubmitted(Accepted {
            workflow: workflow.id(*key),
            jobs: workflow.ids(&graph, first),
            duplicate,
        }),
        Err(faults) => Response::Error(ApiError::faults("JOB_INVALID", faults)),
    }
}
