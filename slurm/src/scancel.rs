//! `scancel`.

use berth_client::{Client, Error};
use berth_proto::v1::Signal;
use berth_proto::v1::change_job_request::{Change, Elements};
use berth_slurm::commands::SCANCEL;
use berth_slurm::options::Options;
use berth_slurm::show::rows::{Row, rows};
use berth_slurm::show::select::Selection;
use berth_slurm::values::{self, Named};
use berth_slurm::{Refusal, error_messages};
use berth_types::slurm_job::SCRIPT_STEP;
use berth_types::{ErrorKind, JobId, Recipients};

use super::host::Host;
use super::{Done, query, read, refuse};

const KILL: u8 = 9;
/// So many calls are under way at a time.
const AT_ONCE: usize = 64;

pub(super) async fn run(host: &Host, words: &[String]) -> Done {
    let (said, ids) = read(&SCANCEL, words)?;
    let names =
        "account batch full interactive verbose NAME:jobname partition qos state user wckey";
    let options = SCANCEL
        .of_variables("SCANCEL_", names, &|name| host.variable(name))
        .then(&said);
    let options = &super::nodes::in_filter(host, options, "nodelist").await?;
    host.warn(&berth_slurm::warnings::of_options(options));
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
    if selection.named.iter().any(|named| named.job == JobId(0)) {
        return refuse("Invalid job id 0");
    }
    let (targets, mut code) = match is_by_id && !options.has("interactive") {
        true => (selection.named.clone(), 0),
        false => {
            filtered(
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
    let client = host.client_in(own.unwrap_or_default())?;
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
                let why = error_messages::of_change(&error).replace(
                    error_messages::OVER,
                    "Job/step already completing or completed",
                );
                host.error(&format!("Kill job error on job id {}: {why}", named.job));
            }
            code |= u8::from(!is_expected);
        }
    }
    Ok(code)
}

/// The jobs and steps that pass the filters and that `--interactive` has confirmed, and the exit code so far.
async fn filtered(
    host: &Host,
    selection: &Selection,
    options: &Options,
    only_running: bool,
) -> Done<(Vec<Named>, u8)> {
    let detail = if selection.named.is_empty() {
        query::Detail::Settings
    } else {
        query::Detail::Steps
    };
    let jobs = query::jobs(host, selection, None, detail).await?;
    let mut rows = live_rows(&jobs, selection, &host.site(options, &jobs), only_running);
    rows.retain(|row| row.account_state() != "CANCELLED");
    let (mut targets, mut code) = (Vec::new(), 0);
    if rows.is_empty() && options.has("verbose") {
        host.error("No active jobs match ALL job filters");
    }
    for named in selection
        .named
        .iter()
        .filter(|_| options.has("interactive"))
    {
        if !rows
            .iter()
            .any(|row| row.job.id == named.job || row.array_id() == Some(named.job))
        {
            host.error(&format!(
                "Kill job error on job id {named}: {}",
                error_messages::UNKNOWN
            ));
            code = 1;
        }
    }
    for row in &rows {
        let steps = match selection.means_all_of(row) {
            true => vec![None],
            false => row
                .steps()
                .filter(|step| selection.has_step(row, step))
                .map(|step| Some(step.number))
                .collect(),
        };
        for step in steps {
            if !options.has("interactive") || confirms(row, step)? {
                targets.push(Named {
                    step,
                    ..target(row)
                });
            }
        }
    }
    Ok((targets, code))
}

/// The end of the input means no.
fn confirms(row: &Row<'_>, step: Option<u32>) -> Done<bool> {
    let what = match step.filter(|number| *number != SCRIPT_STEP) {
        Some(number) => format!("step_id={}.{number}", row.id()),
        None => format!("job_id={}", row.id()),
    };
    let (name, queue) = (
        crate::console::printable(&row.job.spec.name),
        &row.job.spec.queue,
    );
    loop {
        super::print(&format!(
            "Cancel {what} name={name} partition={queue} [y/n]? "
        ))?;
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        match answer.chars().next() {
            Some('y' | 'Y') => return Ok(true),
            Some('n' | 'N') | None => return Ok(false),
            Some(_) => {}
        }
    }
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
            error_messages::UNKNOWN,
            "",
        )
        .into()),
        false => Ok(ids),
    }
}

/// The selected jobs that are not over.
pub(super) async fn selected(
    host: &Host,
    selection: &Selection,
    options: &Options,
    only_running: bool,
) -> Done<Vec<Named>> {
    let jobs = query::jobs(host, selection, None, query::Detail::Settings).await?;
    let rows = live_rows(&jobs, selection, &host.site(options, &jobs), only_running);
    Ok(rows.iter().map(target).collect())
}

/// What waits in an array comes first, or it would start in the place of what runs.
fn live_rows<'a>(
    jobs: &'a [berth_types::JobView],
    selection: &Selection,
    site: &berth_slurm::show::Site,
    only_running: bool,
) -> Vec<Row<'a>> {
    let is_live = |row: &Row<'_>| {
        !row.is_over()
            && row.component.unwrap_or(0) == 0
            && !(only_running && row.state() == "PENDING")
    };
    let mut rows = Vec::from_iter(rows(jobs, false).into_iter().filter(is_live).filter_map(
        |row| {
            let state = row.state();
            selection.narrowed(row, state, site)
        },
    ));
    rows.sort_by_key(|row| row.state() != "PENDING");
    rows
}

fn target(row: &Row<'_>) -> Named {
    Named {
        job: row.job.id,
        elements: row.rest.clone(),
        step: None,
        component: None,
    }
}

/// What `--verbose` says of a signal.
fn announcement(named: &Named, number: u8, to: Recipients) -> String {
    let whom = match to {
        Recipients::Step(step) => format!("step {named}.{step}"),
        Recipients::Script => format!("batch job {named}"),
        Recipients::All => format!("full job {named}"),
        Recipients::Steps => format!("job {named}"),
    };
    match number {
        KILL => format!("Terminating {whom}"),
        _ => format!("Signal {number} to {whom}"),
    }
}

/// Gives a job that has just started time for its steps, and warns if it runs none.
async fn await_steps(
    host: &Host,
    client: &Client,
    id: JobId,
    options: &Options,
) -> Result<(), Error> {
    let mut job = client.job(id).await?;
    if let Some(ms) = berth_slurm::signal::delay_ms(&job, crate::show::time::now_ms()) {
        tokio::time::sleep(std::time::Duration::from_millis(ms)).await;
        job = client.job(id).await?;
    }
    if !options.has("quiet") {
        host.warn(berth_slurm::signal::warning(&job).as_slice());
    }
    Ok(())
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
    if options.has("verbose") {
        host.info(&announcement(named, number, to));
    }
    if number != KILL || named.step.is_some() {
        for job in jobs_of(host, client, named).await? {
            if to == Recipients::Steps {
                await_steps(host, client, job, options).await?;
            }
            client
                .change(job, Change::Signal(Signal::new(number, to)), &user)
                .await?;
        }
        return Ok(());
    }
    // Masters take a second cancellation without complaint.
    if options.has("verbose") && client.job(own_id(host, named)).await?.state.is_final() {
        return Err(berth_types::ApiError::new(
            ErrorKind::FailedPrecondition,
            "JOB_FINISHED",
            error_messages::OVER,
            "",
        )
        .into());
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
