//! Submits jobs from a job file or a command line, and optionally waits for them to end.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use berth_api::AcceptedWorkflow;
use berth_client::attach::input::ReplayableInput;
use berth_client::follow::{OutputRanks, follow_to_end, watch_warnings};
use berth_client::node_names::resolve_in_job;
use berth_client::{Client, Error};
use berth_job::json::full;
use berth_job::summary::{outcome_text, was_skipped};
use berth_proto::env_vars as told;
use berth_proto::step::STDIN_STEP_ID;
use berth_types::origin::DEFAULT_UMASK;
use berth_types::{
    ErrorKind, JobId, JobSpec, JobView, NamedDependency, SubmitContext, WorkflowJob, WorkflowSpec,
};
use serde_json::{Value, json};

use super::advice;
use super::environment;
use super::input;
use super::list::exit_code;
use super::logs::StdioSink;
use super::read::{current_dir, directory_of, read_workflow};
use super::upload;
use super::validate::show_specs;
use crate::args::{RunArgs, SubmitArgs, is_unlimited};
use crate::console::note;
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult, exit};
use crate::show::CommandOutput;
use crate::submitter::{COMMAND_LINE, read_document};

const DUPLICATE_SUFFIX: &str = " before, under the same key";

/// `berth submit FILE`.
pub(crate) async fn submit(context: &CommandContext, args: SubmitArgs) -> CliResult {
    let mut workflow = read_workflow(&args.file, &args.set, args.key)?;
    specs_mut(&mut workflow).for_each(|spec| args.accounting.apply(spec));
    let submit_dir = current_dir()?;
    for spec in specs_mut(&mut workflow).filter(|spec| spec.batch.is_none()) {
        inherit_submitter_context(spec, &submit_dir);
    }
    if args.dry_run {
        upload::preview(workflow.jobs.iter().map(|job| &*job.spec))?;
        environment::warn_of_missing(workflow.jobs.iter().map(|job| &*job.spec));
        return show_specs(context, &workflow);
    }
    if let Some(key) = args.key.filter(|k| k.get_version_num() != 7) {
        return Err(CliError::usage(
            format!("--key {key} is not a UUIDv7"),
            "omit --key to generate one",
        ));
    }
    let client = context.client()?;
    for spec in specs_mut(&mut workflow) {
        resolve_in_job(&client, spec).await?;
    }
    upload::send(&client, specs_mut(&mut workflow), args.yes).await?;
    crate::commands::services::submission::add_digests(&mut workflow, &args.file);
    let accepted = client.submit_workflow(args.key, &workflow).await;
    let mut accepted = accepted.inspect_err(|error| report_failed_submission(&workflow, error))?;
    environment::warn_of_missing(workflow.jobs.iter().map(|job| &*job.spec));
    // Without `--key`, a duplicate can only be this command's own retry.
    accepted.duplicate &= args.key.is_some();
    match accepted.jobs.as_slice() {
        [id] => announce(context, &args, *id, accepted.duplicate)?,
        _ => announce_all(context, &args, &workflow, &accepted)?,
    }
    if context.printer.is_human_readable() && !args.parsable {
        advice::print_all(&workflow, &submit_dir, &directory_of(&args.file)?);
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

/// Waits for each job in turn, and returns the highest exit code.
async fn wait_for_all(
    context: &CommandContext,
    client: &Client,
    workflow: &WorkflowSpec,
    accepted: &AcceptedWorkflow,
    logs: bool,
) -> CliResult {
    let mut code = 0;
    let mut skipped = BTreeSet::new();
    for (job, id) in workflow.jobs.iter().zip(&accepted.jobs) {
        if job.spec.service.is_some() {
            code = code.max(crate::commands::services::wait(client, *id, logs).await?);
            if code == exit::INTERRUPTED {
                break;
            }
            continue;
        }
        let logs = logs && has_logs(&job.spec, *id);
        let Some(job) = wait(
            context,
            client,
            *id,
            logs.then_some(OutputRanks::First),
            None,
        )
        .await?
        else {
            return Ok(exit::INTERRUPTED);
        };
        if accepted.jobs.len() > 1 && was_skipped(&job, &skipped) {
            skipped.insert(job.id);
        } else {
            code = code.max(exit_code(&job));
        }
    }
    Ok(code)
}

/// False for an array, which has no output itself; then prints where to find its elements' output.
fn has_logs(spec: &JobSpec, id: JobId) -> bool {
    if spec.array.is_some() {
        note(&format!(
            "`berth logs {id}_INDEX` shows what an element prints"
        ));
    }
    spec.array.is_none()
}

fn specs_mut(workflow: &mut WorkflowSpec) -> impl Iterator<Item = &mut JobSpec> {
    workflow
        .jobs
        .iter_mut()
        .map(|job| Arc::make_mut(&mut job.spec))
}

/// After a failed submission of several jobs, tells the user whether they may have been accepted.
fn report_failed_submission(workflow: &WorkflowSpec, error: &Error) {
    // With these errors, an earlier try may have succeeded.
    let has_kind = |kind| error.is_api_error(kind);
    let is_uncertain = [
        ErrorKind::Unavailable,
        ErrorKind::Internal,
        ErrorKind::AlreadyExists,
    ]
    .into_iter()
    .any(has_kind);
    match error {
        _ if workflow.jobs.len() == 1 => {}
        Error::Api(_) if !is_uncertain => note("the file was refused, so none of its jobs runs"),
        _ => note("the cluster has all jobs of the file or none; `berth jobs` tells which"),
    }
}

fn announce_all(
    context: &CommandContext,
    args: &SubmitArgs,
    workflow: &WorkflowSpec,
    accepted: &AcceptedWorkflow,
) -> Result<(), CliError> {
    let jobs = || workflow.jobs.iter().map(|job| &job.key).zip(&accepted.jobs);
    let suffix = if accepted.duplicate {
        DUPLICATE_SUFFIX
    } else {
        ""
    };
    let line = |(key, id): (&String, &JobId)| {
        if args.parsable {
            format!("{id}\n")
        } else {
            format!("Submitted job {id} ({key}){suffix}\n")
        }
    };
    let value = |(key, id): (&String, &JobId)| json!({ "key": key, "id": id.to_string() });
    context.printer.print(&CommandOutput {
        text: jobs().map(line).collect(),
        json: json!({
            "workflow": accepted.workflow,
            "jobs": jobs().map(value).collect::<Vec<Value>>(),
            "duplicate": accepted.duplicate,
        }),
        names: accepted.jobs.iter().map(ToString::to_string).collect(),
    })
}

/// Submits the job of `berth run`, with the dependencies in `after`.
pub(crate) async fn submit_command(
    client: &Client,
    spec: &JobSpec,
    after: Vec<NamedDependency>,
) -> Result<JobId, CliError> {
    let workflow = WorkflowSpec {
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

/// Builds the job that a `berth run` command line describes, and sends its upload. Also returns its dependencies.
pub(crate) async fn spec_from_command(
    client: &Client,
    args: RunArgs,
) -> Result<(JobSpec, Vec<NamedDependency>), CliError> {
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
    let optional_keys = [
        ("launcher", args.launcher),
        ("memory", args.mem),
        ("time_limit", args.time.filter(|text| !is_unlimited(text))),
        ("queue", args.queue),
        ("image", args.image),
        ("upload", args.upload),
    ];
    for (key, value) in optional_keys {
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
    inherit_submitter_context(&mut spec, &directory);
    resolve_in_job(client, &mut spec).await?;
    upload::send(client, [&mut spec], args.yes).await?;
    environment::warn_of_missing([&spec]);
    Ok((spec, after))
}

/// Builds a job from job-file keys, as `berth run` would in the current directory.
pub(crate) fn spec_from_keys(keys: Value) -> Result<JobSpec, CliError> {
    let directory = current_dir()?;
    let mut workflow = read_document(
        keys.into(),
        &[],
        COMMAND_LINE,
        ("run".to_owned(), None),
        directory.clone(),
    )?;
    let mut spec = Arc::unwrap_or_clone(workflow.jobs.remove(0).spec);
    inherit_submitter_context(&mut spec, &directory);
    Ok(spec)
}

/// `berth run COMMAND` as a job of its own.
pub(crate) async fn run(context: &CommandContext, args: RunArgs) -> CliResult {
    let client = context.client()?;
    let (mut spec, after) = spec_from_command(&client, args).await?;
    if spec.array.is_some() {
        let id = submit_command(&client, &spec, after).await?;
        note(&format!("job {id}; its elements get no standard input"));
        let logs = has_logs(&spec, id).then_some(OutputRanks::First);
        let job = wait(context, &client, id, logs, None).await?;
        return Ok(job.as_ref().map_or(exit::INTERRUPTED, exit_code));
    }
    let input = input::open().map_err(|error| {
        let hint = "it is kept in a temporary file: set TMPDIR, or run without it by `< /dev/null`";
        CliError::local(format!("standard input cannot be passed on: {error}"), hint)
    })?;
    if input.is_some() {
        Arc::make_mut(spec.origin.get_or_insert_default()).input = Some(STDIN_STEP_ID.into());
    }
    let id = submit_command(&client, &spec, after).await?;
    note(&format!("job {id}"));
    advice::print_script_notes(&spec);
    // With a head worker, or in an allocation, the other workers only serve the first.
    let workers = if spec.min_workers() > 1 && !spec.has_head() && !spec.tasks.allocation {
        OutputRanks::All
    } else {
        OutputRanks::First
    };
    match wait(context, &client, id, Some(workers), input.as_ref()).await {
        // End the job like a program whose output pipe has closed, as in `berth run … | head -1`.
        Err(CliError::OutputClosed) => {
            client.cancel(id, &context.user()).await?;
            Err(CliError::OutputClosed)
        }
        other => Ok(other?.as_ref().map_or(exit::INTERRUPTED, exit_code)),
    }
}

/// Makes the job run as it would locally, as far as its node allows: in this directory and in the active virtual
/// environment, unless the job sets its own.
fn inherit_submitter_context(spec: &mut JobSpec, directory: &Path) {
    set_origin(spec, directory);
    environment::inherit_virtual_env(spec, &environment::current());
}

/// Records the submitter's umask and directory. The directory is the default working directory on nodes that have it.
fn set_origin(spec: &mut JobSpec, directory: &Path) {
    // The umask cannot be read without setting it.
    let umask = rustix::process::umask(rustix::fs::Mode::RWXO);
    rustix::process::umask(umask);
    // Job files of earlier releases set the umask through a variable.
    let has_umask_variable = spec.env.contains_key(told::UMASK);
    let directory = directory.to_str().filter(|_| spec.work_dir.is_empty());
    let origin = SubmitContext {
        directory: directory.unwrap_or_default().to_owned(),
        umask: Some(umask.bits()).filter(|bits| *bits != DEFAULT_UMASK && !has_umask_variable),
        ..SubmitContext::default()
    };
    spec.origin = (origin != SubmitContext::default()).then(|| Arc::new(origin));
}

fn announce(
    context: &CommandContext,
    args: &SubmitArgs,
    id: JobId,
    duplicate: bool,
) -> Result<(), CliError> {
    if args.parsable {
        return context.printer.print_message(
            &id.to_string(),
            json!({ "id": id.to_string() }),
            &id.to_string(),
        );
    }
    if args.wait || args.logs {
        // Standard output is reserved for the job's output or the final result.
        note(&format!("Submitted job {id}"));
        return Ok(());
    }
    let suffix = if duplicate { DUPLICATE_SUFFIX } else { "" };
    let value = json!({ "id": id.to_string(), "duplicate": duplicate });
    context.printer.print_message(
        &format!("Submitted job {id}{suffix}"),
        value,
        &id.to_string(),
    )
}

/// Waits for the job to end and reports its outcome. On Ctrl-C, returns `None` and leaves the job running.
async fn wait(
    context: &CommandContext,
    client: &Client,
    id: JobId,
    workers: Option<OutputRanks>,
    input: Option<&ReplayableInput>,
) -> Result<Option<JobView>, CliError> {
    crate::step::outage::wait_through_outages(client);
    let logs = workers.is_some();
    let forwarding = async {
        match input {
            Some(source) => input::forward(context, client, id, source).await,
            None => std::future::pending().await,
        }
    };
    let mut terminal = StdioSink::default();
    let job = tokio::select! {
        job = follow_to_end(client, id, logs.then_some(&mut terminal), workers.unwrap_or(OutputRanks::First)) => job?,
        error = forwarding => return Err(error),
        never = watch_warnings(client, id, note) => match never {},
        _ = tokio::signal::ctrl_c() => {
            note(&format!("job {id} continues; `berth cancel {id}` ends it, `berth logs -f {id}` shows it"));
            return Ok(None);
        }
    };
    let code = exit_code(&job);
    let outcome = job.outcome.as_ref().map(outcome_text).unwrap_or_default();
    if !context.printer.is_human_readable() && !logs {
        context
            .printer
            .print_message("", full(&job), &id.to_string())?;
    } else if code != 0 || !logs {
        note(&format!("Job {id}: {outcome}"));
        if !job.reason_text.is_empty() && code != 0 {
            note(&format!("reason: {}", job.reason_text));
        }
        let is_single_worker = job.spec.min_workers() == 1;
        let shown = workers.filter(|workers| *workers == OutputRanks::First || is_single_worker);
        super::cause::print_failure(client, &job, None, shown.map(|_| 0)).await;
    }
    Ok(Some(job))
}
