//! While this master leads: has a node import the image of each job that waits for one, and writes the result into the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_api::{Request, Response};
use berth_proto::v1;
use berth_types::{Import, JobId, SupplyNote};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::shared::Shared;

/// For what no event tells: a new leader, a node that has come.
const LOOK: Duration = Duration::from_secs(2);

/// For ever.
pub(crate) async fn run(shared: &Shared) {
    let (mut events, mut looks) = (shared.events.subscribe(), tokio::time::interval(LOOK));
    looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut busy, mut under_way) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let is_due = tokio::select! {
            _ = looks.tick() => true,
            news = events.recv() => news.is_ok_and(|news| news.iter().any(|event| berth_state::JobEvent::Importing.is(event))),
            Some((key, is_settled)) = under_way.next() => busy.remove(&key) && is_settled,
        };
        if !is_due || !shared.leader.borrow().is_self {
            continue;
        }
        let Ok(Response::Imports(imports)) = shared.call(Request::ListImports).await else {
            continue;
        };
        // A user's jobs with the same image share one question to its registry.
        let mut alike: BTreeMap<_, (Import, Vec<JobId>)> = BTreeMap::new();
        for import in imports {
            let (key, job) = (
                (
                    import.user.clone(),
                    import.source.clone(),
                    import.nodes.clone(),
                ),
                import.job,
            );
            alike.entry(key).or_insert((import, Vec::new())).1.push(job);
        }
        for (key, (import, jobs)) in alike {
            if busy.insert(key.clone()) {
                under_way.push(async move { (key, settle(shared, &import, jobs).await) });
            }
        }
    }
}

/// True if the log has the result for these jobs.
async fn settle(shared: &Shared, import: &Import, jobs: Vec<JobId>) -> bool {
    let Some(result) = ask_nodes(shared, import).await else {
        return false;
    };
    let record = |job| {
        shared.call(Request::RecordSupply(SupplyNote::Imported {
            job,
            result: result.clone(),
        }))
    };
    let answers = futures_util::future::join_all(jobs.into_iter().map(record)).await;
    answers
        .iter()
        .all(|answer| matches!(answer, Ok(Response::Done(_))))
}

/// `None` if no node has answered.
async fn ask_nodes(shared: &Shared, import: &Import) -> Option<Result<String, String>> {
    let order = v1::ImportImage {
        job: import.job.0,
        user: import.user.clone(),
        account: import.account.clone().map(Into::into),
        source: import.source.clone(),
    };
    let mut failure = None;
    for node in &import.nodes {
        let Some(answer) = shared.sessions.import(node, order.clone()).await else {
            continue;
        };
        if answer.error.is_empty() {
            return Some(Ok(answer.pinned));
        }
        failure = Some(Err(format!("node {node}: {}", answer.error)));
        if !answer.node_fault {
            break;
        }
    }
    failure
}
