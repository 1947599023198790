//! What `scontrol` changes: jobs, nodes, partitions and reservations.

use berth_client::{Client, Error};
use berth_frontend::reservation::{overlap_warnings, placed_jobs};
use berth_proto::v1::change_job_request::Change;
use berth_slurm::dependency::Dependencies;
use berth_slurm::options::Options;
use berth_slurm::settings::{JobSettings, Settings, abbreviates};
use berth_slurm::show::select::Selection;
use berth_slurm::values::{self, Named};
use berth_slurm::{Refusal, error_messages};
use berth_types::{
    Conditions, Dependency, HealthStage, JobId, JobState, NewTimeLimit, NodeState, NodeView, Window,
};

use super::super::host::Host;
use super::super::scancel::{jobs_of, own_id, selected};
use super::super::{Done, print, refuse};
use crate::console::{note, printable};

/// Does something to each job that these ids stand for, and tells what is refused.
async fn for_jobs(
    host: &Host,
    ids: &str,
    act: impl AsyncFn(&Client, JobId) -> Result<(), Error>,
) -> Done {
    let all = Named::all(ids)
        .map_err(|id| Refusal::bare(format!("{} for job {id}", error_messages::UNKNOWN)))?;
    if all.is_empty() {
        return refuse("no job is named");
    }
    for_named(host, all, act).await
}

async fn for_named(
    host: &Host,
    all: Vec<Named>,
    act: impl AsyncFn(&Client, JobId) -> Result<(), Error>,
) -> Done {
    let mut code = 0;
    for named in all {
        let client = host.client_in(own_id(host, &named))?;
        let done = async {
            for job in jobs_of(host, &client, &named).await? {
                act(&client, job).await?;
            }
            Ok(())
        };
        match done.await {
            Err(Error::Api(error)) => {
                if error.reason == "QUEUE_REFUSES" {
                    host.error(&error.message);
                }
                note(&printable(&format!(
                    "{} for job {named}",
                    error_messages::of_change(&error)
                )));
                code = 1;
            }
            done => done?,
        }
    }
    Ok(code)
}

/// Holds or releases jobs.
pub(super) async fn each(host: &Host, words: &[String], change: Change) -> Done {
    let user = host.context.user();
    let act = async |client: &Client, job| match client.change(job, change.clone(), &user).await {
        Err(Error::Api(error)) if error.reason == "JOB_NOT_HELD" => Ok(()),
        done => done.map(drop),
    };
    for_words(host, words, act).await
}

/// `requeue` and `requeuehold`. With `Incomplete`, jobs and elements that have succeeded are not meant.
pub(super) async fn requeue(host: &Host, words: &[String], hold: bool) -> Done {
    const DROPPED: &str = "a job's script is dropped when it ends: submit it again, with --array=INDICES for elements";
    if words
        .iter()
        .any(|word| word.to_lowercase().starts_with("state="))
    {
        return refuse("Berth has no State=SpecialExit: use `scontrol requeuehold` alone");
    }
    let skips_completed = words
        .first()
        .is_some_and(|word| abbreviates(word, "incomplete", 3));
    let user = host.context.user();
    let act = async |client: &Client, id| {
        // Before the change, which may stop the caller.
        let job = client.job(id).await?;
        if skips_completed && job.state == JobState::Completed {
            return Ok(());
        }
        let ended = job.array.map_or(0, |array| {
            let completed = if skips_completed { 0 } else { array.completed };
            completed + array.failed + array.cancelled + array.timed_out
        });
        if job.state.is_final() {
            host.error(DROPPED);
        } else if ended > 0 {
            host.warn(&[format!(
                "the ended elements of job {id} ({ended}) are not requeued; {DROPPED}"
            )]);
        }
        client
            .change(id, berth_client::change::requeue(hold), &user)
            .await
            .map(drop)
    };
    for_words(host, &words[usize::from(skips_completed)..], act).await
}

/// The jobs are named by their ids, or as `JobName=NAME`.
async fn for_words(
    host: &Host,
    words: &[String],
    act: impl AsyncFn(&Client, JobId) -> Result<(), Error>,
) -> Done {
    let pairs = Vec::from_iter(
        words
            .iter()
            .map(|word| word.split_once('=').unwrap_or(("", word))),
    );
    match pairs[..] {
        [(key, name)] if abbreviates(key, "jobname", 4) || abbreviates(key, "name", 4) => {
            for_named(host, called(host, name).await?, act).await
        }
        _ => {
            for_jobs(
                host,
                &Vec::from_iter(pairs.iter().map(|(_, id)| *id)).join(","),
                act,
            )
            .await
        }
    }
}

/// The caller's jobs of this name that are not over; an array as a whole.
async fn called(host: &Host, name: &str) -> Done<Vec<Named>> {
    let options = &Options::default().with("name", name).with("me", "");
    let selection = Selection::of(options, "", &host.site(options, &[]))?;
    let mut all = selected(host, &selection, options, false).await?;
    all.iter_mut().for_each(|own| own.elements = None);
    Ok(all)
}

