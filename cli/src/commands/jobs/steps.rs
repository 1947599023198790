//! Commands that work in running jobs: `run`, `shell` and `forward`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_agent_protocol::step::ID_VARIABLE;
use berth_client::Client;
use berth_client::attach::{
    ProgramExit, StepConnection, StepControl, new_step_id, running_attempt, task_target,
    wait_until_started,
};
use berth_client::follow::{OutputRanks, follow_to_end, warning, watch_warnings};
use berth_client::lookup::{find, is_hidden};
use berth_proto::v1::{AttachTo, Begin, StepOf, attach_to::Target};
use berth_types::{Attempt, AttemptPhase, JobId, JobSpec, JobView, MILLI, TerminalSpec};

use super::list::exit_code as job_code;
use super::submit;
use crate::args::{ForwardArgs, RunArgs, ShellArgs, parse_time_limit};
use crate::console::write_output;
use crate::console::{note, note_in_raw_mode};
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult, exit};
use crate::step::enclosing::EnclosingResources;
use crate::step::guard::{GuardedStep, StepGuard};
use crate::step::ranks::{NativeStep, RankResources, exit_code};
use crate::step::{forward as ports, outage, terminal};

/// Set for the command of an allocation.
const ALLOCATION_VARIABLE: &str = "BERTH_ALLOCATION";
/// The interval between polls of a pending job.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The wait before a job's pending reason is printed.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// Prefixes of variables that depend on a program's placement, and so are not inherited from the caller.
const PLACEMENT_PREFIXES: [&str; 9] = [
    "BERTH_",
    "SLURM_",
    "CUDA_",
    "MASTER_",
    "LOCAL_",
    "GROUP_",
    "ROLE_",
    "NODE_RANK",
    "WORLD_SIZE",
];

/// `berth run`.
pub(crate) async fn run(context: &CommandContext, args: RunArgs) -> CliResult {
    let current_job = std::env::var("BERTH_JOB_ID").ok();
    let current_job = current_job.filter(|_| {
        [ALLOCATION_VARIABLE, ID_VARIABLE]
            .iter()
            .any(|name| std::env::var_os(name).is_some())
    });
    match args.job.clone().or(current_job) {
        Some(job) => run_step(context, &job, args).await,
        None if args.pty => run_interactive(context, args).await,
        None => submit::run(context, args).await,
    }
}

/// Runs the command as a step on the workers of a running job.
async fn run_step(context: &CommandContext, id: &str, args: RunArgs) -> CliResult {
    check_flags(&args)?;
    let client = context.client_for_job(id)?;
    if std::env::var("BERTH_JOB_ID").is_ok_and(|current_job| current_job == id) {
        outage::wait_through_outages(&client);
    }
    let time_limit_ms = args
        .time
        .as_deref()
        .map_or(Ok(0), parse_time_limit)
        .map_err(|reason| CliError::usage(format!("--time: {reason}"), ""))?;
    let job = wait_until_started(&client, find(&client, id).await?, None).await?;
    let attempt = running_attempt(&job)?;
    if args.pty {
        let begin = Begin {
            time_limit_ms,
            command: args.command,
            ..Begin::default()
        };
        return exec_in_task(context, &client, task_target(&job, attempt, 0), begin, true).await;
    }
    let workers = u32::try_from(attempt.tasks.len()).unwrap_or(u32::MAX);
    let ranks = args.workers.unwrap_or(workers);
    if ranks == 0 {
        return Err(CliError::usage("0 workers", "at least 1"));
    }
    let resources = if args.overlap {
        None
    } else {
        Some(rank_resources(
            &job.spec,
            &args,
            ranks.div_ceil(workers.max(1)),
        )?)
    };
    // A step started from outside the job gets only the job's own environment.
    let is_inside = std::env::var("BERTH_JOB_ID").ok() == Some(job.id.to_string());
    if !is_inside {
        let mut spec = JobSpec::clone(&job.spec);
        spec.groups
            .iter_mut()
            .for_each(|group| group.command.clone_from(&args.command));
        super::environment::warn_of_missing([&spec]);
    }
    let env = std::env::vars().filter(|(name, _)| {
        let is_placement = PLACEMENT_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix));
        is_inside && !is_placement && name != "RANK"
    });
    let work_dir = std::env::current_dir().ok().filter(|_| is_inside);
    let step = NativeStep {
        job: job.id.0,
        attempt: attempt.epoch.0,
        workers,
        ranks,
        resources,
        begin: Begin {
            command: args.command.clone(),
            env: env.collect(),
            work_dir: work_dir.map_or(String::new(), |dir| dir.display().to_string()),
            ..Begin::default()
        },
        time_limit_ms,
        enclosing: EnclosingResources::from_env(job.id.0),
        label: args.label,
    };
    step.run(context, &client).await
}

