//! The commands that only look: `squeue`, `sinfo`, `sacct`, `sstat` and `sprio`.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_client::{Client, Error, Listing};
use berth_slurm::commands::{SACCT, SINFO, SPRIO, SQUEUE, SSTAT};
use berth_slurm::options::Options;
use berth_slurm::show::nodes::Cluster;
use berth_slurm::show::select::{Selection, state_names};
pub(super) use berth_slurm::show::squeue::Detail;
use berth_slurm::show::squeue::MIN_JOB_AGE_MS;
use berth_slurm::show::{self, json, rows::rows};
use berth_slurm::{Refusal, error_messages, verbose};
use berth_types::{ErrorKind, JobFilter, JobId, JobState, JobView, MAX_PAGE};

use super::host::Host;
use super::{Done, Stop, nodes, print, read, refuse};
use crate::show::time::now_ms;

/// So many jobs are asked for at a time.
const AT_ONCE: usize = 64;

/// The jobs that a selection may mean, with the elements of arrays; those that are over only if they ended since then.
pub(super) async fn jobs(
    host: &Host,
    selection: &Selection,
    since_ms: Option<u64>,
    detail: Detail,
) -> Done<Vec<JobView>> {
    Ok(listing(host, selection, since_ms, detail).await?.jobs)
}

async fn listing(
    host: &Host,
    selection: &Selection,
    since_ms: Option<u64>,
    detail: Detail,
) -> Done<Listing> {
    let filter = JobFilter {
        steps: detail == Detail::Steps,
        limit: MAX_PAGE,
        ..JobFilter::default()
    };
    if selection.named.is_empty() {
        // Over a period, a job may have been running that is not any more.
        let is_placed = since_ms.is_none() && selection.states == ["RUNNING"];
        let filter = JobFilter {
            states: if is_placed {
                JobState::PLACED.into()
            } else {
                Vec::new()
            },
            user: selection.only("UserName"),
            queue: selection.only("Partition"),
            name_prefix: selection.only("Name"),
            elements: true,
            briefs: detail == Detail::Brief,
            ..filter
        };
        return Ok(listed(&host.client()?, filter, since_ms, detail).await?);
    }
    let ids = Vec::from_iter(std::collections::BTreeSet::from_iter(
        selection.named.iter().map(|own| own.job),
    ));
    let client = if let [id] = ids[..] {
        host.client_in(id)?
    } else {
        host.client()?
    };
    let mut all = BTreeMap::new();
    for some in ids.chunks(AT_ONCE) {
        for found in futures_util::future::join_all(
            some.iter()
                .map(|id| with_elements(&client, *id, &filter, detail)),
        )
        .await
        {
            all.extend(found?.into_iter().map(|job| (job.id, job)));
        }
    }
    Ok(Listing {
        jobs: all.into_values().collect(),
        briefs: Vec::new(),
    })
}

/// Nothing for a job that is not known.
async fn with_elements(
    client: &Client,
    id: JobId,
    filter: &JobFilter,
    detail: Detail,
) -> Result<Vec<JobView>, Error> {
    let job = match client.job(id).await {
        Err(error) if error.is_refusal(ErrorKind::NotFound) => return Ok(Vec::new()),
        job => job?,
    };
    let mut all = Vec::new();
    if job.array.is_some() {
        all = listed(
            client,
            JobFilter {
                array: Some(id),
                ..filter.clone()
            },
            Some(0),
            detail,
        )
        .await?
        .jobs;
    }
    all.push(job);
    Ok(all)
}

/// One that ends meanwhile is in both parts of the list, and counts as over.
async fn listed(
    client: &Client,
    mut filter: JobFilter,
    since_ms: Option<u64>,
    detail: Detail,
) -> Result<Listing, Error> {
    (filter.finished, filter.ended_since_ms) = (since_ms.is_some(), since_ms.unwrap_or(0));
    let mut all = client.list_all(&filter, detail <= Detail::Outline).await?;
    let Listing { jobs, briefs } = &mut all;
    jobs.sort_by_cached_key(|job| (job.id, !job.state.is_final()));
    jobs.dedup_by_key(|job| job.id);
    briefs.retain(|brief| {
        jobs.binary_search_by_key(&brief.id, |job| job.id.0)
            .is_err()
    });
    Ok(all)
}

