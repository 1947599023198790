//! Submission: from a job file or a command line to a job, and to its end if that is wanted.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use berth_api::Accepted;
use berth_client::attach::input::Source;
use berth_client::follow::{Whose, to_the_end, warn};
use berth_client::node_names::resolve_in_job;
use berth_client::{Client, Error};
use berth_job::json::full;
use berth_job::summary::{outcome_text, was_needless};
use berth_proto::env_vars as told;
use berth_proto::step::INPUT_ID;
use berth_types::origin::USUAL_UMASK;
use berth_types::{After, ErrorKind, JobId, JobSpec, JobView, Origin, Workflow, WorkflowJob};
use serde_json::{Value, json};

use super::advice;
use super::environment;
use super::input;
use super::list::exit_code;
use super::logs::Terminal;
use super::read::{current_dir, directory_of, read_all_file};
use super::upload;
use super::validate::show_specs;
use crate::args::{Run, Submit, is_unlimited};
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::show::View;
use crate::submitter::{COMMAND_LINE, read_document};

const SAME_KEY: &str = " before, under the same key";

/// `berth submit FILE`.
pub(crate) async fn submit(context: &Context, args: Submit) -> Outcome {
    let mut workflow = read_all_file(&args.file, &args.set, args.key)?;
    specs(&mut workflow).for_each(|spec| args.accounting.apply(spec));
    let here = current_dir()?;
    for spec in specs(&mut workflow).filter(|spec| spec.batch.is_none()) {
        tell_where_called(spec, &here);
    }
    if args.dry_run {
        upload::show(workflow.jobs.iter().map(|job| &*job.spec))?;
        environment::warn_of_missing(workflow.jobs.iter().map(|job| &*job.spec));
        return show_specs(context, &workflow);
    }
    if let Some(key) = args.key.filter(|k| k.get_version_num() != 7) {
        return Err(Failure::usage(
            format!("--key {key} is not a UUIDv7"),
            "omit --key to generate one",
        ));
    }
    let client = context.client()?;
    for spec in specs(&mut workflow) {
        resolve_in_job(&client, spec).await?;
    }
    upload::send(&client, specs(&mut workflow), args.yes).await?;
    crate::commands::services::submission::add_digests(&mut workflow, &args.file);
    let accepted = client.submit_workflow(args.key, &workflow).await;
    let mut accepted = accepted.inspect_err(|error| tell_fate(&workflow, error))?;
    environment::warn_of_missing(workflow.jobs.iter().map(|job| &*job.spec));
    // Without `--key`, the earlier try was this command's own.
    accepted.duplicate &= args.key.is_some();
    match accepted.jobs.as_slice() {
        [id] => announce(context, &args, *id, accepted.duplicate)?,
        _ => announce_all(context, &args, &workflow, &accepted)?,
    }
    if context.screen.for_people() && !args.parsable {
        advice::give(&workflow, &here, &directory_of(&args.file)?);
    }
    let submitted = accepted.jobs.iter().zip(&workflow.jobs);
    let submitted = submitted.map(|(id, job)| (*id, &*job.spec)).collect();
    super::shared_checkpoints::warn(&client, submitted).await;
    crate::commands::services::submission::explain(&client, &workflow, &accepted.jobs).await;
    if !(args.wait || args.logs) {
        return Ok(0);
    }
    wait_for_all(context, &client, &workflow, &accepted, args.logs).await
}

/// Waits for each job in turn, and returns the highest code.
async fn wait_for_all(
    context: &Context,
    client: &Client,
    workflow: &Workflow,
    accepted: &Accepted,
    logs: bool,
) -> Outcome {
    let (mut code, mut needless) = (0, BTreeSet::new());
    for (job, id) in workflow.jobs.iter().zip(&accepted.jobs) {
        if job.spec.service.is_some() {
            code = code.max(crate::commands::services::wait(client, *id, logs).await?);
            if code == exit::INTERRUPTED {
                break;
            }
            continue;
        }
        let logs = logs && has_logs(&job.spec, *id);
        let Some(job) = wait(context, client, *id, logs.then_some(Whose::First), None).await?
        else {
            return Ok(exit::INTERRUPTED);
        };
        if accepted.jobs.len() > 1 && was_needless(&job, &needless) {
            needless.insert(job.id);
        } else {
            code = code.max(exit_code(&job));
        }
    }
    Ok(code)
}

/// An array has none of its own, and says where they are.
fn has_logs(spec: &JobSpec, id: JobId) -> bool {
    if spec.array.is_some() {
        note(&format!(
            "`berth logs {id}_INDEX` shows what an element prints"
        ));
    }
    spec.array.is_none()
}

fn specs(workflow: &mut Workflow) -> impl Iterator<Item = &mut JobSpec> {
    workflow
        .jobs
        .iter_mut()
        .map(|job| Arc::make_mut(&mut job.spec))
}