/// Rejects flags that apply only to a new job.
fn check_flags(args: &RunArgs) -> Result<(), CliError> {
    let given = [
        ("mem", args.mem.is_some()),
        ("queue", args.queue.is_some()),
        ("team", args.accounting.team.is_some()),
        ("qos", args.accounting.qos.is_some()),
        ("launcher", args.launcher.is_some()),
        ("image", args.image.is_some()),
        ("upload", args.upload.is_some()),
        ("set", !args.set.is_empty()),
    ];
    given
        .iter()
        .find(|(_, is_given)| *is_given)
        .map_or(Ok(()), |(flag, _)| {
            let message = format!(
                "--{flag} is for a new job, but this command starts a step in a running job"
            );
            Err(CliError::usage(
                message,
                "set it in that job's file, or use `berth submit`",
            ))
        })
}

/// Computes each rank's exclusive resources when `ranks` ranks share a worker.
fn rank_resources(spec: &JobSpec, args: &RunArgs, ranks: u32) -> Result<RankResources, CliError> {
    let resources = spec.groups.first().map(|group| &group.resources);
    let worker_gpus = resources.map_or(0, |r| if r.milligpu == 0 { 0 } else { r.devices() });
    // Ranks are equal, so the worker with the fewest GPUs decides.
    let fewest = spec
        .groups
        .first()
        .and_then(|group| spec.uneven_gpus(group)?.pop());
    let worker_gpus = fewest.unwrap_or(worker_gpus);
    // CPUs allocated in proportion to GPUs vary by node, so they are not counted.
    let counted = resources.filter(|r| !r.cpus_by_gpus);
    let worker_millicpu = counted.map_or(0, |r| r.millicpu);
    let ranks = ranks.max(1);
    let too_large = |option: &str, text: &str, max: String| {
        let message = format!("--{option} {text}: its workers have {max}");
        CliError::usage(message, "ask for less, or add --overlap")
    };
    let gpus = match &args.gpus {
        None => worker_gpus / ranks,
        Some(text) if text.contains('.') => {
            let message = format!("--gpus {text}: job steps take whole GPUs");
            return Err(CliError::usage(message, "add --overlap to share them"));
        }
        Some(text) => {
            let number = text.parse::<u32>().ok().filter(|gpus| *gpus <= worker_gpus);
            number
                .ok_or_else(|| too_large("gpus", text, format!("{worker_gpus} whole GPUs each")))?
        }
    };
    let millicpu = match &args.cpus {
        _ if counted.is_none() => 0,
        // CPUs are divided in proportion to GPUs, so that programs on different GPUs run side by side.
        None if args.gpus.is_some() && worker_gpus > 0 => {
            (worker_millicpu / worker_gpus * gpus).min(worker_millicpu / ranks)
        }
        None => worker_millicpu / ranks,
        Some(text) => {
            let milli = text.parse::<f64>().ok().map(|cpus| cpus * f64::from(MILLI));
            let fits = milli.filter(|milli| (0.0..=f64::from(worker_millicpu)).contains(milli));
            let max = f64::from(worker_millicpu) / f64::from(MILLI);
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
            fits.map(|milli| milli as u32)
                .ok_or_else(|| too_large("cpus", text, format!("{max} CPUs each")))?
        }
    };
    if gpus == 0 && worker_gpus > 0 && args.gpus.is_none() {
        let message = format!("{ranks} processes on each worker, which has {worker_gpus} GPUs");
        let hint = "start fewer with -n, or add --gpus 0 or --overlap";
        return Err(CliError::usage(message, hint));
    }
    Ok(RankResources {
        gpus,
        millicpu,
        worker_gpus,
        worker_millicpu,
    })
}

