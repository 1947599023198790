//! `berth events`: prints or follows the event log.

use std::collections::BTreeMap;

use berth_client::Client;
use berth_client::events::{EventStream, first_seq_since, retained_since_ms};
use berth_client::lookup::find;
use berth_types::{ClusterEvent, JobId, MAX_PAGE_SIZE, NodeId};

use crate::args::{EventsArgs, EventsSince};
use crate::console::note;
use crate::context::CommandContext;
use crate::failure::{CliError, CliResult};
use crate::show::time::rfc3339;
use crate::show::{cluster, job_events};

pub(crate) async fn show(context: &CommandContext, args: &EventsArgs) -> CliResult {
    let client = context.client()?;
    let job = match &args.job {
        Some(id) => Some(find(&client, id).await?.id),
        None => None,
    };
    let mut printer = EventPrinter {
        context,
        node_names: node_names(&client).await?,
    };
    let since = first_sequence(&client, args.since).await?;
    if !args.follow {
        print_past(&client, &mut printer, since, job).await?;
        return Ok(0);
    }
    let mut stream = EventStream::new(if args.new { 0 } else { since }, job);
    loop {
        printer.print(&client, &stream.next(&client).await?).await?;
    }
}

/// Resolves `--since` to a sequence number, which is at least 1.
async fn first_sequence(client: &Client, since: EventsSince) -> Result<u64, CliError> {
    let at_ms = match since {
        EventsSince::Sequence(number) => return Ok(number.max(1)),
        EventsSince::At(at_ms) => at_ms,
        EventsSince::Ago(ago) => {
            // This machine's clock may be off, and events carry the cluster's time.
            let ago_ms = u64::try_from(ago.as_millis()).unwrap_or(u64::MAX);
            client.status().await?.time_ms.saturating_sub(ago_ms)
        }
    };
    if let Some(oldest_ms) = retained_since_ms(client)
        .await?
        .filter(|oldest_ms| *oldest_ms > at_ms)
    {
        note(&format!(
            "events from before {} are no longer kept: `berth events --job ID` still shows a job's events",
            rfc3339(oldest_ms)
        ));
    }
    Ok(first_seq_since(client, at_ms).await?)
}

async fn print_past(
    client: &Client,
    printer: &mut EventPrinter<'_>,
    since: u64,
    job: Option<JobId>,
) -> Result<(), CliError> {
    if let (Some(job), 1) = (job, since) {
        print_expired(client, printer, job).await?;
    }
    let mut next = since;
    loop {
        let (events, after) = client.events(next, MAX_PAGE_SIZE).await?;
        if events.is_empty() {
            return Ok(());
        }
        for event in events.iter().filter(|e| job.is_none() || e.job == job) {
            printer.print(client, event).await?;
        }
        next = after;
    }
}

/// Prints the job's events that the masters no longer keep, reconstructed from its record.
async fn print_expired(
    client: &Client,
    printer: &mut EventPrinter<'_>,
    job: JobId,
) -> Result<(), CliError> {
    if let Some(oldest_ms) = retained_since_ms(client).await? {
        for event in job_events::reconstruct_before(&client.job(job).await?, oldest_ms) {
            printer.print(client, &event).await?;
        }
    }
    Ok(())
}

struct EventPrinter<'a> {
    context: &'a CommandContext,
    node_names: BTreeMap<NodeId, String>,
}

impl EventPrinter<'_> {
    async fn print(&mut self, client: &Client, event: &ClusterEvent) -> Result<(), CliError> {
        if event
            .node
            .is_some_and(|n| !self.node_names.contains_key(&n))
        {
            // The node has registered since the names were fetched.
            self.node_names = node_names(client).await?;
        }
        self.context
            .printer
            .print_item(&cluster::event(event, &self.node_names))
    }
}

async fn node_names(client: &Client) -> Result<BTreeMap<NodeId, String>, CliError> {
    let nodes = client.nodes().await?;
    Ok(nodes
        .into_iter()
        .map(|n| (n.id, n.spec.name.clone()))
        .collect())
}
