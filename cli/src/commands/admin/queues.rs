//! Queues: list them, set and drop their rules.

use berth_frontend::reservation::{overlap_warnings, placed_jobs};
use berth_job::site::Entry;
use berth_types::{SiteConfig, Window};
use serde_json::json;

use super::site;
use crate::args::{QueueAction, QueueSet, ReservationAction};
use crate::console::{note, printable};
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::queue;
use berth_frontend::values::nodes_in;

/// `berth queues`.
pub(crate) async fn list(context: &Context) -> Outcome {
    let queues = context.client()?.queues().await?;
    let view = queue::list(&context.screen, &queues);
    context.screen.print(&view)?;
    Ok(0)
}

/// `berth queue …`.
pub(crate) async fn run(context: &Context, action: QueueAction) -> Outcome {
    let client = context.client()?;
    let (name, text) = match action {
        QueueAction::List => return list(context).await,
        QueueAction::Set(set) if !set.settings.given().is_empty() => {
            let changes = site::edit(context, &mut |config| set_in(config, &set)).await?;
            (set.name, changes.text.trim_end().to_owned())
        }
        QueueAction::Set(set) => {
            let change = set.change();
            let text = client.set_queue(&set.name, &change).await?;
            site::about_accounts(&client, "this queue", &change.accounts.unwrap_or_default()).await;
            (set.name, text)
        }
        QueueAction::Delete { name } => {
            let text = client.delete_queue(&name).await?;
            (name, text)
        }
    };
    let value = json!({ "name": name, "text": text });
    context.screen.say(&text, value, &name)?;
    Ok(0)
}

fn set_in(config: &mut SiteConfig, set: &QueueSet) -> Result<(), Failure> {
    if set.default == Some(true) {
        config
            .queues
            .values_mut()
            .for_each(|queue| queue.terms.is_default = false);
    }
    let (queue, change) = (
        config.queues.entry(set.name.clone()).or_default(),
        set.change(),
    );
    (queue.rules, queue.terms) = (queue.rules.with(&change), queue.terms.clone().with(&change));
    queue.set(&set.settings.given()).map_err(site::bad_flag)
}

/// `berth reservations`.
pub(crate) async fn reservations(context: &Context) -> Outcome {
    let windows = context.client()?.reservations().await?;
    context
        .screen
        .print(&queue::reservations(&context.screen, &windows))?;
    Ok(0)
}

/// `berth reservation …`.
pub(crate) async fn reserve(context: &Context, action: ReservationAction) -> Outcome {
    let client = context.client()?;
    let (text, name) = match action {
        ReservationAction::Delete { name } => (client.delete_reservation(&name).await?, name),
        ReservationAction::Set(set) => {
            let nodes = nodes_in(&client, set.nodes.as_slice()).await?;
            if nodes.is_empty() && set.nodes.is_some() {
                return Err(Failure::usage(
                    "--nodes names no node",
                    "name some, or use --all-nodes",
                ));
            }
            let [duration_ms, repeat_ms] = [set.duration, set.repeat.unwrap_or_default()]
                .map(|span| u64::try_from(span.as_millis()).unwrap_or(u64::MAX));
            let mut window = Window {
                name: set.name,
                from_ms: set.start,
                until_ms: set.start.saturating_add(duration_ms),
                nodes,
                users: set.users,
                accounts: set.accounts,
                maintenance: set.maintenance,
                repeat_ms,
            };
            let jobs = placed_jobs(&client).await?;
            if let Some(count) = set.count {
                let kept = window.keep_nodes(
                    count,
                    &client.nodes().await?,
                    &jobs,
                    &client.reservations().await?,
                );
                kept.map_err(|fault| {
                    Failure::usage(format!("--count: {}", fault.what), fault.hint)
                })?;
            }
            let text = client.set_reservation(&window).await?;
            for warning in overlap_warnings(&window, &jobs) {
                note(&format!("warning: {}", printable(&warning)));
            }
            site::about_accounts(&client, "this reservation", &window.accounts).await;
            (text, window.name)
        }
    };
    context
        .screen
        .say(&text, json!({ "name": name, "text": text }), &name)?;
    Ok(0)
}