/// `berth shell`.
pub(crate) async fn shell(context: &CommandContext, args: ShellArgs) -> CliResult {
    let client = context.client()?;
    let job = client
        .resolve_replica(find(&client, &args.id).await?)
        .await?;
    let job = wait_until_started(&client, job, Some(args.rank)).await?;
    let attempt = running_attempt(&job)?;
    let begin = Begin {
        command: args.command,
        ..Begin::default()
    };
    exec_in_task(
        context,
        &client,
        task_target(&job, attempt, args.rank),
        begin,
        false,
    )
    .await
}

/// Runs one program alongside a task, attached to the local terminal if there is one.
pub(crate) async fn exec_in_task(
    context: &CommandContext,
    client: &Client,
    target: AttachTo,
    mut begin: Begin,
    wants_terminal: bool,
) -> CliResult {
    let use_terminal = terminal::is_interactive() || wants_terminal;
    if use_terminal {
        begin.terminal = Some(terminal::size());
        begin.env.extend(terminal_env());
    }
    let step = StepOf {
        id: new_step_id(),
        start: true,
        ..StepOf::default()
    };
    let ended = attach(context, client, target, step, Some(begin), use_terminal).await?;
    Ok(report_exit(&ended))
}

/// Returns the variables that describe the local terminal.
fn terminal_env() -> BTreeMap<String, String> {
    let names = ["TERM", "COLORTERM"];
    let set = names
        .into_iter()
        .filter_map(|n| Some((n.to_owned(), std::env::var(n).ok()?)));
    set.collect()
}

fn report_exit(ended: &ProgramExit) -> u8 {
    // Explain only failures to start. A shell that passes on its last command's code needs no message.
    if ended.code < 0 || ended.code == i32::from(exit::NOT_STARTED) || ended.code == 127 {
        note(&ended.reason);
    }
    exit_code(ended.code)
}

/// Forwards input and output until the program exits or the user disconnects.
async fn attach(
    context: &CommandContext,
    client: &Client,
    target: AttachTo,
    step: StepOf,
    begin: Option<Begin>,
    use_terminal: bool,
) -> Result<ProgramExit, CliError> {
    outage::wait_through_outages(client);
    let mut guard = StepGuard::start(context);
    guard.watch(&GuardedStep {
        job: target.job,
        attempt: target.attempt,
        hosts: vec![(target.rank, step.id.clone())],
        ..GuardedStep::default()
    });
    let (connection, handle) = StepConnection::new(target, step);
    if let Some(begin) = begin {
        let limit_ms = begin.time_limit_ms;
        handle.send(StepControl::Begin(Box::new(begin), limit_ms));
    }
    let session = async {
        let ended = connection.run(client, write_output).await;
        guard.disarm();
        ended
    };
    tokio::pin!(session);
    // Until the step is ready, Ctrl-C ends this process instead of being forwarded.
    let mut ready = handle.ready.clone();
    tokio::select! {
        ended = &mut session => return Ok(ended?),
        _ = ready.wait_for(Option::is_some) => {}
    }
    let raw = use_terminal.then(terminal::RawModeGuard::enable).flatten();
    let is_raw = raw.is_some();
    let input = terminal::forward_input(handle.clone(), is_raw);
    let ended = tokio::select! {
        ended = &mut session => Some(ended.map_err(CliError::from)),
        () = input => None,
        error = terminal::forward_signals(handle) => Some(Err(error)),
    };
    drop(raw);
    ended.unwrap_or_else(|| {
        let message = "disconnected; the remote command is being stopped";
        Err(CliError::local(message, ""))
    })
}