/// Says what became of the jobs of a file whose submission has failed, as far as that is known.
fn tell_fate(workflow: &Workflow, error: &Error) {
    // An earlier try may have come through before these.
    let is_open = |kind| error.is_refusal(kind);
    let is_open = [
        ErrorKind::Unavailable,
        ErrorKind::Internal,
        ErrorKind::AlreadyExists,
    ]
    .into_iter()
    .any(is_open);
    match error {
        _ if workflow.jobs.len() == 1 => {}
        Error::Api(_) if !is_open => note("the file was refused, so none of its jobs runs"),
        _ => note("the cluster has all jobs of the file or none; `berth jobs` tells which"),
    }
}

fn announce_all(
    context: &Context,
    args: &Submit,
    workflow: &Workflow,
    accepted: &Accepted,
) -> Result<(), Failure> {
    let jobs = || workflow.jobs.iter().map(|job| &job.key).zip(&accepted.jobs);
    let again = if accepted.duplicate { SAME_KEY } else { "" };
    let line = |(key, id): (&String, &JobId)| match args.parsable {
        true => format!("{id}\n"),
        false => format!("Submitted job {id} ({key}){again}\n"),
    };
    let value = |(key, id): (&String, &JobId)| json!({ "key": key, "id": id.to_string() });
    context.screen.print(&View {
        text: jobs().map(line).collect(),
        value: json!({
            "workflow": accepted.workflow,
            "jobs": jobs().map(value).collect::<Vec<Value>>(),
            "duplicate": accepted.duplicate,
        }),
        names: accepted.jobs.iter().map(ToString::to_string).collect(),
    })
}

/// Submits the job of a command line, behind those that it names.
pub(crate) async fn submit_command(
    client: &Client,
    spec: &JobSpec,
    after: Vec<After>,
) -> Result<JobId, Failure> {
    let workflow = Workflow {
        name: String::new(),
        jobs: vec![WorkflowJob {
            key: String::new(),
            spec: Arc::new(spec.clone()),
            after,
        }],
    };
    let id = client.submit_workflow(None, &workflow).await?.jobs[0];
    super::shared_checkpoints::warn(client, vec![(id, spec)]).await;
    Ok(id)
}

/// The job that a command line means, and the names of those that come first.
pub(crate) async fn of_command(
    client: &Client,
    args: Run,
) -> Result<(JobSpec, Vec<After>), Failure> {
    let number = |text: &str| {
        text.parse::<f64>()
            .map_or_else(|_| Value::from(text), Value::from)
    };
    let mut document = json!({
        "command": args.command,
        "workers": args.workers.unwrap_or(1),
        "gpus": number(args.gpus.as_deref().unwrap_or("0")),
        "restart": { "max_restarts": 0 },
    });
    if let Some(cpus) = &args.cpus {
        document["cpus"] = number(cpus);
    }
    if let Some(name) = args.name {
        document["name"] = name.into();
    }
    let others = [
        ("launcher", args.launcher),
        ("memory", args.mem),
        ("time_limit", args.time.filter(|text| !is_unlimited(text))),
        ("queue", args.queue),
        ("image", args.image),
        ("upload", args.upload),
    ];
    for (key, value) in others {
        if let Some(value) = value {
            document[key] = value.into();
        }
    }
    let program = args
        .command
        .first()
        .map(Path::new)
        .and_then(Path::file_name);
    let name = program.and_then(|n| n.to_str()).unwrap_or("run").to_owned();
    let directory = current_dir()?;
    let document = document.into();
    let source = COMMAND_LINE;
    let mut workflow = read_document(document, &args.set, source, (name, None), directory.clone())?;
    let WorkflowJob { spec, after, .. } = workflow.jobs.remove(0);
    let mut spec = Arc::unwrap_or_clone(spec);
    args.accounting.apply(&mut spec);
    tell_where_called(&mut spec, &directory);
    resolve_in_job(client, &mut spec).await?;
    upload::send(client, [&mut spec], args.yes).await?;
    environment::warn_of_missing([&spec]);
    Ok((spec, after))
}

/// The job with these keys, as `berth run` would submit it here.
pub(crate) fn spec_of(keys: Value) -> Result<JobSpec, Failure> {
    let directory = current_dir()?;
    let mut workflow = read_document(
        keys.into(),
        &[],
        COMMAND_LINE,
        ("run".to_owned(), None),
        directory.clone(),
    )?;
    let mut spec = Arc::unwrap_or_clone(workflow.jobs.remove(0).spec);
    tell_where_called(&mut spec, &directory);
    Ok(spec)
}

