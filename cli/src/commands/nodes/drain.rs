//! `berth drain`: with `--evict` it tells first whose work that throws away, and asks.

use std::collections::BTreeSet;
use std::io::{BufRead, IsTerminal, Write};

use berth_client::Client;
use berth_frontend::values::nodes_in;
use berth_types::{JobId, JobView};

use super::node;
use crate::args::Drain;
use crate::context::Context;
use crate::failure::{Failure, Outcome};
use crate::show::eviction::{has_work, told};

/// Takes nodes out of service. At a terminal it asks before jobs are moved; elsewhere it only tells, so that scripts go on.
pub(crate) async fn run(context: &Context, drain: &Drain) -> Outcome {
    let client = context.client()?;
    if drain.evict && context.screen.for_people() {
        let asks = !drain.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
        match moved(&client, &drain.nodes).await {
            Ok(jobs) if jobs.is_empty() => {}
            Ok(jobs) => {
                let mut err = std::io::stderr().lock();
                err.write_all(told(&context.screen, &jobs).as_bytes())?;
                if asks && !agreed(&mut err)? {
                    writeln!(err, "nothing was changed")?;
                    return Ok(1);
                }
            }
            Err(failure) if asks => return Err(failure),
            // The drain itself says what is wrong, if anything is.
            Err(_) => {}
        }
    }
    node::drain(context, &client, &drain.nodes, &drain.reason, drain.evict).await
}

/// Jobs with tasks on these nodes that have work to lose.
async fn moved(client: &Client, lists: &[String]) -> Result<Vec<JobView>, Failure> {
    let names: BTreeSet<String> = nodes_in(client, lists).await?.into_iter().collect();
    let nodes = client.nodes().await?;
    let named = nodes.iter().filter(|node| names.contains(&node.spec.name));
    let ids: BTreeSet<JobId> = named.flat_map(|node| node.jobs.iter().copied()).collect();
    let mut jobs = Vec::new();
    for id in ids {
        let job = client.job(id).await?;
        if has_work(&job) {
            jobs.push(job);
        }
    }
    Ok(jobs)
}

fn agreed(err: &mut impl Write) -> Result<bool, Failure> {
    write!(err, "evict them? [y/N] ")?;
    err.flush()?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