/// Runs `berth run --pty`: submits a job and attaches it to this terminal.
async fn run_interactive(context: &CommandContext, args: RunArgs) -> CliResult {
    if !terminal::is_interactive() {
        let hint = "drop --pty: output is shown and standard input is passed on without it";
        return Err(CliError::usage("--pty needs a terminal here", hint));
    }
    let client = context.client()?;
    let (mut spec, after) = submit::spec_from_command(&client, args).await?;
    let id = new_step_id();
    let size = terminal::size();
    let cells = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    Arc::make_mut(spec.origin.get_or_insert_default()).terminal = Some(TerminalSpec {
        step: id.clone(),
        rows: cells(size.rows),
        columns: cells(size.columns),
    });
    for (name, value) in terminal_env() {
        spec.env.entry(name).or_insert(value);
    }
    let job = submit::submit_command(&client, &spec, after).await?;
    note(&format!("job {job}"));
    let started = tokio::select! {
        started = wait_while_pending(&client, job) => started?,
        _ = tokio::signal::ctrl_c() => {
            client.cancel(job, &context.user()).await?;
            note(&format!("job {job} is cancelled"));
            return Ok(exit::INTERRUPTED);
        }
    };
    let attempt = match &started.attempt {
        Some(attempt) => attempt,
        None => {
            note(&format!("job {job}: {}", started.reason_text));
            return Ok(job_code(&started));
        }
    };
    let step = StepOf {
        id,
        ..StepOf::default()
    };
    let target = task_target(&started, attempt, 0);
    let ended = tokio::select! {
        ended = attach(context, &client, target, step, None, true) => ended,
        never = watch_warnings(&client, job, note_in_raw_mode) => match never {},
    };
    let last = tokio::time::timeout(REPORT_AFTER, client.job(job)).await;
    if let Some(text) = last.ok().and_then(Result::ok).as_ref().and_then(warning) {
        note(&text);
    }
    Ok(exit_code(ended?.code))
}

/// Waits until the job is running or has ended, printing its pending reason meanwhile.
async fn wait_while_pending(client: &Client, id: JobId) -> Result<JobView, CliError> {
    let start = Instant::now();
    let mut reported = String::new();
    loop {
        let job = client.job(id).await?;
        let phase = job.attempt.as_ref().map(|attempt| &attempt.phase);
        if job.state.is_final() || matches!(phase, Some(AttemptPhase::Running)) {
            return Ok(job);
        }
        if start.elapsed() > REPORT_AFTER && reported != job.reason_text {
            reported.clone_from(&job.reason_text);
            note(&format!("job {id} waits: {reported}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn dashboard_port(job: &JobView, attempt: &Attempt) -> Result<u16, CliError> {
    let number = job.spec.dashboard_port();
    let allocated =
        number.and_then(|number| attempt.ports.get(usize::from(number).checked_sub(1)?));
    allocated.copied().or(number).ok_or_else(|| {
        let message = format!("job {} does not say where its dashboard is", job.id);
        let hint = "give its port, or set `dashboard` in the job file";
        CliError::usage(message, hint)
    })
}

/// `berth forward`.
pub(crate) async fn forward(context: &CommandContext, args: &ForwardArgs) -> CliResult {
    let client = context.client()?;
    let job = client
        .resolve_replica(find(&client, &args.id).await?)
        .await?;
    let attempt = running_attempt(&job)?;
    // The masters would deny access only at the first connection.
    if is_hidden(&job) {
        let id = job.id;
        let owner = &job.spec.user;
        return Err(CliError::local(
            format!("job {id} is {owner}'s"),
            format!("ask {owner} or an admin"),
        ));
    }
    let remote = match args.port {
        Some(port) => port.remote,
        None => dashboard_port(&job, attempt)?,
    };
    let local = args.port.and_then(|port| port.local);
    // After a restart the job is elsewhere, and its dashboard may have another port.
    let target = async || {
        let job = client.job(job.id).await?;
        let attempt = running_attempt(&job)?;
        let remote = args
            .port
            .map_or_else(|| dashboard_port(&job, attempt), |port| Ok(port.remote))?;
        Ok(AttachTo {
            target: Some(Target::Port(remote.into())),
            ..task_target(&job, attempt, args.rank)
        })
    };
    let listener = ports::listen(local.unwrap_or(remote), local.is_some()).await?;
    let local = listener.local_addr()?;
    note(&format!(
        "port {remote} of job {} is reachable at http://{local} until Ctrl-C",
        job.id
    ));
    tokio::select! {
        error = ports::serve(&client, listener, &target) => Err(error),
        _ = tokio::signal::ctrl_c() => Ok(0),
        Ok(_) = follow_to_end(&client, job.id, None::<&mut Vec<u8>>, OutputRanks::First) => {
            note(&format!("job {} has ended", job.id));
            Ok(0)
        }
    }
}
