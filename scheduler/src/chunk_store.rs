//! The depot: chunks of uploads, beside the log. They are too large for it, and never change, so a copy on a majority of masters is
//! all the agreement that they need.

mod disk;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_api::{Request, Response};
use berth_proto::v1::supplies_client::SuppliesClient;
use berth_proto::{MAX_ANSWER_BYTES, chunk, to_status, v1};
use berth_types::{ApiError, ErrorKind};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tonic::Status;
use tonic::transport::Channel;

use crate::service::passed_on;
use crate::shared::Shared;
pub(crate) use disk::Depot;

/// Until the first look at what jobs need, and between two.
const TEND_AFTER: [Duration; 2] = [Duration::from_secs(20), Duration::from_secs(300)];
/// For another master's answer.
const PATIENCE: Duration = Duration::from_secs(20);

/// Does something with this master's depot, beside the threads that serve.
pub(crate) async fn here<T: Send + 'static>(
    shared: &Shared,
    work: impl FnOnce(&Depot) -> T + Send + 'static,
) -> Result<T, Status> {
    let depot = Arc::clone(&shared.depot);
    tokio::task::spawn_blocking(move || work(&depot))
        .await
        .map_err(|_| Status::unavailable("this master is stopping"))
}

/// Makes a call at all other masters, and returns the first `enough(masters)` answers. The other calls go on.
pub(crate) async fn at_others<T, F>(
    shared: &Shared,
    enough: fn(usize) -> usize,
    call: impl Fn(SuppliesClient<Channel>) -> F,
) -> Result<Vec<T>, Status>
where
    T: Send + 'static,
    F: Future<Output = Result<tonic::Response<T>, Status>> + Send + 'static,
{
    let masters = shared.masters.borrow().clone();
    let others = masters.iter().filter(|(id, _)| *id != shared.id);
    let channels = others.filter_map(|(_, info)| shared.dialler.lazy(&info.address).ok());
    let clients = channels
        .map(|channel| SuppliesClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES));
    let mut calls: FuturesUnordered<_> = clients
        .map(|client| tokio::spawn(tokio::time::timeout(PATIENCE, call(client))))
        .collect();
    let (mut answers, mut last) = (Vec::new(), "no answer".to_owned());
    while masters.is_empty() || answers.len() < enough(masters.len()) {
        match calls.next().await {
            Some(Ok(Ok(Ok(answer)))) => answers.push(answer.into_inner()),
            Some(Ok(Ok(Err(status)))) => status.message().clone_into(&mut last),
            Some(_) => {}
            None => {
                let what = format!("no majority of masters takes the upload: {last}");
                return Err(to_status(&ApiError::new(
                    ErrorKind::Unavailable,
                    "NO_MAJORITY",
                    what,
                    "look at `berth masters`",
                )));
            }
        }
    }
    Ok(answers)
}

/// A chunk from this master's depot. One that it lacks is fetched from another master, and kept.
pub(crate) async fn get(shared: &Shared, user: &str, sha256: &str) -> Option<Bytes> {
    let (own, name) = (user.to_owned(), sha256.to_owned());
    if let Ok(Some(data)) = here(shared, move |depot| depot.get(&own, &name)).await {
        return Some(data);
    }
    let names = v1::ChunkNames {
        user: user.to_owned(),
        sha256: vec![sha256.to_owned()],
    };
    let ask = |mut master: SuppliesClient<Channel>| {
        let request = passed_on(names.clone());
        async move { master.get_chunks(request).await }
    };
    let chunks = at_others(shared, |_| 1, ask).await.ok()?.pop()?;
    let data = chunks.data.first().cloned();
    // If it does not fit, it is fetched again next time.
    let _ = here(shared, move |depot| depot.put(&chunks)).await;
    data
}

/// Fetches what unfinished jobs need and this master has missed, and deletes what nobody needs. For ever.
pub(crate) async fn tend(shared: &Shared) {
    let _ = here(shared, |depot| depot.sweep(None)).await;
    tokio::time::sleep(TEND_AFTER[0]).await;
    loop {
        if let Ok(Response::Uploads(uploads)) = shared.call(Request::ListUploads).await {
            let mut needed = BTreeSet::new();
            for (user, index) in uploads {
                let chunks = chunk::listed(&get(shared, &user, &index).await.unwrap_or_default());
                let new = chunks
                    .into_iter()
                    .chain([index])
                    .filter(|name| needed.insert(shared.depot.path(&user, name)));
                let names = v1::ChunkNames {
                    sha256: new.collect(),
                    user: user.clone(),
                };
                for name in here(shared, move |depot| depot.missing(&names))
                    .await
                    .unwrap_or_default()
                {
                    get(shared, &user, &name).await;
                }
            }
            let _ = here(shared, move |depot| depot.sweep(Some(&needed))).await;
        }
        tokio::time::sleep(TEND_AFTER[1]).await;
    }
}
