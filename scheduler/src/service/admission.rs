//! What a master adds to submissions and changes before the leader decides: the submit hook's verdict, the caller's privilege and the
//! user's Unix groups.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use berth_api::{Accepted, Request as Call, Response as Answer};
use berth_tls::Leaf;
use berth_types::job_rules::REQUESTS_SINCE;
use berth_types::{AdminChange, ApiError, Clearance, ErrorKind, JobChange, JobId, JobSpec, Role};
use tokio::sync::oneshot;

use super::refusal;
use crate::inbox::Message;
use crate::shared::Shared;

/// Errors that a retry can get although its first try has created the job.
const OF_RETRIES: [&str; 4] = ["KEY_REUSED", "HOOK_REFUSES", "HOOK_FAILED", "NO_DIRECTORY"];

pub(super) fn is_admin(caller: Option<&Leaf>) -> bool {
    caller.is_none_or(|leaf| leaf.identity.role == Role::Admin)
}

/// Sends a job or a workflow to the leader. The rare paths are boxed, so that the futures of submissions stay small.
pub(super) async fn submit(
    shared: &Shared,
    call: Call,
    is_admin: bool,
) -> Result<Answer, ApiError> {
    if !shared.has_caught_up.load(Ordering::Relaxed) {
        Box::pin(catch_up(shared)).await?;
    }
    if shared.hook.is_some() || shared.groups.are_named() {
        return Box::pin(submit_once(shared, call, is_admin)).await;
    }
    match &call {
        Call::Submit { spec, .. } if is_admin || spec.priority <= 0 => shared.call(call).await,
        _ => Box::pin(clear_and_submit(shared, call, is_admin)).await,
    }
}

/// Waits for a leader. Until then, a master that has just started may not have applied the site's configuration.
async fn catch_up(shared: &Shared) -> Result<(), ApiError> {
    match shared
        .call(Call::GetNode {
            name: String::new(),
        })
        .await?
    {
        Answer::Error(error) if error.kind == ErrorKind::Unavailable => return Err(error),
        _ => shared.has_caught_up.store(true, Ordering::Relaxed),
    }
    Ok(())
}

/// True if all masters know privileges. A follower that lags must not skip them, so it asks the leader.
async fn has_privileges(shared: &Shared) -> Result<bool, ApiError> {
    if shared.cluster_version.load(Ordering::Relaxed) >= REQUESTS_SINCE {
        return Ok(true);
    }
    match shared.call(Call::Status).await? {
        Answer::Status(status) => Ok(status.cluster_version >= REQUESTS_SINCE),
        other => Err(refusal(other)),
    }
}

async fn clear_and_submit(
    shared: &Shared,
    mut call: Call,
    is_admin: bool,
) -> Result<Answer, ApiError> {
    crate::audit::note_request(&call);
    let mut specs = Vec::new();
    match &mut call {
        Call::Submit { spec, .. } => {
            if let Some(hook) = &shared.hook {
                hook.submit(Arc::make_mut(spec), is_admin).await?;
            }
            // Kubernetes authorises the priorities of pods, and their users have no accounts.
            specs.extend(Some(spec).filter(|spec| spec.pods.is_none()));
        }
        Call::SubmitWorkflow { workflow, .. } => {
            let workflow = Arc::make_mut(workflow);
            if let Some(hook) = &shared.hook {
                hook.submit_all(workflow, is_admin).await?;
            }
            specs.extend(workflow.jobs.iter_mut().map(|job| &mut job.spec));
        }
        _ => {}
    }
    let groups = match specs.first() {
        Some(spec) => shared.groups.of(&spec.user).await?,
        None => Vec::new(),
    };
    let raises =
        !is_admin && specs.iter().any(|spec| spec.priority > 0) && has_privileges(shared).await?;
    for spec in specs {
        let clearance = Clearance {
            groups: groups.clone(),
            is_unprivileged: raises && spec.priority > 0,
            ..Clearance::default()
        };
        if clearance != Clearance::default() {
            Arc::make_mut(spec).clearance = Some(Arc::new(clearance));
        }
    }
    shared.call(call).await
}

/// The hook and the directory may answer a retry differently. It still gets the job of the first try.
async fn submit_once(shared: &Shared, call: Call, is_admin: bool) -> Result<Answer, ApiError> {
    let outcome = clear_and_submit(shared, call.clone(), is_admin).await;
    match &outcome {
        Ok(Answer::Error(error)) | Err(error) if OF_RETRIES.contains(&error.reason.as_str()) => {
            first_answer(shared, &call).await.map_or(outcome, Ok)
        }
        _ => outcome,
    }
}

