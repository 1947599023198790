//! The cause of a failure, for people.

use berth_client::Client;
use berth_client::root_cause::{self, Cause};
use berth_job::summary::{label, node_name};
use berth_types::{Epoch, JobView};

use crate::console::{note, printable};

/// Which worker failed first in the newest attempt that has ended, and its last lines; empty if none did.
pub(super) async fn text(client: &Client, job: &JobView) -> String {
    let epoch = root_cause::failed_attempt(job, None).map(|(epoch, _)| epoch);
    let epoch = epoch.or(job.past.last().map(|past| past.epoch));
    let found = root_cause::of(client, job, epoch).await;
    found
        .map(|cause| format!("\n{}\n", told(job, &cause)))
        .unwrap_or_default()
}

/// Says it on standard error behind the output of the worker `shown`, unless that is the one.
pub(super) async fn tell(client: &Client, job: &JobView, epoch: Option<Epoch>, shown: Option<u32>) {
    let is_alone = |(epoch, _)| berth_client::workers::with_output(job, epoch) == 1;
    if shown.is_some() && root_cause::failed_attempt(job, epoch).is_none_or(is_alone) {
        return;
    }
    if let Some(cause) = root_cause::of(client, job, epoch)
        .await
        .filter(|cause| Some(cause.rank) != shown)
    {
        note(&told(job, &cause));
    }
}

fn told(job: &JobView, cause: &Cause) -> String {
    let Cause {
        epoch, rank, lines, ..
    } = cause;
    let past = job.past.iter().find(|past| past.epoch == *epoch);
    let node = past.and_then(|past| past.nodes.get(*rank as usize));
    let on = node.map_or(String::new(), |node| {
        format!(" on {}", node_name(job, *node))
    });
    let id = label(job);
    let logs = format!("berth logs {id} --attempt {epoch}");
    let mut text = match cause.is_effect {
        false => {
            format!("worker {rank}{on} failed first; its last lines (`{logs} --rank {rank}`):")
        }
        true => format!(
            "worker {rank}{on} lost a connection, and no other worker reported an error (`{logs} --all`); its last lines:"
        ),
    };
    for line in lines {
        text += "\n  ";
        text += &printable(&line.replace('\t', "    "));
    }
    text
}
