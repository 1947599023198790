//! `scontrol`: keyword dispatch and the read-only subcommands. [`change`] has those that modify the cluster.

mod change;
mod partitions;
mod processes;

use std::io::{IsTerminal, Write};
use std::path::Path;

use berth_slurm::commands::SCONTROL;
use berth_slurm::options::SlurmOptions;
use berth_slurm::settings::abbreviates;
use berth_slurm::show::rows::{SlurmRow, job_rows};
use berth_slurm::show::select::JobSelection;
use berth_slurm::show::squeue::MIN_JOB_AGE_MS;
use berth_slurm::show::{json, scontrol};
use berth_slurm::{SlurmError, VERSION, error_messages, script, values};
use berth_types::slurm_job::SCRIPT_FILE;
use berth_types::{ErrorKind, JobState, hostlist};

use super::host::CommandHost;
use super::{EarlyExit, SlurmResult, fail, parse_args, print, query};
use crate::failure::CliError;
use crate::show::time::now_ms;

/// Keywords that are refused, and what to do instead.
const UNSUPPORTED_KEYWORDS: [(&str, &str); 7] = [
    (
        "suspend resume",
        "`scontrol requeuehold` frees a job's nodes until its release",
    ),
    (
        "reconfigure setdebug setdebugflags schedloglevel shutdown takeover abort",
        "masters and agents are services with their own configuration files",
    ),
    ("reboot cancel_reboot power", "see `berth node reboot`"),
    (
        "getaddrs errnumstr",
        "`berth jobs -o json` and `berth nodes -o json` have what is kept",
    ),
    (
        "listjobs liststeps",
        "see `squeue -s`, and `berth shell JOB`",
    ),
    ("top", "give your other jobs a Nice with `scontrol update`"),
    ("token notify", "see `berth token` and `berth notify`"),
];

pub(super) async fn run(host: &CommandHost, words: &[String]) -> SlurmResult {
    let (options, words) = parse_args(&SCONTROL, words)?;
    if options.has("uid") {
        return fail("Berth has no --uid: commands run with your own rights");
    }
    if let Some((word, rest)) = words.split_first() {
        return match dispatch(host, word, rest, &options).await {
            Err(EarlyExit::Slurm(error)) if error.is_bare && options.has("quiet") => {
                Ok(error.exit_code)
            }
            Err(EarlyExit::Berth(CliError::Api(error)))
                if error.kind == ErrorKind::PermissionDenied =>
            {
                fail(format!(
                    "{}\nAccess/permission denied",
                    crate::describe_failure(&CliError::Api(error))
                ))
            }
            result => result,
        };
    }
    read_commands(host, options).await
}

/// Runs commands from standard input. At a terminal there is a prompt, and an error does not end the session.
async fn read_commands(host: &CommandHost, mut options: SlurmOptions) -> SlurmResult {
    let mut code = 0;
    let is_terminal = std::io::stdin().is_terminal();
    let mut words = Vec::new();
    loop {
        print(if is_terminal { "scontrol: " } else { "" })?;
        let mut line = String::new();
        if std::io::stdin().read_line(&mut line)? == 0 {
            return Ok(code);
        }
        // `!!` repeats the last command.
        if line.trim() != "!!" {
            words = script::split_words(&line)?;
        }
        let Some((word, rest)) = words.split_first() else {
            continue;
        };
        let mut flags = ["all", "details", "hide", "oneliner", "quiet", "verbose"].into_iter();
        if ["quit", "exit"].contains(&word.as_str()) {
            return Ok(code);
        } else if let Some(flag) = flags.find(|flag| flag == word) {
            options = options.with(flag, "");
            continue;
        }
        match dispatch(host, word, rest, &options).await {
            Err(EarlyExit::Slurm(error)) if is_terminal => host.error(&error.text),
            result => code |= result?,
        }
    }
}

/// Returns when a job's tasks have started.
async fn wait_job(host: &CommandHost, words: &[String]) -> SlurmResult {
    let job_ref = words
        .first()
        .and_then(|id| values::SlurmJobRef::parse(id))
        .ok_or_else(|| SlurmError::new(error_messages::UNKNOWN_JOB))?;
    let id = super::scancel::resolve_current_job(host, &job_ref);
    let client = host.client_for_job(id)?;
    loop {
        match client.job(id).await?.state {
            state if state.is_final() => return fail(format!("Job {id} no longer running")),
            JobState::Pending | JobState::Starting => {
                tokio::time::sleep(std::time::Duration::from_millis(500)).await
            }
            _ => return Ok(0),
        }
    }
}

async fn show_completing(host: &CommandHost) -> SlurmResult {
    let jobs = query::fetch_jobs(
        host,
        &JobSelection::default(),
        None,
        query::DetailLevel::Outline,
    )
    .await?;
    for row in job_rows(&jobs, false)
        .iter()
        .filter(|row| row.state() == "COMPLETING")
    {
        print(&format!(
            "JobId={} Nodes(COMPLETING)={}\n",
            row.job.id,
            hostlist::fold(row.nodes())
        ))?;
    }
    Ok(0)
}