async fn first_answer(shared: &Shared, call: &Call) -> Option<Answer> {
    let (Call::Submit { key, .. } | Call::SubmitWorkflow { key, .. }) = *call else {
        return None;
    };
    let (reply, found) = oneshot::channel();
    shared.inbox.send(Message::FindKey { key, reply }).await;
    let (job, duplicate) = (found.await.ok()??, true);
    match call {
        Call::Submit { spec, .. } => is_same_work(shared, job, spec)
            .await
            .then_some(Answer::Submitted { job, duplicate }),
        Call::SubmitWorkflow { workflow, .. } => {
            let jobs = workflow.ids(&workflow.graph().ok()?, job);
            for (id, job) in jobs.iter().zip(&workflow.jobs) {
                is_same_work(shared, *id, &job.spec).await.then_some(())?;
            }
            let workflow = workflow.id(key);
            Some(Answer::WorkflowSubmitted(Accepted {
                workflow,
                jobs,
                duplicate,
            }))
        }
        _ => None,
    }
}

/// Compares what neither the hook nor the leader changes.
async fn is_same_work(shared: &Shared, job: JobId, sent: &JobSpec) -> bool {
    let commands =
        |spec: &JobSpec| Vec::from_iter(spec.groups.iter().map(|group| group.command.clone()));
    spec_of(shared, job).await.is_ok_and(|known| {
        (&known.user, &known.name, &known.env, commands(&known))
            == (&sent.user, &sent.name, &sent.env, commands(sent))
    })
}

async fn spec_of(shared: &Shared, job: JobId) -> Result<JobSpec, ApiError> {
    match shared.call(Call::GetJob { job }).await? {
        Answer::Job(view) => Ok(view.spec.as_submitted()),
        other => Err(refusal(other)),
    }
}

/// Completes `Jobs.Change`.
pub(super) async fn change(
    shared: &Shared,
    job: JobId,
    change: &mut JobChange,
    is_admin: bool,
    for_owner: bool,
) -> Result<(), ApiError> {
    if !is_admin {
        review_update(shared, job, change).await?;
    } else if let Some(privileged) = privileged(change, for_owner)
        && has_privileges(shared).await?
    {
        *change = privileged;
    }
    let revision = match change {
        JobChange::TimeLimit { by_admin, .. } => {
            *by_admin = is_admin;
            None
        }
        JobChange::Update(update) => {
            update.by_admin = is_admin;
            update.revision.as_mut()
        }
        JobChange::Revise(revision) => Some(&mut **revision),
        _ => None,
    };
    if let Some(revision) =
        revision.filter(|revision| revision.moves() && shared.groups.are_named())
    {
        let spec = spec_of(shared, job).await?;
        if spec.pods.is_none() {
            revision.unix_groups = Some(shared.groups.of(&spec.user).await?);
        }
    }
    Ok(())
}

/// The form of a change that can say that an admin asks for it.
fn privileged(change: &JobChange, for_owner: bool) -> Option<JobChange> {
    Some(match change {
        JobChange::Hold if for_owner => JobChange::ByAdmin(AdminChange::HoldForOwner),
        JobChange::Hold => JobChange::ByAdmin(AdminChange::Hold),
        JobChange::Requeue { hold: true } => JobChange::ByAdmin(AdminChange::RequeueAndHold),
        JobChange::Release => JobChange::ByAdmin(AdminChange::Release),
        JobChange::Amend(amendment) if amendment.priority.is_some() => {
            JobChange::Update(Box::new(change.as_update()?))
        }
        _ => return None,
    })
}

async fn review_update(
    shared: &Shared,
    job: JobId,
    change: &mut JobChange,
) -> Result<(), ApiError> {
    let (Some(hook), Some(asked)) = (&shared.hook, change.as_update()) else {
        return Ok(());
    };
    let before = spec_of(shared, job).await?;
    let (mut after, mut amended) = (before.clone(), asked.clone());
    asked.apply(&mut after);
    if let Some(revision) = asked
        .revision
        .as_ref()
        .filter(|revision| revision.queue.is_some())
    {
        Arc::make_mut(after.booking.get_or_insert_default())
            .other_queues
            .clone_from(&revision.other_queues);
    }
    if let (Some(array), Some(limit)) = (&mut after.array, asked.array_limit) {
        array.limit = limit;
    }
    hook.update(job, &before, &after)
        .await?
        .amend(&after, Some(&mut amended))?;
    if amended != asked {
        *change = JobChange::Update(Box::new(amended));
    }
    Ok(())
}

/// Asks the hook about an owner's `Jobs.Scale`.
pub(super) async fn review_scaling(shared: &Shared, call: &Call) -> Result<(), ApiError> {
    let (
        Some(hook),
        Call::Scale {
            job,
            group: name,
            min_workers,
            max_workers,
            ..
        },
    ) = (&shared.hook, call)
    else {
        return Ok(());
    };
    let (before, range) = (spec_of(shared, *job).await?, (*min_workers, *max_workers));
    let mut after = before.clone();
    match after.service.as_mut().map(Arc::make_mut) {
        Some(service) => (service.min_replicas, service.max_replicas) = range,
        None => (after.groups.iter_mut())
            .filter(|group| name.as_ref().is_none_or(|name| *name == group.name))
            .for_each(|group| (group.min_workers, group.max_workers) = range),
    }
    hook.update(*job, &before, &after)
        .await?
        .amend(&after, None)
}
