//! What happened, and what happens.

use std::collections::BTreeMap;

use berth_client::Client;
use berth_client::events::{EventStream, first_since, kept_since_ms};
use berth_client::lookup::find;
use berth_types::{Event, JobId, MAX_PAGE, NodeId};

use crate::args::{Events, Since};
use crate::console::note;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::time::rfc3339;
use crate::show::{cluster, job_events};

/// `berth events`.
pub(crate) async fn show(context: &Context, args: &Events) -> Outcome {
    let client = context.client()?;
    let job = match &args.job {
        Some(id) => Some(find(&client, id).await?.id),
        None => None,
    };
    let mut printer = Printer {
        context,
        names: names(&client).await?,
    };
    let since = first(&client, args.since).await?;
    if !args.follow {
        pages(&client, &mut printer, since, job).await?;
        return Ok(0);
    }
    let mut stream = EventStream::new(if args.new { 0 } else { since }, job);
    loop {
        printer.print(&client, &stream.next(&client).await?).await?;
    }
}

/// The number of the first event that is wanted, at least 1.
async fn first(client: &Client, since: Since) -> Result<u64, Failure> {
    let at_ms = match since {
        Since::Number(number) => return Ok(number.max(1)),
        Since::At(at_ms) => at_ms,
        Since::Ago(ago) => {
            // This machine's clock may be off, and events carry the cluster's time.
            let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
            client.status().await?.time_ms.saturating_sub(ago_ms)
        }
    };
    if let Some(oldest_ms) = kept_since_ms(client)
        .await?
        .filter(|oldest_ms| *oldest_ms > at_ms)
    {
        note(&format!(
            "events from before {} are no longer kept: `berth events --job ID` still shows a job's events",
            rfc3339(oldest_ms)
        ));
    }
    Ok(first_since(client, at_ms).await?)
}

async fn pages(
    client: &Client,
    printer: &mut Printer<'_>,
    since: u64,
    job: Option<JobId>,
) -> Result<(), Failure> {
    if let (Some(job), 1) = (job, since) {
        forgotten(client, printer, job).await?;
    }
    let mut next = since;
    loop {
        let (events, after) = client.events(next, MAX_PAGE).await?;
        if events.is_empty() {
            return Ok(());
        }
        for event in events.iter().filter(|e| job.is_none() || e.job == job) {
            printer.print(client, event).await?;
        }
        next = after;
    }
}

/// Masters keep the newest events only; what came before is told from the job's record.
async fn forgotten(client: &Client, printer: &mut Printer<'_>, job: JobId) -> Result<(), Failure> {
    if let Some(oldest_ms) = kept_since_ms(client).await? {
        for event in job_events::before(&client.job(job).await?, oldest_ms) {
            printer.print(client, &event).await?;
        }
    }
    Ok(())
}

struct Printer<'a> {
    context: &'a Context,
    names: BTreeMap<NodeId, String>,
}

impl Printer<'_> {
    async fn print(&mut self, client: &Client, event: &Event) -> Result<(), Failure> {
        if event.node.is_some_and(|n| !self.names.contains_key(&n)) {
            // A node that registered meanwhile.
            self.names = names(client).await?;
        }
        self.context
            .screen
            .print_item(&cluster::event(event, &self.names))
    }
}

async fn names(client: &Client) -> Result<BTreeMap<NodeId, String>, Failure> {
    let nodes = client.nodes().await?;
    Ok(nodes
        .into_iter()
        .map(|n| (n.id, n.spec.name.clone()))
        .collect())
}