async fn dispatch(
    host: &CommandHost,
    word: &str,
    rest: &[String],
    options: &SlurmOptions,
) -> SlurmResult {
    let is = |keyword: &str, min_len: usize| abbreviates(word, keyword, min_len);
    match () {
        () if is("show", 2) => print(&show(host, rest, options).await?).map(|()| 0),
        () if is("version", 4) => print(&format!("slurm {VERSION}\n")).map(|()| 0),
        () if is("ping", 3) => ping(host, options).await,
        () if is("requeue", 3) => change::requeue(host, rest, false).await,
        () if is("requeuehold", 8) => change::requeue(host, rest, true).await,
        () if is("uhold", 2) || is("holdu", 5) => {
            change::hold_or_release(host, rest, berth_client::change::hold_for_owner()).await
        }
        () if is("hold", 4) => {
            change::hold_or_release(host, rest, berth_client::change::hold()).await
        }
        () if is("release", 3) => {
            change::hold_or_release(host, rest, berth_client::change::release()).await
        }
        () if is("update", 1) => change::update(host, rest, false).await,
        () if is("create", 2) => change::update(host, rest, true).await,
        () if is("delete", 3) => change::delete(host, rest).await,
        () if is("write", 5) => write_script(host, rest),
        () if is("wait_job", 2) => wait_job(host, rest).await,
        () if is("completing", 2) => show_completing(host).await,
        () if is("help", 2) => print(&SCONTROL.help()).map(|()| 0),
        () if is("listpids", 5) => processes::list_pids(rest),
        () if is("pidinfo", 3) => processes::pid_info(host, rest).await,
        () => match UNSUPPORTED_KEYWORDS
            .iter()
            .find(|(keywords, _)| keywords.split(' ').any(|keyword| is(keyword, 3)))
        {
            Some((_, hint)) => fail(format!("Berth has no `scontrol {word}`: {hint}")),
            None => Err(SlurmError::bare(format!("invalid keyword: {word}")).into()),
        },
    }
}

/// Runs `scontrol write batch_script`. Masters never disclose a script, so this works only inside the job itself.
fn write_script(host: &CommandHost, words: &[String]) -> SlurmResult {
    let [kind, id, file @ ..] = words else {
        return fail("Berth writes a `batch_script JOB [FILE]`, and no configuration");
    };
    let element = host
        .env_var("SLURM_ARRAY_JOB_ID")
        .zip(host.env_var("SLURM_ARRAY_TASK_ID"));
    let is_current = host.env_var("BERTH_JOB_ID").as_ref() == Some(id)
        || element.is_some_and(|(array, index)| *id == array || *id == format!("{array}_{index}"));
    let dir = host
        .env_var("BERTH_TASK_DIR")
        .filter(|_| is_current && abbreviates(kind, "batch_script", 5));
    let Some(Ok(text)) = dir.map(|dir| std::fs::read(Path::new(&dir).join(SCRIPT_FILE))) else {
        return fail(
            "masters do not disclose scripts: only the job itself can write its own, on its first node",
        );
    };
    match file
        .first()
        .cloned()
        .unwrap_or_else(|| format!("slurm-{id}.sh"))
    {
        file if file == "-" => std::io::stdout().write_all(&text)?,
        file => {
            std::fs::write(&file, text)?;
            print(&format!("batch script for job {id} written to {file}\n"))?;
        }
    }
    Ok(0)
}

async fn ping(host: &CommandHost, options: &SlurmOptions) -> SlurmResult {
    let masters = host.context.address()?.masters;
    let name = masters
        .first()
        .and_then(|master| master.rsplit_once(':'))
        .map_or("", |(name, _)| name);
    let is_up = host.any_client()?.queues().await.is_ok();
    let state = if is_up { "UP" } else { "DOWN" };
    let record = serde_json::json!({"hostname": name, "pinged": state, "responding": is_up});
    print(&if options.has("json") {
        json::response("pings", vec![record], &host.display_context(options, &[]))
    } else {
        format!("Slurmctld(primary) at {name} is {state}\n")
    })?;
    Ok(u8::from(!is_up))
}

