//! Commands that change jobs: `cancel`, `scale`, `hold`, `release`, `requeue`, `update`, `limit` and `time-limit`.

use std::collections::BTreeMap;
use std::io::Write;

use berth_cli_shared::values::resolve_nodes;
use berth_client::change::{self, requeue};
use berth_client::lookup::{find, parse_elements, resolve_id};
use berth_client::rerun::{RerunOptions, resubmit};
use berth_client::{Client, Error};
use berth_job::summary::{display_id, run_time_ms};
use berth_proto::v1::change_job_request::{Change, Elements};
use berth_tls::now_ms;
use berth_types::{
    DependencyUpdate, ErrorKind, JobAmendment, JobDependency, JobFilter, JobId, JobUpdate, JobView,
    NewTimeLimit, PendingJobUpdate,
};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use crate::args::{CancelArgs, JobIdsArgs, ScaleArgs, UpdateArgs};
use crate::console::confirm;
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult};
use crate::show::CommandOutput;

const CANCEL_CONCURRENCY: usize = 64;

/// `berth requeue`.
pub(crate) async fn rerun(
    context: &CommandContext,
    jobs: &JobIdsArgs,
    hold: bool,
    fresh: bool,
) -> CliResult {
    change_each(
        context,
        &jobs.ids,
        vec![requeue(hold); jobs.ids.len()],
        fresh,
    )
    .await
}

/// `berth hold`.
pub(crate) async fn hold(
    context: &CommandContext,
    jobs: &JobIdsArgs,
    for_owner: bool,
) -> CliResult {
    let hold = if for_owner {
        change::hold_for_owner()
    } else {
        change::hold()
    };
    change(context, &jobs.ids, hold).await
}

/// Applies the same change to each job, as `berth release` does.
pub(crate) async fn change(context: &CommandContext, ids: &[String], change: Change) -> CliResult {
    change_each(context, ids, vec![change; ids.len()], false).await
}

/// Applies each job's change, continuing after errors. Exits with the code of the last error.
async fn change_each(
    context: &CommandContext,
    ids: &[String],
    changes: Vec<Change>,
    fresh: bool,
) -> CliResult {
    let client = context.client()?;
    let user = context.user();
    let mut done = Vec::new();
    let mut code = 0;
    let mut resubmitted = BTreeMap::new();
    for (text, change) in ids.iter().zip(changes) {
        let changed = async {
            let id = match unmaterialised_element(&client, text).await? {
                Some((id, _)) => id,
                None => resolve_id(&client, text).await?,
            };
            if fresh && !client.job(id).await?.state.is_final() {
                let message =
                    format!("--fresh is for jobs that have ended, and job {text} has not");
                return Err(CliError::usage(message, "cancel it first, or drop --fresh"));
            }
            match (client.change(id, change.clone(), &user).await, &change) {
                (Err(Error::Api(error)), Change::Requeue(options))
                    if error.reason == "JOB_FINISHED" =>
                {
                    resubmit_finished(
                        &client,
                        id,
                        RerunOptions {
                            held: options.hold,
                            fresh,
                        },
                        &mut resubmitted,
                    )
                    .await
                }
                (result, _) => Ok((id, result?)),
            }
        };
        match changed.await {
            Ok((id, text)) => {
                if context.printer.is_human_readable() {
                    writeln!(std::io::stdout().lock(), "{text}")?;
                }
                done.push((id, text));
            }
            Err(error) => {
                code = error.exit_code();
                error.print(&mut std::io::stderr().lock(), false);
            }
        }
    }
    if !context.printer.is_human_readable() {
        let value = |(id, text): &(JobId, String)| json!({ "id": id.to_string(), "text": text });
        context.printer.print(&CommandOutput {
            text: String::new(),
            json: json!({ "changed": done.iter().map(value).collect::<Vec<Value>>() }),
            names: done.iter().map(|(id, _)| id.to_string()).collect(),
        })?;
    }
    Ok(code)
}