pub(super) async fn cluster(host: &Host) -> Done<Cluster> {
    let client = host.patient(host.any_client()?);
    let (nodes, queues, windows) =
        tokio::try_join!(client.nodes(), client.queues(), client.reservations())?;
    Ok(Cluster {
        nodes,
        queues,
        windows,
        now_ms: now_ms(),
    })
}

/// Answers the options that ask for the names of fields or states.
pub(super) fn helped(options: &Options, fields: &'static str) -> Done<()> {
    match options.last_of(&["helpformat", "helpFormat", "helpstate"]) {
        None => return Ok(()),
        Some(("helpstate", _)) => print(&(state_names().replace(',', "\n") + "\n"))?,
        Some(_) => print(&show::names(fields))?,
    }
    Err(Stop::Answered)
}

/// Prints once, or again and again for `--iterate`.
async fn repeat(host: &Host, options: &Options, text: impl AsyncFn() -> Done<String>) -> Done {
    let pause = options
        .number::<u64>("iterate")?
        .filter(|seconds| *seconds > 0);
    loop {
        let text = text().await?;
        if (options.has("long") || pause.is_some())
            && !options.has("noheader")
            && !options.has("json")
        {
            print(&host.site(options, &[]).date_line())?;
        }
        if options.has("clusters") && !options.has("noheader") && !options.has("json") {
            print(&format!(
                "CLUSTER: {}\n",
                berth_types::slurm_env::CLUSTER_NAME
            ))?;
        }
        print(&text)?;
        let Some(seconds) = pause else {
            return Ok(0);
        };
        print("\n")?;
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }
}

/// The ids that an option names, which may also stand behind it as a word.
fn ids(options: &Options, rest: &[String]) -> Done<String> {
    let named = [options.list("jobs"), options.list("steps")].concat();
    match rest {
        [word, ..] if !options.has("jobs") && !options.has("steps") => {
            refuse(format!("Unrecognized option: {word}"))
        }
        _ => Ok(Vec::from_iter(named.into_iter().chain(rest.iter().map(String::as_str))).join(",")),
    }
}

async fn squeue_options(host: &Host, said: &Options) -> Done<Options> {
    let names =
        "account array format FORMAT2:Format NAMES:name partition qos sort states USERS:user";
    let options = SQUEUE
        .of_variables("SQUEUE_", names, &|name| host.variable(name))
        .then(said);
    print(&verbose::settings(&SQUEUE, &options))?;
    nodes::existing(host, options).await
}

pub(super) async fn squeue(host: &Host, words: &[String]) -> Done {
    let (said, rest) = read(&SQUEUE, words)?;
    let options = &squeue_options(host, &said).await?;
    helped(options, show::squeue::FIELDS)?;
    let selection = Selection::of(options, &ids(options, &rest)?, &host.site(options, &[]))?;
    let detail = show::squeue::detail(options, &selection);
    let text = async || {
        let is_final = |state: &&str| !matches!(*state, "PENDING" | "RUNNING");
        let has_ended = selection.states.iter().any(is_final) || options.has("json");
        let Listing { jobs, briefs } = listing(
            host,
            &selection,
            has_ended.then(|| now_ms() - MIN_JOB_AGE_MS),
            detail,
        )
        .await?;
        let is_forgotten = |job: &JobView| {
            job.ended_ms
                .is_some_and(|ms| job.state.is_final() && ms + MIN_JOB_AGE_MS < now_ms())
        };
        if selection.named.len() == 1
            && jobs.iter().all(is_forgotten)
            && !options.has("only-job-state")
        {
            return Err(Refusal::bare(format!(
                "slurm_load_jobs error: {}",
                error_messages::UNKNOWN
            ))
            .into());
        }
        let site = host.site(options, &jobs);
        let mut shown = selection.clone();
        if shown.states.is_empty()
            && (options.has("json") || (options.has("only-job-state") && !shown.named.is_empty()))
        {
            shown.states = show::rows::STATES.map(|(long, _)| long).into();
        }
        let rows = rows(&jobs, options.has("array"));
        let selected = |rows| show::squeue::selected(rows, &shown, options, &site);
        let text = match () {
            () if options.has("json") && options.has("steps") => {
                json::running_steps(&selected(rows), &selection, &site)
            }
            () if options.has("json") => json::answer(
                "jobs",
                selected(rows)
                    .iter()
                    .map(|row| json::job(row, &site))
                    .collect(),
                &site,
            ),
            () if options.has("steps") => {
                show::squeue::steps(&selected(rows), &selection, options, &site)?
            }
            () => show::squeue::jobs(rows, &briefs, &shown, options, &site)?,
        };
        if !options.has("iterate") {
            // The process ends, which frees them much faster.
            std::mem::forget((jobs, briefs));
        }
        Ok(text)
    };
    repeat(host, options, text).await
}