/// `berth run COMMAND` as a job of its own.
pub(crate) async fn run(context: &Context, args: Run) -> Outcome {
    let client = context.client()?;
    let (mut spec, after) = of_command(&client, args).await?;
    if spec.array.is_some() {
        let id = submit_command(&client, &spec, after).await?;
        note(&format!("job {id}; its elements get no standard input"));
        let logs = has_logs(&spec, id).then_some(Whose::First);
        let job = wait(context, &client, id, logs, None).await?;
        return Ok(job.as_ref().map_or(exit::INTERRUPTED, exit_code));
    }
    let input = input::open().map_err(|error| {
        let hint = "it is kept in a temporary file: set TMPDIR, or run without it by `< /dev/null`";
        Failure::local(format!("standard input cannot be passed on: {error}"), hint)
    })?;
    if input.is_some() {
        Arc::make_mut(spec.origin.get_or_insert_default()).input = Some(INPUT_ID.into());
    }
    let id = submit_command(&client, &spec, after).await?;
    note(&format!("job {id}"));
    advice::on_commands(&spec);
    // Beside a head, or in an allocation, the others only serve.
    let whose = match spec.min_workers() > 1 && !spec.has_head() && !spec.tasks.allocation {
        true => Whose::All,
        false => Whose::First,
    };
    match wait(context, &client, id, Some(whose), input.as_ref()).await {
        // As a program ends whose output nobody reads, such as in `berth run … | head -1`.
        Err(Failure::OutputClosed) => {
            client.cancel(id, &context.user()).await?;
            Err(Failure::OutputClosed)
        }
        other => Ok(other?.as_ref().map_or(exit::INTERRUPTED, exit_code)),
    }
}

/// A command is to run as it would here, as far as its node can do that: in this directory, with the programs of the virtual
/// environment, unless the job names one.
fn tell_where_called(spec: &mut JobSpec, directory: &Path) {
    set_origin(spec, directory);
    environment::pass_on(spec, &environment::own());
}

/// Where a job starts that says nothing of it, if its node has that directory, and who may read the files that it makes.
fn set_origin(spec: &mut JobSpec, directory: &Path) {
    // It cannot be read without setting it.
    let umask = rustix::process::umask(rustix::fs::Mode::RWXO);
    rustix::process::umask(umask);
    // Job files of earlier releases name another one in a variable.
    let is_named = spec.env.contains_key(told::UMASK);
    let directory = directory.to_str().filter(|_| spec.work_dir.is_empty());
    let origin = Origin {
        directory: directory.unwrap_or_default().to_owned(),
        umask: Some(umask.bits()).filter(|bits| *bits != USUAL_UMASK && !is_named),
        ..Origin::default()
    };
    spec.origin = (origin != Origin::default()).then(|| Arc::new(origin));
}

fn announce(context: &Context, args: &Submit, id: JobId, duplicate: bool) -> Result<(), Failure> {
    if args.parsable {
        return context.screen.say(
            &id.to_string(),
            json!({ "id": id.to_string() }),
            &id.to_string(),
        );
    }
    if args.wait || args.logs {
        // Standard output is for the job's own, or for the answer at its end.
        note(&format!("Submitted job {id}"));
        return Ok(());
    }
    let again = if duplicate { SAME_KEY } else { "" };
    let value = json!({ "id": id.to_string(), "duplicate": duplicate });
    context.screen.say(
        &format!("Submitted job {id}{again}"),
        value,
        &id.to_string(),
    )
}

/// Waits for the job's end and tells it. Ctrl-C ends the waiting with `None`, and not the job.
async fn wait(
    context: &Context,
    client: &Client,
    id: JobId,
    whose: Option<Whose>,
    input: Option<&Source>,
) -> Result<Option<JobView>, Failure> {
    crate::step::outage::outlast(client);
    let logs = whose.is_some();
    let passing_on = async {
        match input {
            Some(source) => input::pass_on(context, client, id, source).await,
            None => std::future::pending().await,
        }
    };
    let mut terminal = Terminal::default();
    let job = tokio::select! {
        job = to_the_end(client, id, logs.then_some(&mut terminal), whose.unwrap_or(Whose::First)) => job?,
        failure = passing_on => return Err(failure),
        never = warn(client, id, note) => match never {},
        _ = tokio::signal::ctrl_c() => {
            note(&format!("job {id} continues; `berth cancel {id}` ends it, `berth logs -f {id}` shows it"));
            return Ok(None);
        }
    };
    let code = exit_code(&job);
    let outcome = job.outcome.as_ref().map(outcome_text).unwrap_or_default();
    if !context.screen.for_people() && !logs {
        context.screen.say("", full(&job), &id.to_string())?;
    } else if code != 0 || !logs {
        note(&format!("Job {id}: {outcome}"));
        if !job.reason_text.is_empty() && code != 0 {
            note(&format!("reason: {}", job.reason_text));
        }
        let is_alone = job.spec.min_workers() == 1;
        let shown = whose.filter(|whose| *whose == Whose::First || is_alone);
        super::cause::tell(client, &job, None, shown.map(|_| 0)).await;
    }
    Ok(Some(job))
}