pub(super) async fn update(host: &Host, words: &[String], is_new: bool) -> Done {
    let mut settings = crate::nodes::in_settings(host, Settings::of(words)?).await?;
    if let Some(ids) = settings.take("jobid", 3) {
        let mut wanted = settings.job(&host.site(&Options::default(), &[]))?;
        if ids.contains('+')
            && wanted
                .update
                .revision
                .as_ref()
                .is_some_and(|revision| revision.queue.is_some())
        {
            return refuse(
                "the components of a heterogeneous job move together: name the job without `+`, or submit it again",
            );
        }
        if ids.contains('+') {
            host.warn(&["the update applies to all components of the job".to_owned()]);
        }
        if let Some(after) = &wanted.after {
            wanted.update.revision.get_or_insert_default().after =
                Some(looked_up(host, after).await?);
        }
        let user = host.context.user();
        return for_jobs(host, &ids, async |client, job| {
            update_job(client, job, &wanted, &user).await
        })
        .await;
    }
    let client = host.client()?;
    if let Some(name) = settings
        .take("reservationname", 3)
        .or(settings.take("reservations", 12))
    {
        return reserve(host, &client, name, settings, is_new).await;
    }
    if let Some(name) = settings.take("partitionname", 3) {
        return super::partitions::update(&client, &name, settings, is_new).await;
    }
    match settings.take("nodename", 4).filter(|_| !is_new) {
        Some(names) => update_nodes(&client, &names, settings).await,
        None => refuse(
            "No valid entity in update command: name a JobId, NodeName, PartitionName or ReservationName",
        ),
    }
}

async fn looked_up(host: &Host, after: &Dependencies) -> Done<Conditions> {
    let (client, mut jobs) = (host.client()?, Vec::new());
    for (named, when) in &after.jobs {
        let ids = jobs_of(host, &client, named).await?;
        jobs.extend(ids.into_iter().map(|job| Dependency { job, when: *when }));
    }
    Ok(Conditions {
        jobs,
        one_of: after.one_of,
        delay_ms: after.delay_ms,
    })
}

async fn update_job(
    client: &Client,
    job: JobId,
    settings: &JobSettings,
    user: &str,
) -> Result<(), Error> {
    let mut update = settings.update.clone();
    update.time_limit_ms = match settings.time_limit {
        None => None,
        Some(NewTimeLimit::Whole(ms)) => Some(ms),
        Some(limit) => limit
            .after(client.job(job).await?.spec.time_limit_ms)
            .or(Some(0)),
    };
    client.change(job, (&update).into(), user).await.map(drop)
}

async fn update_nodes(client: &Client, names: &str, mut settings: Settings) -> Done {
    let mut names =
        values::nodes(names).ok_or_else(|| Refusal::new(format!("Invalid hostlist: {names}")))?;
    let (state, reason) = (
        settings.take("state", 1).unwrap_or_default().to_lowercase(),
        settings.take("reason", 1),
    );
    settings.finish("a node's State and Reason; the rest is in its agent's configuration")?;
    let nodes = client.nodes().await?;
    crate::nodes::rename(&nodes, &mut names);
    for name in &names {
        let is_quarantined = nodes.iter().any(|node| {
            node.spec.name == *name
                && node
                    .health
                    .iter()
                    .any(|own| own.gpu.is_none() && own.stage == HealthStage::Quarantined)
        });
        match (state.as_str(), &reason) {
            ("drain" | "down" | "fail", None) => {
                return Err(Refusal::bare(
                    "You must specify a reason when DOWNING or DRAINING a node. Request denied",
                )
                .into());
            }
            ("drain" | "down" | "fail", Some(reason)) => {
                client.drain(name, reason, state == "down").await?
            }
            ("resume", _) if is_quarantined => client.put_back(name, None).await?,
            ("resume" | "undrain" | "idle", _) => {
                let said = client.undrain(name).await?;
                let is_drained =
                    |node: &NodeView| node.spec.name == *name && node.state == NodeState::Draining;
                if client.nodes().await?.iter().any(is_drained) {
                    note(&printable(&said));
                }
                said
            }
            _ => return refuse("a node's State is set to DRAIN, DOWN, RESUME or UNDRAIN"),
        };
    }
    Ok(0)
}

async fn reserve(
    host: &Host,
    client: &Client,
    name: String,
    settings: Settings,
    is_new: bool,
) -> Done {
    let all = client.reservations().await?;
    let mut window = match (all.iter().find(|own| own.name == name), is_new) {
        (Some(known), false) => known.clone(),
        (None, true) => Window {
            name,
            ..Window::default()
        },
        (Some(_), true) => {
            return Err(Refusal::bare(
                "Error creating the reservation: Duplicate reservation name",
            )
            .into());
        }
        (None, false) => {
            return Err(Refusal::bare(
                "Error updating the reservation: Requested reservation is invalid",
            )
            .into());
        }
    };
    let jobs = placed_jobs(client).await?;
    if let Some(count) = settings.reservation(&mut window, &host.site(&Options::default(), &[]))? {
        let kept = window.keep_nodes(count, &client.nodes().await?, &jobs, &all);
        kept.map_err(|fault| Refusal::new(fault.to_string()))?;
    }
    if window.name.is_empty() {
        let whose = window
            .users
            .iter()
            .chain(&window.accounts)
            .next()
            .map_or("resv", String::as_str);
        let mut names = (1..=all.len() + 1).map(|number| format!("{whose}_{number}"));
        window.name = names
            .find(|name| all.iter().all(|own| own.name != *name))
            .unwrap_or_default();
    }
    client.set_reservation(&window).await?;
    host.warn(&overlap_warnings(&window, &jobs));
    print(&if is_new {
        format!("Reservation created: {}\n", window.name)
    } else {
        "Reservation updated.\n".to_owned()
    })?;
    Ok(0)
}

pub(super) async fn delete(host: &Host, words: &[String]) -> Done {
    let (mut settings, client) = (Settings::of(words)?, host.client()?);
    match (
        settings.take("reservationname", 3),
        settings.take("partitionname", 3),
    ) {
        (Some(name), _) => client.delete_reservation(&name).await?,
        (_, Some(name)) => return super::partitions::delete(&client, &name).await,
        _ => return refuse("only a ReservationName or a PartitionName can be deleted"),
    };
    Ok(0)
}