pub(super) async fn sinfo(host: &Host, words: &[String]) -> Done {
    let options = SINFO
        .of_variables("SINFO_", "format partition sort", &|name| {
            host.variable(name)
        })
        .then(&read(&SINFO, words)?.0);
    let options = &nodes::in_filter(host, options, "nodes").await?;
    print(&verbose::settings(&SINFO, options))?;
    helped(options, show::sinfo::FIELDS)?;
    let text = async || {
        let (cluster, site) = (cluster(host).await?, host.site(options, &[]));
        Ok(match options.has("json") {
            true => json::answer("sinfo", json::summary(&cluster, options, &site)?, &site),
            false => show::sinfo::text(&cluster, options, &site)?,
        })
    };
    repeat(host, options, text).await
}

pub(super) async fn sacct(host: &Host, words: &[String]) -> Done {
    let (options, rest) = read(&SACCT, words)?;
    let mut options = nodes::in_filter(host, options, "nodelist").await?;
    helped(&options, show::sacct::FIELDS)?;
    if let Some(format) = host.variable("SACCT_FORMAT").filter(|_| {
        !["format", "brief", "long"]
            .iter()
            .any(|name| options.has(name))
    }) {
        options = options.with("format", &format);
    }
    let site = host.site(&options, &[]);
    let mut selection = Selection::of(&options, &ids(&options, &rest)?, &site)?;
    if selection.users.is_empty()
        && selection.named.is_empty()
        && !options.has("allusers")
        && site.user != "root"
    {
        selection.users.push(site.user.clone());
    }
    let (since_ms, until_ms) = show::sacct::window(&selection, &options, &site)?;
    let jobs = jobs(host, &selection, Some(since_ms), Detail::Steps).await?;
    let site = host.site(&options, &jobs);
    let rows = show::sacct::selected(
        rows(&jobs, options.has("array")),
        &selection,
        &options,
        &site,
    )?;
    host.warn(show::sacct::window_warning(&rows, &selection, &options, until_ms).as_slice());
    print(&match options.has("json") {
        true => json::answer(
            "jobs",
            rows.iter()
                .map(|row| json::record(row, &options, &site))
                .collect(),
            &site,
        ),
        false => show::sacct::text(&rows, &selection, &options, &site)?,
    })?;
    Ok(0)
}

pub(super) async fn sstat(host: &Host, words: &[String]) -> Done {
    let (options, rest) = read(&SSTAT, words)?;
    if options.has("pidformat") {
        host.warn(&["--pidformat is ignored: use `scontrol listpids` on the node".to_owned()]);
    }
    helped(&options, show::sacct::FIELDS)?;
    let selection = Selection::of(
        &options,
        &ids(&options.clone().with("jobs", ""), &rest)?,
        &host.site(&options, &[]),
    )?;
    if selection.named.is_empty() {
        return refuse("You didn't give me any jobs to stat.");
    }
    host.warn(show::sacct::usage_warning(&options).as_slice());
    let jobs = jobs(host, &selection, None, Detail::Steps).await?;
    print(&show::sacct::running(
        &rows(&jobs, false),
        &selection,
        &options,
        &host.site(&options, &jobs),
    )?)?;
    Ok(0)
}

pub(super) async fn sprio(host: &Host, words: &[String]) -> Done {
    let (options, rest) = read(&SPRIO, words)?;
    let selection = Selection::of(&options, &ids(&options, &rest)?, &host.site(&options, &[]))?;
    let jobs = jobs(host, &selection, None, Detail::Settings).await?;
    let site = host.site(&options, &jobs);
    print(&show::squeue::priorities(
        &show::squeue::selected(rows(&jobs, false), &selection, &options, &site),
        &options,
        &site,
    )?)?;
    Ok(0)
}
