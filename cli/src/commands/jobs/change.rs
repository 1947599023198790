//! Changing jobs: `cancel`, `scale`, `hold`, `release`, `requeue`, `update`, `limit` and `time-limit`.

use std::collections::BTreeMap;
use std::io::Write;

use berth_client::change::{self, requeue};
use berth_client::lookup::{elements, find, id_of};
use berth_client::rerun::{Rerun, submit_again};
use berth_client::{Client, Error};
use berth_frontend::values::nodes_in;
use berth_job::summary::{label, run_time_ms};
use berth_proto::v1::change_job_request::{Change, Elements};
use berth_tls::now_ms;
use berth_types::{
    Amendment, Conditions, Dependency, ErrorKind, JobFilter, JobId, JobUpdate, JobView,
    NewTimeLimit, Revision,
};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};

use crate::args::{Cancel, Scale, Several, Update};
use crate::console::agrees;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::View;

/// Jobs that are cancelled at a time.
const AT_ONCE: usize = 64;

/// `berth requeue`.
pub(crate) async fn rerun(context: &Context, jobs: &Several, hold: bool, fresh: bool) -> Outcome {
    change_each(
        context,
        &jobs.ids,
        vec![requeue(hold); jobs.ids.len()],
        fresh,
    )
    .await
}

/// `berth hold`.
pub(crate) async fn hold(context: &Context, jobs: &Several, for_owner: bool) -> Outcome {
    let hold = if for_owner {
        change::hold_for_owner()
    } else {
        change::hold()
    };
    change(context, &jobs.ids, hold).await
}

/// `berth release` and the like.
pub(crate) async fn change(context: &Context, ids: &[String], change: Change) -> Outcome {
    change_each(context, ids, vec![change; ids.len()], false).await
}

/// Tries all of them; fails if one failed.
async fn change_each(
    context: &Context,
    ids: &[String],
    changes: Vec<Change>,
    fresh: bool,
) -> Outcome {
    let client = context.client()?;
    let user = context.user();
    let (mut done, mut code, mut again) = (Vec::new(), 0, BTreeMap::new());
    for (text, change) in ids.iter().zip(changes) {
        let changed = async {
            let id = match waiting_element(&client, text).await? {
                Some((id, _)) => id,
                None => id_of(&client, text).await?,
            };
            if fresh && !client.job(id).await?.state.is_final() {
                let what = format!("--fresh is for jobs that have ended, and job {text} has not");
                return Err(Failure::usage(what, "cancel it first, or drop --fresh"));
            }
            match (client.change(id, change.clone(), &user).await, &change) {
                (Err(Error::Api(error)), Change::Requeue(how))
                    if error.reason == "JOB_FINISHED" =>
                {
                    run_again(
                        &client,
                        id,
                        Rerun {
                            held: how.hold,
                            fresh,
                        },
                        &mut again,
                    )
                    .await
                }
                (told, _) => Ok((id, told?)),
            }
        };
        match changed.await {
            Ok((id, text)) => {
                if context.screen.for_people() {
                    writeln!(std::io::stdout().lock(), "{text}")?;
                }
                done.push((id, text));
            }
            Err(failure) => {
                code = failure.exit_code();
                failure.print(&mut std::io::stderr().lock(), false);
            }
        }
    }
    if !context.screen.for_people() {
        let value = |(id, text): &(JobId, String)| json!({ "id": id.to_string(), "text": text });
        context.screen.print(&View {
            text: String::new(),
            value: json!({ "changed": done.iter().map(value).collect::<Vec<Value>>() }),
            names: done.iter().map(|(id, _)| id.to_string()).collect(),
        })?;
    }
    Ok(code)
}

