//! `scancel`.

use berth_client::{Client, Error};
use berth_proto::v1::Signal;
use berth_proto::v1::change_job_request::{Change, Elements};
use berth_slurm::commands::SCANCEL;
use berth_slurm::options::Options;
use berth_slurm::show::rows::{Row, rows};
use berth_slurm::show::select::Selection;
use berth_slurm::values::{self, Named};
use berth_slurm::{Refusal, refusals};
use berth_types::script::SCRIPT_STEP;
use berth_types::{ErrorKind, JobId, Recipients};

use super::host::Host;
use super::{Done, look, read, refuse};

const KILL: u8 = 9;
/// So many calls are under way at a time.
const AT_ONCE: usize = 64;

pub(super) async fn run(host: &Host, words: &[String]) -> Done {
    let (said, ids) = read(&SCANCEL, words)?;
    let names = "account batch full NAME:jobname partition qos state user wckey";
    let options = &SCANCEL
        .of_variables("SCANCEL_", names, &|name| host.variable(name))
        .then(&said);
    let signal = options
        .get("signal")
        .map(|name| {
            values::signal(name).ok_or_else(|| Refusal::bare(format!("Unknown job signal: {name}")))
        })
        .transpose()?;
    let site = host.site(options, &[]);
    let selection = Selection::of(options, &ids.join(" "), &site)?;
    if selection.is_empty() {
        return refuse("No job identification provided");
    }
    if (selection.named.iter()).any(|own| own.step.is_none() && own.component > Some(0)) {
        return refuse("the components of a job end together: name the job without `+`");
    }
    let is_by_id = Selection::of(options, "", &site)?.is_empty();
    let targets = match is_by_id {
        true => selection.named.clone(),
        false => {
            selected(
                host,
                &selection,
                options,
                signal.is_some_and(|number| number != KILL),
            )
            .await?
        }
    };
    let own = targets
        .iter()
        .map(|own| own_id(host, own))
        .reduce(|one, other| if one == other { one } else { JobId(0) });
    let (client, mut code) = (host.client_in(own.unwrap_or_default())?, 0);
    for some in targets.chunks(AT_ONCE) {
        let done = futures_util::future::join_all(
            some.iter()
                .map(|own| act(host, &client, own, signal, options)),
        )
        .await;
        for (named, done) in some.iter().zip(done) {
            let error = match done {
                Err(Error::Api(error)) => error,
                done => {
                    done?;
                    continue;
                }
            };
            let is_gone = error.kind == ErrorKind::NotFound || error.reason == "JOB_FINISHED";
            let is_expected = is_gone && (signal.is_none() || !is_by_id || options.has("quiet"));
            if !is_expected || options.has("verbose") {
                let why = refusals::of_change(&error)
                    .replace(refusals::OVER, "Job/step already completing or completed");
                host.error(&format!("Kill job error on job id {}: {why}", named.job));
            }
            code |= u8::from(!is_expected);
        }
    }
    Ok(code)
}

/// The job that this runs in, if `7_3` is that one.
pub(super) fn own_id(host: &Host, named: &Named) -> JobId {
    let is_own = |some: &berth_types::Indices| {
        host.variable("SLURM_ARRAY_JOB_ID") == Some(named.job.to_string())
            && host.variable("SLURM_ARRAY_TASK_ID") == Some(some.to_string())
    };
    let own = named
        .elements
        .as_ref()
        .filter(|some| is_own(some))
        .and_then(|_| host.variable("BERTH_JOB_ID")?.parse().ok());
    own.map_or(named.job, JobId)
}

/// The jobs that a name stands for; for elements, each.
pub(super) async fn jobs_of(
    host: &Host,
    client: &Client,
    named: &Named,
) -> Result<Vec<JobId>, Error> {
    let own = own_id(host, named);
    let Some(some) = named.elements.as_ref().filter(|_| own == named.job) else {
        return Ok(vec![own]);
    };
    let array = client.job(named.job).await?.spec.array.clone();
    let ids = array.iter().flat_map(|array| {
        some.iter()
            .filter_map(|index| array.indices.position(index))
    });
    let ids = Vec::from_iter(ids.map(|position| JobId(named.job.0 + 1 + u64::from(position))));
    match ids.is_empty() {
        true => Err(berth_types::ApiError::new(
            ErrorKind::NotFound,
            "JOB_NOT_FOUND",
            refusals::UNKNOWN,
            "",
        )
        .into()),
        false => Ok(ids),
    }
}

/// What waits in an array comes first, or it would start in the place of what runs.
pub(super) async fn selected(
    host: &Host,
    selection: &Selection,
    options: &Options,
    only_running: bool,
) -> Done<Vec<Named>> {
    let jobs = look::jobs(host, selection, None, look::Detail::Settings).await?;
    let site = host.site(options, &jobs);
    let is_live = |row: &Row<'_>| {
        !row.is_over()
            && row.component.unwrap_or(0) == 0
            && !(only_running && row.state() == "PENDING")
    };
    let mut rows = Vec::from_iter(rows(&jobs, false).into_iter().filter(is_live).filter_map(
        |row| {
            let state = row.state();
            selection.narrowed(row, state, &site)
        },
    ));
    rows.sort_by_key(|row| row.state() != "PENDING");
    Ok(rows
        .into_iter()
        .map(|row| Named {
            job: row.job.id,
            elements: row.rest,
            step: None,
            component: None,
        })
        .collect())
}

async fn act(
    host: &Host,
    client: &Client,
    named: &Named,
    signal: Option<u8>,
    options: &Options,
) -> Result<(), Error> {
    let user = host.context.user();
    let to = match named.step {
        Some(SCRIPT_STEP) => Recipients::Script,
        Some(number) => Recipients::Step(number),
        None if options.has("full") => Recipients::All,
        None if options.has("batch") => Recipients::Script,
        None => Recipients::Steps,
    };
    let number = signal.unwrap_or(KILL);
    if number != KILL || named.step.is_some() {
        for job in jobs_of(host, client, named).await? {
            client
                .change(job, Change::Signal(Signal::new(number, to)), &user)
                .await?;
        }
        return Ok(());
    }
    if options.has("verbose") {
        host.info(&format!("Terminating job {named}"));
    }
    match (&named.elements, own_id(host, named)) {
        (Some(some), array) if array == named.job => {
            let indices = some.ranges().iter().map(Into::into).collect();
            client
                .change(array, Change::Cancel(Elements { indices }), &user)
                .await
                .map(drop)
        }
        (_, job) => client.cancel(job, &user).await.map(drop),
    }
}
