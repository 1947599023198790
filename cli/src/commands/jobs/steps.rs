//! Commands that work in running jobs: `run`, `shell` and `forward`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_agent_protocol::step::ID_VARIABLE;
use berth_client::Client;
use berth_client::attach::{
    Ended, Request, StepConnection, new_step_id, once_started, running_attempt, task_of,
};
use berth_client::follow::{Whose, to_the_end, warn, warning};
use berth_client::lookup::{find, is_hidden};
use berth_proto::v1::{AttachTo, Begin, StepOf, attach_to::Target};
use berth_types::{Attempt, AttemptPhase, JobId, JobSpec, JobView, MILLI, Terminal};

use super::list::exit_code as job_code;
use super::submit;
use crate::args::{Forward, Run, Shell, time_limit};
use crate::console::write_output;
use crate::console::{note, note_in_raw_mode};
use crate::context::Context;
use crate::failure::{Failure, Outcome, exit};
use crate::step::enclosing::Holds;
use crate::step::guard::{Guard, Guarded};
use crate::step::ranks::{Share, Step, exit_code};
use crate::step::{forward as ports, outage, terminal};

/// Set for the command of an allocation.
const ALLOCATION: &str = "BERTH_ALLOCATION";
/// How often a job that waits is looked at, and after which time it is told why it does.
const LOOK: Duration = Duration::from_millis(50);
const TELL_AFTER: Duration = Duration::from_secs(2);
/// Beginnings of names that a program's place decides, and not its caller.
const PLACED: [&str; 9] = [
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
pub(crate) async fn run(context: &Context, args: Run) -> Outcome {
    let own = std::env::var("BERTH_JOB_ID").ok();
    let own = own.filter(|_| {
        [ALLOCATION, ID_VARIABLE]
            .iter()
            .any(|name| std::env::var_os(name).is_some())
    });
    match args.job.clone().or(own) {
        Some(job) => in_job(context, &job, args).await,
        None if args.pty => at_terminal(context, args).await,
        None => submit::run(context, args).await,
    }
}

/// Starts programs on the workers of a job.
async fn in_job(context: &Context, id: &str, args: Run) -> Outcome {
    check_flags(&args)?;
    let client = context.client_in(id)?;
    if std::env::var("BERTH_JOB_ID").is_ok_and(|own| own == id) {
        outage::outlast(&client);
    }
    let time_limit_ms = args
        .time
        .as_deref()
        .map_or(Ok(0), time_limit)
        .map_err(|why| Failure::usage(format!("--time: {why}"), ""))?;
    let job = once_started(&client, find(&client, id).await?, None).await?;
    let attempt = running_attempt(&job)?;
    if args.pty {
        let begin = Begin {
            time_limit_ms,
            command: args.command,
            ..Begin::default()
        };
        return beside(context, &client, task_of(&job, attempt, 0), begin, true).await;
    }
    let workers = u32::try_from(attempt.tasks.len()).unwrap_or(u32::MAX);
    let ranks = args.workers.unwrap_or(workers);
    if ranks == 0 {
        return Err(Failure::usage("0 workers", "at least 1"));
    }
    let share = match args.overlap {
        true => None,
        false => Some(share(&job.spec, &args, ranks.div_ceil(workers.max(1)))?),
    };
    // Of another job only what it has itself.
    let is_inside = std::env::var("BERTH_JOB_ID").ok() == Some(job.id.to_string());
    if !is_inside {
        let mut spec = JobSpec::clone(&job.spec);
        spec.groups
            .iter_mut()
            .for_each(|group| group.command.clone_from(&args.command));
        super::environment::warn_of_missing([&spec]);
    }
    let env = std::env::vars().filter(|(name, _)| {
        let is_placed = PLACED.iter().any(|start| name.starts_with(start));
        is_inside && !is_placed && name != "RANK"
    });
    let work_dir = std::env::current_dir().ok().filter(|_| is_inside);
    let step = Step {
        job: job.id.0,
        attempt: attempt.epoch.0,
        workers,
        ranks,
        share,
        begin: Begin {
            command: args.command.clone(),
            env: env.collect(),
            work_dir: work_dir.map_or(String::new(), |dir| dir.display().to_string()),
            ..Begin::default()
        },
        time_limit_ms,
        holds: Holds::around(job.id.0),
        label: args.label,
    };
    step.run(context, &client).await
}

/// Refuses what only a job of its own can have.
fn check_flags(args: &Run) -> Result<(), Failure> {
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
            let what = format!(
                "--{flag} is for a new job, but this command starts a step in a running job"
            );
            Err(Failure::usage(
                what,
                "set it in that job's file, or use `berth submit`",
            ))
        })
}