async fn run_again(
    client: &Client,
    id: JobId,
    how: Rerun,
    again: &mut BTreeMap<JobId, JobId>,
) -> Result<(JobId, String), Failure> {
    let job = client.job(id).await?;
    let (new, spec) = submit_again(client, &job, how, again).await?;
    again.insert(id, new);
    let starts = match spec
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
    let what = match spec.array.map(|array| array.indices) {
        Some(indices) if indices.at(1).is_none() => format!("job {new}_{indices}"),
        Some(indices) => format!("array {new}, with the elements {indices}"),
        None => format!("job {new}"),
    };
    let files = match super::upload::of(&job.spec) {
        Some(_) => "; it reuses the original upload (`berth submit` uploads the current files)",
        None => "",
    };
    let text = format!(
        "job {} had ended, and {starts} as {what}{files}",
        label(&job)
    );
    Ok((new, text))
}

/// `berth update`.
pub(crate) async fn update(context: &Context, args: Update) -> Outcome {
    let amendment = Amendment {
        name: args.name,
        comment: args.comment,
        priority: args.priority,
    };
    let client = context.client()?;
    let mut jobs = Vec::new();
    for after in args.after.iter().filter(|after| !after.name.is_empty()) {
        jobs.push(Dependency {
            job: id_of(&client, &after.name).await?,
            when: after.when,
        });
    }
    let mut queues = args.queue.into_iter();
    let revision = Revision {
        after: (!args.after.is_empty()).then_some(Conditions {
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
            Some(list) => Some(nodes_in(&client, &[list]).await?),
            None => None,
        },
        ..Revision::default()
    };
    let mut update = JobUpdate {
        array_limit: args.array_limit,
        ..JobUpdate::of(amendment, revision)
    };
    let mut changes = Vec::new();
    for id in &args.ids {
        if let Some(limit) = args.time {
            update.time_limit_ms = Some(total_limit(&client, id, limit, args.yes).await?);
        }
        changes.push(Change::from(&update));
    }
    change_each(context, &args.ids, changes, false).await
}

/// `berth time-limit`.
pub(crate) async fn time_limit(
    context: &Context,
    id: String,
    limit: NewTimeLimit,
    yes: bool,
) -> Outcome {
    let limit_ms = total_limit(&context.client()?, &id, limit, yes).await?;
    change(context, &[id], Change::TimeLimitMs(limit_ms)).await
}

/// Asks before a limit that ends the job.
async fn total_limit(
    client: &Client,
    id: &str,
    limit: NewTimeLimit,
    yes: bool,
) -> Result<u64, Failure> {
    let (element, array) = waiting_element(client, id).await?.unzip();
    let job = match (element, array) {
        (Some(element), Some(array)) => client.job(element).await.unwrap_or(array),
        _ => client.job(id_of(client, id).await?).await?,
    };
    let limit_ms = limit.after(job.spec.time_limit_ms).ok_or_else(|| {
        let what = format!("job {} has no time limit to add to", label(&job));
        Failure::usage(what, "give the total limit, without +")
    })?;
    // An element that is no job yet has borrowed its array's view, and has not run.
    let may_end = !yes && limit_ms > 0 && element.is_none_or(|element| element == job.id);
    if may_end
        && let Some(what) = overrun(client, &job, limit_ms).await?
        && !agrees(&format!("{what}. Continue?"))?
    {
        return Err(Failure::usage(
            what,
            "+ before the time adds it to the limit; --yes ends the job",
        ));
    }
    Ok(limit_ms)
}

/// Says what a time limit would end at once. It applies to each element of an array, and to a service as a whole.
async fn overrun(client: &Client, job: &JobView, limit_ms: u64) -> Result<Option<String>, Failure> {
    let is_over = |job: &JobView| !job.state.is_final() && run_time_ms(job, now_ms()) >= limit_ms;
    let mut labels = Vec::new();
    if job.array.is_some() {
        let filter = JobFilter {
            array: Some(job.id),
            ..JobFilter::placed()
        };
        let elements = client.list_all(&filter, true).await?.jobs;
        labels.extend(elements.iter().filter(|job| is_over(job)).map(label));
    } else if is_over(job) {
        labels.push(label(job));
    }
    let subject = match labels.as_slice() {
        [] => return Ok(None),
        [label] => format!("job {label} has"),
        all => format!("{} elements of array {} have", all.len(), job.id),
    };
    Ok(Some(format!(
        "{subject} already run longer than that, and would end at once"
    )))
}

/// The id of an element whose turn has not come, so that no list may have it, and its array.
async fn waiting_element(client: &Client, text: &str) -> Result<Option<(JobId, JobView)>, Failure> {
    let Some((array, indices)) = elements(text).filter(|(_, indices)| indices.len() == 1) else {
        return Ok(None);
    };
    let job = client.job(array).await?;
    let position = |index| job.spec.array.as_ref()?.indices.position(index);
    let jobs = job.array.as_ref().map_or(u32::MAX, |array| array.jobs);
    let position = indices.at(0).and_then(position);
    let position = position.filter(|at| *at >= jobs && !job.state.is_final());
    Ok(position.map(|at| (JobId(array.0 + 1 + u64::from(at)), job)))
}

/// `berth cancel ID…`. Tries all of them; fails if one failed.
pub(crate) async fn cancel(context: &Context, args: &Cancel) -> Outcome {
    let client = context.client()?;
    let user = context.user();
    let mut done: Vec<(JobId, String)> = Vec::new();
    let mut code = 0;
    // Names need a confirmation each. Calls that are under way together share a flush.
    let are_ids = args.ids.iter().all(|id| id.parse::<u64>().is_ok());
    let calls = (args.ids.iter()).map(|id| cancel_one(&client, id, &user, args.yes));
    let mut results = stream::iter(calls).buffered(if are_ids { AT_ONCE } else { 1 });
    while let Some(result) = results.next().await {
        match result {
            Ok(result) => {
                if context.screen.for_people() {
                    writeln!(std::io::stdout().lock(), "{}", result.1)?;
                }
                done.push(result);
            }
            Err(failure) => {
                code = failure.exit_code();
                failure.print(&mut std::io::stderr().lock(), false);
            }
        }
    }
    if !context.screen.for_people() {
        let values: Vec<Value> = done
            .iter()
            .map(|(id, text)| json!({ "id": id.to_string(), "text": text }))
            .collect();
        context.screen.print(&View {
            text: String::new(),
            value: json!({ "cancelled": values }),
            names: done.iter().map(|(id, _)| id.to_string()).collect(),
        })?;
    }
    Ok(code)
}

/// `berth scale ID WORKERS`.
pub(crate) async fn scale(context: &Context, args: &Scale) -> Outcome {
    let client = context.client()?;
    let id = id_of(&client, &args.id).await?;
    let group = args.group.as_deref();
    let text = client
        .scale(id, group, &args.workers, &context.user())
        .await?;
    context.screen.print(&View {
        value: json!({ "id": id.to_string(), "text": text }),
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
) -> Result<(JobId, String), Failure> {
    if let Some((array, indices)) = elements(id) {
        let ranges = indices.ranges().iter().map(Into::into).collect();
        let change = Change::Cancel(Elements { indices: ranges });
        return Ok((array, client.change(array, change, user).await?));
    }
    let job = match id.parse::<u64>() {
        // The usual case needs no question first.
        Ok(number) => match client.cancel(JobId(number), user).await {
            Ok(text) => return Ok((JobId(number), text)),
            Err(error) if error.is_refusal(ErrorKind::NotFound) => find(client, id).await?,
            Err(error) => return Err(error.into()),
        },
        Err(_) => find(client, id).await?,
    };
    if !yes && !confirmed(&job)? {
        return Err(Failure::Named {
            what: format!(
                "`{id}` matches job {} ({}), but cancelling by name or partial id needs confirmation",
                job.id, job.spec.name
            ),
            hint: format!("add --yes, or run `berth cancel {}`", job.id),
        });
    }
    let text = client.cancel(job.id, user).await?;
    Ok((job.id, text))
}

/// Asks at a terminal; elsewhere the answer is no.
fn confirmed(job: &JobView) -> Result<bool, Failure> {
    Ok(agrees(&format!(
        "cancel job {} ({})?",
        job.id, job.spec.name
    ))?)
}