async fn resubmit_finished(
    client: &Client,
    id: JobId,
    options: RerunOptions,
    resubmitted: &mut BTreeMap<JobId, JobId>,
) -> Result<(JobId, String), CliError> {
    let job = client.job(id).await?;
    let (new_id, spec) = resubmit(client, &job, options, resubmitted).await?;
    resubmitted.insert(id, new_id);
    let resume_text = match spec
        .checkpoint
        .inherits
        .as_ref()
        .map(|inherits| inherits.from_jobs.as_slice())
    {
        None => "starts from its beginning".to_owned(),
        Some([source]) if job.spec.array.is_none() => {
            let step = client
                .job(*source)
                .await?
                .checkpoints
                .first()
                .map_or(0, |newest| newest.step);
            format!("resumes from its checkpoint of step {step}")
        }
        Some(sources) => format!(
            "resumes from the checkpoints of {} of its elements",
            sources.len()
        ),
    };
    let new_label = match spec.array.map(|array| array.indices) {
        Some(indices) if indices.index_at(1).is_none() => format!("job {new_id}_{indices}"),
        Some(indices) => format!("array {new_id}, with the elements {indices}"),
        None => format!("job {new_id}"),
    };
    let files = match super::upload::for_job(&job.spec) {
        Some(_) => "; it reuses the original upload (`berth submit` uploads the current files)",
        None => "",
    };
    let text = format!(
        "job {} had ended, and {resume_text} as {new_label}{files}",
        display_id(&job)
    );
    Ok((new_id, text))
}

/// `berth update`.
pub(crate) async fn update(context: &CommandContext, args: UpdateArgs) -> CliResult {
    let amendment = JobAmendment {
        name: args.name,
        comment: args.comment,
        priority: args.priority,
    };
    let client = context.client()?;
    let mut jobs = Vec::new();
    for after in args.after.iter().filter(|after| !after.name.is_empty()) {
        jobs.push(JobDependency {
            job: resolve_id(&client, &after.name).await?,
            when: after.when,
        });
    }
    let mut queues = args.queue.into_iter();
    let revision = PendingJobUpdate {
        after: (!args.after.is_empty()).then_some(DependencyUpdate {
            jobs,
            one_of: args.after_one_of,
            delay_ms: 0,
        }),
        begin_ms: args.begin.map(|ms| if ms > now_ms() { ms } else { 0 }),
        queue: queues.next(),
        other_queues: queues.collect(),
        account: args.account,
        qos: args.qos,
        exclude_nodes: match args.exclude_nodes {
            Some(list) if list.is_empty() => Some(Vec::new()),
            Some(list) => Some(resolve_nodes(&client, &[list]).await?),
            None => None,
        },
        ..PendingJobUpdate::default()
    };
    let mut update = JobUpdate {
        array_limit: args.array_limit,
        ..JobUpdate::new(amendment, revision)
    };
    let mut changes = Vec::new();
    for id in &args.ids {
        if let Some(limit) = args.time {
            update.time_limit_ms = Some(resolve_time_limit(&client, id, limit, args.yes).await?);
        }
        changes.push(Change::from(&update));
    }
    change_each(context, &args.ids, changes, false).await
}

/// `berth time-limit`.
pub(crate) async fn time_limit(
    context: &CommandContext,
    id: String,
    limit: NewTimeLimit,
    yes: bool,
) -> CliResult {
    let limit_ms = resolve_time_limit(&context.client()?, &id, limit, yes).await?;
    change(context, &[id], Change::TimeLimitMs(limit_ms)).await
}

/// Returns the new total limit in milliseconds. Asks for confirmation if it would end the job at once.
async fn resolve_time_limit(
    client: &Client,
    id: &str,
    limit: NewTimeLimit,
    yes: bool,
) -> Result<u64, CliError> {
    let (element, array) = unmaterialised_element(client, id).await?.unzip();
    let job = match (element, array) {
        (Some(element), Some(array)) => client.job(element).await.unwrap_or(array),
        _ => client.job(resolve_id(client, id).await?).await?,
    };
    let limit_ms = limit.resolve(job.spec.time_limit_ms).ok_or_else(|| {
        let message = format!("job {} has no time limit to add to", display_id(&job));
        CliError::usage(message, "give the total limit, without +")
    })?;
    // An element that is not yet a job is represented by its array's view, but has not run.
    let may_end = !yes && limit_ms > 0 && element.is_none_or(|element| element == job.id);
    if may_end
        && let Some(message) = overrun_warning(client, &job, limit_ms).await?
        && !confirm(&format!("{message}. Continue?"))?
    {
        return Err(CliError::usage(
            message,
            "+ before the time adds it to the limit; --yes ends the job",
        ));
    }
    Ok(limit_ms)
}

/// Describes the jobs that a time limit would end at once. The limit applies to each element of an array, and to a
/// service as a whole.
async fn overrun_warning(
    client: &Client,
    job: &JobView,
    limit_ms: u64,
) -> Result<Option<String>, CliError> {
    let is_over = |job: &JobView| !job.state.is_final() && run_time_ms(job, now_ms()) >= limit_ms;
    let mut labels = Vec::new();
    if job.array.is_some() {
        let filter = JobFilter {
            array: Some(job.id),
            ..JobFilter::placed()
        };
        let elements = client.list_all(&filter, true).await?.jobs;
        labels.extend(elements.iter().filter(|job| is_over(job)).map(display_id));
    } else if is_over(job) {
        labels.push(display_id(job));
    }
    let subject = match labels.as_slice() {
        [] => return Ok(None),
        [label] => format!("job {label} has"),
        several => format!("{} elements of array {} have", several.len(), job.id),
    };
    Ok(Some(format!(
        "{subject} already run longer than that, and would end at once"
    )))
}

