//! What `scontrol` changes: jobs, nodes, partitions and reservations.

use berth_client::{Client, Error};
use berth_proto::v1::{self, change_job_request::Change};
use berth_slurm::options::Options;
use berth_slurm::settings::{JobUpdate, Settings};
use berth_slurm::values::{self, Named};
use berth_slurm::{Refusal, refusals};
use berth_types::{Amendment, HealthStage, JobId, Window};

use super::super::host::Host;
use super::super::scancel::{jobs_of, own_id};
use super::super::{Done, print, refuse};
use crate::console::{note, printable};

/// Does something to each job that these ids stand for, and tells what is refused.
async fn for_jobs(
    host: &Host,
    ids: &str,
    act: impl AsyncFn(&Client, JobId) -> Result<(), Error>,
) -> Done {
    let all = Named::all(ids)
        .map_err(|id| Refusal::bare(format!("{} for job {id}", refusals::UNKNOWN)))?;
    if all.is_empty() {
        return refuse("no job is named");
    }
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
                note(&printable(&format!(
                    "{} for job {}",
                    refusals::of_change(&error),
                    named.job
                )));
                code = 1;
            }
            done => done?,
        }
    }
    Ok(code)
}

pub(super) async fn each(host: &Host, words: &[String], change: Change) -> Done {
    let ids = words.iter().map(|word| {
        word.split_once('=')
            .filter(|(key, _)| key.to_lowercase().starts_with("job"))
            .map_or(&**word, |(_, id)| id)
    });
    let user = host.context.user();
    for_jobs(host, &Vec::from_iter(ids).join(","), async |client, job| {
        client.change(job, change.clone(), &user).await.map(drop)
    })
    .await
}

pub(super) async fn update(host: &Host, words: &[String], is_new: bool) -> Done {
    let mut settings = Settings::of(words)?;
    if let Some(ids) = settings.take("jobid", 3) {
        let (update, user) = (settings.job()?, host.context.user());
        return for_jobs(host, &ids, async |client, job| {
            update_job(client, job, &update, &user).await
        })
        .await;
    }
    let client = host.context.client()?;
    if let Some(name) = settings
        .take("reservationname", 3)
        .or(settings.take("reservations", 12))
    {
        return reserve(host, &client, name, settings, is_new).await;
    }
    if let Some(name) = settings.take("partitionname", 3) {
        client.set_queue(&name, &settings.partition()?).await?;
        return Ok(0);
    }
    match settings.take("nodename", 4).filter(|_| !is_new) {
        Some(names) => update_nodes(&client, &names, settings).await,
        None => refuse(
            "No valid entity in update command: name a JobId, NodeName, PartitionName or ReservationName",
        ),
    }
}

async fn update_job(
    client: &Client,
    job: JobId,
    update: &JobUpdate,
    user: &str,
) -> Result<(), Error> {
    if let Some((ms, sign)) = update.time_limit {
        let before_ms = if sign == 0 {
            0
        } else {
            client.job(job).await?.spec.time_limit_ms
        };
        let limit_ms = match sign {
            0 => ms,
            _ if before_ms == 0 => 0,
            1 => before_ms.saturating_add(ms),
            _ => before_ms.saturating_sub(ms).max(1),
        };
        client
            .change(job, Change::TimeLimitMs(limit_ms), user)
            .await?;
    }
    if let Some(most) = update.throttle {
        client.change(job, Change::Limit(most), user).await?;
    }
    if update.amendment != Amendment::default() {
        let Amendment {
            name,
            comment,
            priority,
        } = update.amendment.clone();
        client
            .change(
                job,
                Change::Amend(v1::Amendment {
                    name,
                    comment,
                    priority,
                }),
                user,
            )
            .await?;
    }
    Ok(())
}

async fn update_nodes(client: &Client, names: &str, mut settings: Settings) -> Done {
    let names =
        values::nodes(names).ok_or_else(|| Refusal::new(format!("Invalid hostlist: {names}")))?;
    let (state, reason) = (
        settings.take("state", 1).unwrap_or_default().to_lowercase(),
        settings.take("reason", 1),
    );
    settings.finish("a node's State and Reason; the rest is in its agent's configuration")?;
    let nodes = client.nodes().await?;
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
            ("resume" | "undrain" | "idle", _) => client.undrain(name).await?,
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
    settings.reservation(&mut window, &host.site(&Options::default(), &[]))?;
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
    print(&if is_new {
        format!("Reservation created: {}\n", window.name)
    } else {
        "Reservation updated.\n".to_owned()
    })?;
    Ok(0)
}

pub(super) async fn delete(host: &Host, words: &[String]) -> Done {
    let (mut settings, client) = (Settings::of(words)?, host.context.client()?);
    match (
        settings.take("reservationname", 3),
        settings.take("partitionname", 3),
    ) {
        (Some(name), _) => client.delete_reservation(&name).await?,
        (_, Some(name)) => client.delete_queue(&name).await?,
        _ => return refuse("name a ReservationName or a PartitionName"),
    };
    Ok(0)
}
