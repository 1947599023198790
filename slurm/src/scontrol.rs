//! `scontrol`: its keywords, and what it shows. [`change`] has what it changes.

mod change;
mod partitions;
mod processes;

use std::io::{IsTerminal, Write};
use std::path::Path;

use berth_slurm::commands::SCONTROL;
use berth_slurm::options::Options;
use berth_slurm::settings::abbreviates;
use berth_slurm::show::rows::{Row, rows};
use berth_slurm::show::select::Selection;
use berth_slurm::show::squeue::MIN_JOB_AGE_MS;
use berth_slurm::show::{json, scontrol};
use berth_slurm::{Refusal, VERSION, error_messages, script, values};
use berth_types::slurm_job::SCRIPT_FILE;
use berth_types::{ErrorKind, JobState, hostlist};

use super::host::Host;
use super::{Done, Stop, print, query, read, refuse};
use crate::failure::Failure;
use crate::show::time::now_ms;

/// Keywords that are refused, and what to do instead.
const INSTEAD: [(&str, &str); 7] = [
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

pub(super) async fn run(host: &Host, words: &[String]) -> Done {
    let (options, words) = read(&SCONTROL, words)?;
    if options.has("uid") {
        return refuse("Berth has no --uid: commands run with your own rights");
    }
    if let Some((word, rest)) = words.split_first() {
        return match carry_out(host, word, rest, &options).await {
            Err(Stop::Refused(refusal)) if refusal.is_bare && options.has("quiet") => {
                Ok(refusal.code)
            }
            Err(Stop::Failed(Failure::Api(error))) if error.kind == ErrorKind::PermissionDenied => {
                refuse(format!(
                    "{}\nAccess/permission denied",
                    crate::described(&Failure::Api(error))
                ))
            }
            done => done,
        };
    }
    read_commands(host, options).await
}

/// Commands from standard input. At a terminal there is a prompt, and an error does not end the session.
async fn read_commands(host: &Host, mut options: Options) -> Done {
    let (mut code, is_terminal) = (0, std::io::stdin().is_terminal());
    let mut words = Vec::new();
    loop {
        print(if is_terminal { "scontrol: " } else { "" })?;
        let mut line = String::new();
        if std::io::stdin().read_line(&mut line)? == 0 {
            return Ok(code);
        }
        // `!!` repeats the last command.
        if line.trim() != "!!" {
            words = script::words(&line)?;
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
        match carry_out(host, word, rest, &options).await {
            Err(Stop::Refused(refusal)) if is_terminal => host.error(&refusal.text),
            done => code |= done?,
        }
    }
}

/// Returns when a job's tasks have started.
async fn wait_job(host: &Host, words: &[String]) -> Done {
    let named = words
        .first()
        .and_then(|id| values::Named::of(id))
        .ok_or_else(|| Refusal::new(error_messages::UNKNOWN))?;
    let id = super::scancel::own_id(host, &named);
    let client = host.client_in(id)?;
    loop {
        match client.job(id).await?.state {
            state if state.is_final() => return refuse(format!("Job {id} no longer running")),
            JobState::Pending | JobState::Starting => {
                tokio::time::sleep(std::time::Duration::from_millis(500)).await
            }
            _ => return Ok(0),
        }
    }
}

async fn completing(host: &Host) -> Done {
    let jobs = query::jobs(host, &Selection::default(), None, query::Detail::Outline).await?;
    for row in rows(&jobs, false)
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

async fn carry_out(host: &Host, word: &str, rest: &[String], options: &Options) -> Done {
    let is = |keyword: &str, least: usize| abbreviates(word, keyword, least);
    match () {
        () if is("show", 2) => print(&show(host, rest, options).await?).map(|()| 0),
        () if is("version", 4) => print(&format!("slurm {VERSION}\n")).map(|()| 0),
        () if is("ping", 3) => ping(host, options).await,
        () if is("requeue", 3) => change::requeue(host, rest, false).await,
        () if is("requeuehold", 8) => change::requeue(host, rest, true).await,
        () if is("uhold", 2) || is("holdu", 5) => {
            change::each(host, rest, berth_client::change::hold_for_owner()).await
        }
        () if is("hold", 4) => change::each(host, rest, berth_client::change::hold()).await,
        () if is("release", 3) => change::each(host, rest, berth_client::change::release()).await,
        () if is("update", 1) => change::update(host, rest, false).await,
        () if is("create", 2) => change::update(host, rest, true).await,
        () if is("delete", 3) => change::delete(host, rest).await,
        () if is("write", 5) => write_script(host, rest),
        () if is("wait_job", 2) => wait_job(host, rest).await,
        () if is("completing", 2) => completing(host).await,
        () if is("help", 2) => print(&SCONTROL.help()).map(|()| 0),
        () if is("listpids", 5) => processes::list(rest),
        () if is("pidinfo", 3) => processes::job_of(host, rest).await,
        () => match INSTEAD
            .iter()
            .find(|(keywords, _)| keywords.split(' ').any(|keyword| is(keyword, 3)))
        {
            Some((_, instead)) => refuse(format!("Berth has no `scontrol {word}`: {instead}")),
            None => Err(Refusal::bare(format!("invalid keyword: {word}")).into()),
        },
    }
}

/// Masters never show a script, so this has it only where it runs.
fn write_script(host: &Host, words: &[String]) -> Done {
    let [what, id, file @ ..] = words else {
        return refuse("Berth writes a `batch_script JOB [FILE]`, and no configuration");
    };
    let element = host
        .variable("SLURM_ARRAY_JOB_ID")
        .zip(host.variable("SLURM_ARRAY_TASK_ID"));
    let is_own = host.variable("BERTH_JOB_ID").as_ref() == Some(id)
        || element.is_some_and(|(array, index)| *id == array || *id == format!("{array}_{index}"));
    let dir = host
        .variable("BERTH_TASK_DIR")
        .filter(|_| is_own && abbreviates(what, "batch_script", 5));
    let Some(Ok(text)) = dir.map(|dir| std::fs::read(Path::new(&dir).join(SCRIPT_FILE))) else {
        return refuse(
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

async fn ping(host: &Host, options: &Options) -> Done {
    let masters = host.context.address()?.masters;
    let name = masters
        .first()
        .and_then(|own| own.rsplit_once(':'))
        .map_or("", |(name, _)| name);
    let is_up = host.any_client()?.queues().await.is_ok();
    let state = if is_up { "UP" } else { "DOWN" };
    let record = serde_json::json!({"hostname": name, "pinged": state, "responding": is_up});
    print(&match options.has("json") {
        true => json::answer("pings", vec![record], &host.site(options, &[])),
        false => format!("Slurmctld(primary) at {name} is {state}\n"),
    })?;
    Ok(u8::from(!is_up))
}

async fn show(host: &Host, words: &[String], options: &Options) -> Done<String> {
    let Some((first, rest)) = words.split_first() else {
        return Err(Refusal::bare("too few arguments for keyword:show").into());
    };
    let (entity, named) = first.split_once('=').map_or_else(
        || (&**first, rest.join(",")),
        |(entity, named)| (entity, named.to_owned()),
    );
    let is = |keyword: &str, least: usize| abbreviates(entity, keyword, least);
    let site = host.site(options, &[]);
    if is("hostnames", 5) || is("hostlistsorted", 5) {
        return hosts(host, entity, &named);
    } else if is("config", 1) {
        let (config, nodes) = crate::accounting::config_if_reachable(host).await;
        return Ok(scontrol::config(&site, config.as_ref(), &nodes));
    } else if is("jobs", 1) || is("jobid", 1) || is("steps", 2) {
        return jobs(host, &named, is("steps", 2), options).await;
    } else if is("licenses", 3) && options.has("json") {
        return Ok(json::answer("licenses", Vec::new(), &site));
    } else if let Some(answer) = scontrol::of_nothing(entity) {
        return Ok(answer?.to_owned());
    } else if !(is("nodes", 1)
        || is("nodename", 1)
        || is("partitions", 1)
        || is("partitionname", 1)
        || is("reservations", 1)
        || is("reservationname", 1))
    {
        return Err(Refusal::bare(format!("invalid entity:{entity} for keyword:show ")).into());
    }
    let (cluster, mut names) = (
        query::cluster(host).await?,
        values::nodes(&named).ok_or_else(|| Refusal::new(format!("Invalid hostlist: {named}")))?,
    );
    if options.has("verbose") && !options.has("json") {
        print(&format!("last_update_time={}\n", site.time(cluster.now_ms)))?;
    }
    super::nodes::rename(&cluster.nodes, &mut names);
    Ok(
        match (entity.to_lowercase().chars().next(), options.has("json")) {
            (Some('n'), true) => json::answer("nodes", json::nodes(&cluster, &names)?, &site),
            (Some('n'), false) => scontrol::nodes(&cluster, &names, options, &site)?,
            (Some('p'), true) => {
                json::answer("partitions", json::partitions(&cluster, &names)?, &site)
            }
            (Some('p'), false) => scontrol::partitions(&cluster, &names, options)?,
            (_, true) => json::answer("reservations", json::reservations(&cluster, &names)?, &site),
            (_, false) => scontrol::reservations(&cluster, &names, options, &site)?,
        },
    )
}

fn hosts(host: &Host, entity: &str, named: &str) -> Done<String> {
    let list = match named {
        "" => host
            .variable("SLURM_JOB_NODELIST")
            .or_else(|| host.variable("SLURM_NODELIST"))
            .unwrap_or_default(),
        file if file.starts_with('/') => berth_host::read_small_text(file)?,
        list => list.to_owned(),
    };
    let names =
        values::nodes(&list).ok_or_else(|| Refusal::new(format!("Invalid hostlist: {list}")))?;
    let names = Vec::from_iter(names.iter().map(String::as_str));
    if names.is_empty() {
        host.error("host list is empty");
        return Ok(String::new());
    }
    Ok(match entity.to_lowercase() {
        own if own.starts_with("hostn") => names.join("\n"),
        own if own.starts_with("hostlists") => hostlist::fold(names),
        _ => hostlist::fold_in_order(&names),
    } + "\n")
}

async fn jobs(host: &Host, named: &str, steps: bool, options: &Options) -> Done<String> {
    let unknown = || {
        Refusal::bare(format!(
            "slurm_load_jobs error: {}",
            error_messages::UNKNOWN
        ))
    };
    let selection =
        Selection::of(options, named, &host.site(options, &[])).map_err(|_| unknown())?;
    let jobs = query::jobs(
        host,
        &selection,
        Some(now_ms() - MIN_JOB_AGE_MS),
        query::Detail::Steps,
    )
    .await?;
    let site = host.site(options, &jobs);
    let names_elements = selection.named.iter().any(|named| named.elements.is_some());
    let rows = Vec::from_iter(
        rows(&jobs, false)
            .into_iter()
            // Slurm keeps no record of elements that were cancelled while others still wait.
            .filter(|row| !row.is_given_up || row.job.state != JobState::Pending)
            .filter_map(|row| selection.narrowed(row, "", &site))
            // A caller who acts on the id of one element must not reach the whole array.
            .map(|row| Row {
                is_last: row.is_last && (row.is_over() || !names_elements),
                ..row
            }),
    );
    Ok(match () {
        () if rows.is_empty() && !named.is_empty() => return Err(unknown().into()),
        () if steps && options.has("json") => json::running_steps(&rows, &selection, &site),
        () if steps
            && selection.named.iter().any(|named| named.step.is_some())
            && berth_slurm::show::squeue::running_steps(&rows, &selection).is_empty() =>
        {
            return Err(Refusal::bare(format!("Job step {named} not found")).into());
        }
        () if steps => scontrol::steps(&rows, &selection, options, &site),
        () if options.has("json") => json::answer(
            "jobs",
            rows.iter().map(|row| json::job(row, &site)).collect(),
            &site,
        ),
        () => scontrol::jobs(&rows, options, &site),
    })
}