/// If `text` names an array element that is not yet a job, and so is in no list, returns its future id and its array.
async fn unmaterialised_element(
    client: &Client,
    text: &str,
) -> Result<Option<(JobId, JobView)>, CliError> {
    let Some((array, indices)) = parse_elements(text).filter(|(_, indices)| indices.len() == 1)
    else {
        return Ok(None);
    };
    let job = client.job(array).await?;
    let position = |index| job.spec.array.as_ref()?.indices.position(index);
    let created = job.array.as_ref().map_or(u32::MAX, |array| array.jobs);
    let position = indices.index_at(0).and_then(position);
    let position = position.filter(|offset| *offset >= created && !job.state.is_final());
    Ok(position.map(|offset| (JobId(array.0 + 1 + u64::from(offset)), job)))
}

/// Runs `berth cancel`, continuing after errors. Exits with the code of the last error.
pub(crate) async fn cancel(context: &CommandContext, args: &CancelArgs) -> CliResult {
    let client = context.client()?;
    let user = context.user();
    let mut done: Vec<(JobId, String)> = Vec::new();
    let mut code = 0;
    // Names need a confirmation each. Ids are cancelled concurrently, so that the calls share a log flush.
    let are_ids = args.ids.iter().all(|id| id.parse::<u64>().is_ok());
    let calls = args
        .ids
        .iter()
        .map(|id| cancel_one(&client, id, &user, args.yes));
    let mut results = stream::iter(calls).buffered(if are_ids { CANCEL_CONCURRENCY } else { 1 });
    while let Some(result) = results.next().await {
        match result {
            Ok(result) => {
                if context.printer.is_human_readable() {
                    writeln!(std::io::stdout().lock(), "{}", result.1)?;
                }
                done.push(result);
            }
            Err(error) => {
                code = error.exit_code();
                error.print(&mut std::io::stderr().lock(), false);
            }
        }
    }
    if !context.printer.is_human_readable() {
        let values: Vec<Value> = done
            .iter()
            .map(|(id, text)| json!({ "id": id.to_string(), "text": text }))
            .collect();
        context.printer.print(&CommandOutput {
            text: String::new(),
            json: json!({ "cancelled": values }),
            names: done.iter().map(|(id, _)| id.to_string()).collect(),
        })?;
    }
    Ok(code)
}

/// `berth scale ID WORKERS`.
pub(crate) async fn scale(context: &CommandContext, args: &ScaleArgs) -> CliResult {
    let client = context.client()?;
    let id = resolve_id(&client, &args.id).await?;
    let group = args.group.as_deref();
    let text = client
        .scale(id, group, &args.workers, &context.user())
        .await?;
    context.printer.print(&CommandOutput {
        json: json!({ "id": id.to_string(), "text": text }),
        names: vec![id.to_string()],
        text: text + "\n",
    })?;
    Ok(0)
}

async fn cancel_one(
    client: &Client,
    id: &str,
    user: &str,
    yes: bool,
) -> Result<(JobId, String), CliError> {
    if let Some((array, indices)) = parse_elements(id) {
        let ranges = indices.ranges().iter().map(Into::into).collect();
        let change = Change::Cancel(Elements { indices: ranges });
        return Ok((array, client.change(array, change, user).await?));
    }
    let job = match id.parse::<u64>() {
        // A full id needs no lookup or confirmation.
        Ok(number) => match client.cancel(JobId(number), user).await {
            Ok(text) => return Ok((JobId(number), text)),
            Err(error) if error.is_api_error(ErrorKind::NotFound) => find(client, id).await?,
            Err(error) => return Err(error.into()),
        },
        Err(_) => find(client, id).await?,
    };
    if !yes && !confirm_cancel(&job)? {
        return Err(CliError::NotFound {
            message: format!(
                "`{id}` matches job {} ({}), but cancelling by name or partial id needs confirmation",
                job.id, job.spec.name
            ),
            hint: format!("add --yes, or run `berth cancel {}`", job.id),
        });
    }
    let text = client.cancel(job.id, user).await?;
    Ok((job.id, text))
}

/// Asks for confirmation. Returns false without a terminal.
fn confirm_cancel(job: &JobView) -> Result<bool, CliError> {
    Ok(confirm(&format!(
        "cancel job {} ({})?",
        job.id, job.spec.name
    ))?)
}
