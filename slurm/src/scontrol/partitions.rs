//! `scontrol create`, `update` and `delete` of a partition.

use berth_client::Client;
use berth_slurm::Refusal;
use berth_slurm::settings::Settings;
use berth_types::{DEFAULT_QUEUE, QueueState, SiteConfig};

use crate::accounting::change_config;
use crate::{Done, refuse};

fn invalid_name(start: &str) -> Done<()> {
    Err(Refusal::bare(format!("{start}: Invalid partition name specified")).into())
}

fn check_name(exists: bool, is_new: bool) -> Done<()> {
    match (exists, is_new) {
        (true, true) => invalid_name("Error creating the partition"),
        (false, false) => invalid_name("slurm_update error"),
        _ => Ok(()),
    }
}

/// Otherwise jobs that name no partition would get all nodes.
fn close_default(config: &mut SiteConfig) {
    config
        .queues
        .entry(DEFAULT_QUEUE.to_owned())
        .or_default()
        .terms
        .state = QueueState::Closed;
}

pub(super) async fn update(client: &Client, name: &str, settings: Settings, is_new: bool) -> Done {
    let change = |config: &mut SiteConfig| -> Done<()> {
        check_name(
            name == DEFAULT_QUEUE || config.queues.contains_key(name),
            is_new,
        )?;
        let terms = &mut config.queues.entry(name.to_owned()).or_default().terms;
        let was_default = terms.is_default;
        terms.admins_raise |= is_new;
        settings.clone().partition(terms)?;
        if terms.is_default {
            (config.queues.iter_mut())
                .for_each(|(other, queue)| queue.terms.is_default = other == name);
        } else if was_default {
            close_default(config);
        }
        Ok(())
    };
    if change_config(client, change).await?.is_some() {
        return Ok(0);
    }
    let known = client
        .queues()
        .await?
        .into_iter()
        .find(|queue| queue.name == name);
    check_name(known.is_some(), is_new)?;
    let before = known.unwrap_or_default().terms;
    let mut after = before.clone();
    settings.partition(&mut after)?;
    let change = berth_slurm::partition::basic_change(&after);
    if before.with(&change) != after {
        return refuse("these masters do not know this setting: upgrade all of them first");
    }
    client.set_queue(name, &change).await?;
    Ok(0)
}

pub(super) async fn delete(client: &Client, name: &str) -> Done {
    let queues = client.queues().await?;
    let Some(queue) = queues.iter().find(|queue| queue.name == name) else {
        return invalid_name(&format!("delete_partition PartitionName={name}")).map(|()| 1);
    };
    if queue.terms.is_default && name != DEFAULT_QUEUE {
        let change = |config: &mut SiteConfig| -> Done<()> {
            close_default(config);
            Ok(())
        };
        change_config(client, change).await?;
    }
    client.delete_queue(name).await?;
    Ok(0)
}