/// What each of the programs has for itself, where so many share a worker.
fn share(spec: &JobSpec, args: &Run, each: u32) -> Result<Share, Failure> {
    let resources = spec.groups.first().map(|group| &group.resources);
    let of_gpus = resources.map_or(0, |r| if r.milligpu == 0 { 0 } else { r.devices() });
    // Ranks are equal, so the worker with the fewest GPUs decides.
    let fewest = spec
        .groups
        .first()
        .and_then(|group| spec.uneven_gpus(group)?.pop());
    let of_gpus = fewest.unwrap_or(of_gpus);
    // How many CPUs come with its GPUs depends on the node, so those are not counted.
    let counted = resources.filter(|r| !r.cpus_by_gpus);
    let of_millicpu = counted.map_or(0, |r| r.millicpu);
    let each = each.max(1);
    let wrong = |option: &str, text: &str, most: String| {
        let what = format!("--{option} {text}: its workers have {most}");
        Failure::usage(what, "ask for less, or add --overlap")
    };
    let gpus = match &args.gpus {
        None => of_gpus / each,
        Some(text) if text.contains('.') => {
            let what = format!("--gpus {text}: job steps take whole GPUs");
            return Err(Failure::usage(what, "add --overlap to share them"));
        }
        Some(text) => {
            let number = text.parse::<u32>().ok().filter(|gpus| *gpus <= of_gpus);
            number.ok_or_else(|| wrong("gpus", text, format!("{of_gpus} whole GPUs each")))?
        }
    };
    let millicpu = match &args.cpus {
        _ if counted.is_none() => 0,
        // CPUs go with the GPUs, so that programs on different GPUs run side by side.
        None if args.gpus.is_some() && of_gpus > 0 => {
            (of_millicpu / of_gpus * gpus).min(of_millicpu / each)
        }
        None => of_millicpu / each,
        Some(text) => {
            let milli = text.parse::<f64>().ok().map(|cpus| cpus * f64::from(MILLI));
            let fits = milli.filter(|milli| (0.0..=f64::from(of_millicpu)).contains(milli));
            let most = f64::from(of_millicpu) / f64::from(MILLI);
            #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
            fits.map(|milli| milli as u32)
                .ok_or_else(|| wrong("cpus", text, format!("{most} CPUs each")))?
        }
    };
    if gpus == 0 && of_gpus > 0 && args.gpus.is_none() {
        let what = format!("{each} processes on each worker, which has {of_gpus} GPUs");
        let hint = "start fewer with -n, or add --gpus 0 or --overlap";
        return Err(Failure::usage(what, hint));
    }
    Ok(Share {
        gpus,
        millicpu,
        of_gpus,
        of_millicpu,
    })
}

/// `berth shell`.
pub(crate) async fn shell(context: &Context, args: Shell) -> Outcome {
    let client = context.client()?;
    let job = client.with_tasks(find(&client, &args.id).await?).await?;
    let job = once_started(&client, job, Some(args.rank)).await?;
    let attempt = running_attempt(&job)?;
    let begin = Begin {
        command: args.command,
        ..Begin::default()
    };
    beside(
        context,
        &client,
        task_of(&job, attempt, args.rank),
        begin,
        false,
    )
    .await
}

/// Runs one program beside a task, at the terminal here if there is one.
pub(crate) async fn beside(
    context: &Context,
    client: &Client,
    to: AttachTo,
    mut begin: Begin,
    wants_terminal: bool,
) -> Outcome {
    let at_terminal = terminal::is_here() || wants_terminal;
    if at_terminal {
        begin.terminal = Some(terminal::size());
        begin.env.extend(term());
    }
    let step = StepOf {
        id: new_step_id(),
        start: true,
        ..StepOf::default()
    };
    let ended = converse(context, client, to, step, Some(begin), at_terminal).await?;
    Ok(tell(&ended))
}

/// The kind of terminal here.
fn term() -> BTreeMap<String, String> {
    let names = ["TERM", "COLORTERM"];
    let set = names
        .into_iter()
        .filter_map(|n| Some((n.to_owned(), std::env::var(n).ok()?)));
    set.collect()
}

fn tell(ended: &Ended) -> u8 {
    // A shell that ended with its last command's code says nothing more.
    if ended.code < 0 || ended.code == i32::from(exit::NOT_STARTED) || ended.code == 127 {
        note(&ended.reason);
    }
    exit_code(ended.code)
}

/// Types and prints until the program is over, or somebody leaves it.
async fn converse(
    context: &Context,
    client: &Client,
    to: AttachTo,
    step: StepOf,
    begin: Option<Begin>,
    at_terminal: bool,
) -> Result<Ended, Failure> {
    outage::outlast(client);
    let mut guard = Guard::start(context);
    guard.watch(&Guarded {
        job: to.job,
        attempt: to.attempt,
        hosts: vec![(to.rank, step.id.clone())],
        ..Guarded::default()
    });
    let (connection, handle) = StepConnection::new(to, step);
    if let Some(begin) = begin {
        let limit_ms = begin.time_limit_ms;
        handle.send(Request::Begin(Box::new(begin), limit_ms));
    }
    let serving = async {
        let ended = connection.run(client, write_output).await;
        guard.dismiss();
        ended
    };
    tokio::pin!(serving);
    // Until it begins, Ctrl-C ends the command here.
    let mut ready = handle.ready.clone();
    tokio::select! {
        ended = &mut serving => return Ok(ended?),
        _ = ready.wait_for(Option::is_some) => {}
    }
    let raw = at_terminal.then(terminal::Raw::begin).flatten();
    let is_raw = raw.is_some();
    let typing = terminal::type_on(handle.clone(), is_raw);
    let ended = tokio::select! {
        ended = &mut serving => Some(ended.map_err(Failure::from)),
        () = typing => None,
        failure = terminal::signal_on(handle) => Some(Err(failure)),
    };
    drop(raw);
    ended.unwrap_or_else(|| {
        let what = "disconnected; the remote command is being stopped";
        Err(Failure::local(what, ""))
    })
}