async fn show(host: &CommandHost, words: &[String], options: &SlurmOptions) -> SlurmResult<String> {
    let Some((first, rest)) = words.split_first() else {
        return Err(SlurmError::bare("too few arguments for keyword:show").into());
    };
    let (entity, argument) = first.split_once('=').map_or_else(
        || (&**first, rest.join(",")),
        |(entity, argument)| (entity, argument.to_owned()),
    );
    let is = |keyword: &str, min_len: usize| abbreviates(entity, keyword, min_len);
    let display = host.display_context(options, &[]);
    if is("hostnames", 5) || is("hostlistsorted", 5) {
        return show_hosts(host, entity, &argument);
    } else if is("config", 1) {
        let (config, nodes) = crate::accounting::config_if_reachable(host).await;
        return Ok(scontrol::config(&display, config.as_ref(), &nodes));
    } else if is("jobs", 1) || is("jobid", 1) || is("steps", 2) {
        return show_jobs(host, &argument, is("steps", 2), options).await;
    } else if is("licenses", 3) && options.has("json") {
        return Ok(json::response("licenses", Vec::new(), &display));
    } else if let Some(text) = scontrol::unsupported_entity(entity) {
        return Ok(text?.to_owned());
    } else if !(is("nodes", 1)
        || is("nodename", 1)
        || is("partitions", 1)
        || is("partitionname", 1)
        || is("reservations", 1)
        || is("reservationname", 1))
    {
        return Err(SlurmError::bare(format!("invalid entity:{entity} for keyword:show ")).into());
    }
    let cluster = query::fetch_cluster(host).await?;
    let mut names = values::nodes(&argument)
        .ok_or_else(|| SlurmError::new(format!("Invalid hostlist: {argument}")))?;
    if options.has("verbose") && !options.has("json") {
        print(&format!(
            "last_update_time={}\n",
            display.format_time(cluster.now_ms)
        ))?;
    }
    super::nodes::replace_addresses(&cluster.nodes, &mut names);
    Ok(
        match (entity.to_lowercase().chars().next(), options.has("json")) {
            (Some('n'), true) => json::response("nodes", json::nodes(&cluster, &names)?, &display),
            (Some('n'), false) => scontrol::nodes(&cluster, &names, options, &display)?,
            (Some('p'), true) => {
                json::response("partitions", json::partitions(&cluster, &names)?, &display)
            }
            (Some('p'), false) => scontrol::partitions(&cluster, &names, options)?,
            (_, true) => json::response(
                "reservations",
                json::reservations(&cluster, &names)?,
                &display,
            ),
            (_, false) => scontrol::reservations(&cluster, &names, options, &display)?,
        },
    )
}

fn show_hosts(host: &CommandHost, entity: &str, argument: &str) -> SlurmResult<String> {
    let list = match argument {
        "" => host
            .env_var("SLURM_JOB_NODELIST")
            .or_else(|| host.env_var("SLURM_NODELIST"))
            .unwrap_or_default(),
        file if file.starts_with('/') => berth_host::read_small_text(file)?,
        list => list.to_owned(),
    };
    let names =
        values::nodes(&list).ok_or_else(|| SlurmError::new(format!("Invalid hostlist: {list}")))?;
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    if names.is_empty() {
        host.error("host list is empty");
        return Ok(String::new());
    }
    Ok(match entity.to_lowercase() {
        entity if entity.starts_with("hostn") => names.join("\n"),
        entity if entity.starts_with("hostlists") => hostlist::fold(names),
        _ => hostlist::fold_in_order(&names),
    } + "\n")
}

async fn show_jobs(
    host: &CommandHost,
    ids: &str,
    steps: bool,
    options: &SlurmOptions,
) -> SlurmResult<String> {
    let unknown = || {
        SlurmError::bare(format!(
            "slurm_load_jobs error: {}",
            error_messages::UNKNOWN_JOB
        ))
    };
    let selection = JobSelection::from_options(options, ids, &host.display_context(options, &[]))
        .map_err(|_| unknown())?;
    let jobs = query::fetch_jobs(
        host,
        &selection,
        Some(now_ms() - MIN_JOB_AGE_MS),
        query::DetailLevel::Steps,
    )
    .await?;
    let display = host.display_context(options, &jobs);
    let names_elements = selection
        .ids
        .iter()
        .any(|job_ref| job_ref.elements.is_some());
    let rows: Vec<_> = job_rows(&jobs, false)
        .into_iter()
        // Slurm keeps no record of elements that were cancelled while others still wait.
        .filter(|row| !row.is_cancelled || row.job.state != JobState::Pending)
        .filter_map(|row| selection.apply(row, "", &display))
        // A caller who acts on the id of one element must not reach the whole array.
        .map(|row| SlurmRow {
            is_last_element: row.is_last_element && (row.has_ended() || !names_elements),
            ..row
        })
        .collect();
    Ok(match () {
        () if rows.is_empty() && !ids.is_empty() => return Err(unknown().into()),
        () if steps && options.has("json") => json::running_steps(&rows, &selection, &display),
        () if steps
            && selection.ids.iter().any(|job_ref| job_ref.step.is_some())
            && berth_slurm::show::squeue::running_steps(&rows, &selection).is_empty() =>
        {
            return Err(SlurmError::bare(format!("Job step {ids} not found")).into());
        }
        () if steps => scontrol::steps(&rows, &selection, options, &display),
        () if options.has("json") => json::response(
            "jobs",
            rows.iter().map(|row| json::job(row, &display)).collect(),
            &display,
        ),
        () => scontrol::jobs(&rows, options, &display),
    })
}