/// `berth run --pty`: a job that is a program at this terminal.
async fn at_terminal(context: &Context, args: Run) -> Outcome {
    if !terminal::is_here() {
        let hint = "drop --pty: output is shown and standard input is passed on without it";
        return Err(Failure::usage("--pty needs a terminal here", hint));
    }
    let client = context.client()?;
    let (mut spec, after) = submit::of_command(&client, args).await?;
    let (id, size) = (new_step_id(), terminal::size());
    let cells = |count: u32| u16::try_from(count).unwrap_or(u16::MAX);
    Arc::make_mut(spec.origin.get_or_insert_default()).terminal = Some(Terminal {
        step: id.clone(),
        rows: cells(size.rows),
        columns: cells(size.columns),
    });
    for (name, value) in term() {
        spec.env.entry(name).or_insert(value);
    }
    let job = submit::submit_command(&client, &spec, after).await?;
    note(&format!("job {job}"));
    let started = tokio::select! {
        started = starts(&client, job) => started?,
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
    let to = task_of(&started, attempt, 0);
    let ended = tokio::select! {
        ended = converse(context, &client, to, step, None, true) => ended,
        never = warn(&client, job, note_in_raw_mode) => match never {},
    };
    let last = tokio::time::timeout(TELL_AFTER, client.job(job)).await;
    if let Some(text) = last.ok().and_then(Result::ok).as_ref().and_then(warning) {
        note(&text);
    }
    Ok(exit_code(ended?.code))
}

/// Waits until a job runs or is over, and tells why it does not.
async fn starts(client: &Client, id: JobId) -> Result<JobView, Failure> {
    let (began, mut told) = (Instant::now(), String::new());
    loop {
        let job = client.job(id).await?;
        let phase = job.attempt.as_ref().map(|attempt| &attempt.phase);
        if job.state.is_final() || matches!(phase, Some(AttemptPhase::Running)) {
            return Ok(job);
        }
        if began.elapsed() > TELL_AFTER && told != job.reason_text {
            told.clone_from(&job.reason_text);
            note(&format!("job {id} waits: {told}"));
        }
        tokio::time::sleep(LOOK).await;
    }
}

fn dashboard(job: &JobView, attempt: &Attempt) -> Result<u16, Failure> {
    let number = job.spec.dashboard_port();
    let own = number.and_then(|number| attempt.ports.get(usize::from(number).checked_sub(1)?));
    own.copied().or(number).ok_or_else(|| {
        let what = format!("job {} does not say where its dashboard is", job.id);
        let hint = "give its port, or set `dashboard` in the job file";
        Failure::usage(what, hint)
    })
}

/// `berth forward`.
pub(crate) async fn forward(context: &Context, args: &Forward) -> Outcome {
    let client = context.client()?;
    let job = client.with_tasks(find(&client, &args.id).await?).await?;
    let attempt = running_attempt(&job)?;
    // The masters would say so only at the first connection.
    if is_hidden(&job) {
        let (id, owner) = (job.id, &job.spec.user);
        return Err(Failure::local(
            format!("job {id} is {owner}'s"),
            format!("ask {owner} or an admin"),
        ));
    }
    let there = match args.port {
        Some(port) => port.there,
        None => dashboard(&job, attempt)?,
    };
    let here = args.port.and_then(|port| port.here);
    // After a restart the job is elsewhere, and its dashboard may have another port.
    let target = async || {
        let job = client.job(job.id).await?;
        let attempt = running_attempt(&job)?;
        let there = args
            .port
            .map_or_else(|| dashboard(&job, attempt), |port| Ok(port.there))?;
        Ok(AttachTo {
            target: Some(Target::Port(there.into())),
            ..task_of(&job, attempt, args.rank)
        })
    };
    let listener = ports::listen(here.unwrap_or(there), here.is_some()).await?;
    let here = listener.local_addr()?;
    note(&format!(
        "port {there} of job {} is reachable at http://{here} until Ctrl-C",
        job.id
    ));
    tokio::select! {
        failure = ports::serve(&client, listener, &target) => Err(failure),
        _ = tokio::signal::ctrl_c() => Ok(0),
        Ok(_) = to_the_end(&client, job.id, None::<&mut Vec<u8>>, Whose::First) => {
            note(&format!("job {} has ended", job.id));
            Ok(0)
        }
    }
}
