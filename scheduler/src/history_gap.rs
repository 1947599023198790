//! Fills gaps in the history from other masters: after a snapshot was installed, and at every start.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::channel::CONNECT_TIMEOUT;
use berth_proto::v1::peers_client::PeersClient;
use berth_proto::{MAX_RESPONSE_BYTES, v1};
use berth_tls::MasterDialler;
use berth_types::{MasterId, MasterInfo};
use tokio::sync::{Notify, oneshot, watch};
use tonic::Status;
use tracing::{debug, info, warn};

use crate::history::{HistorySender, HistoryTask};

/// Records per request.
const FETCH_BATCH: u32 = 1_000;
/// Backoff before trying the next master, since every attempt scans the history.
const MIN_BACKOFF: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Fills gaps up to the sequence number in `expected_seq`, whenever that grows or `gap_signal` fires. Returns when its
/// sender is dropped.
pub(crate) async fn fill(
    local_id: MasterId,
    dialler: MasterDialler,
    mut expected_seq: watch::Receiver<u64>,
    masters: watch::Receiver<Vec<(MasterId, MasterInfo)>>,
    tasks: HistorySender,
    gap_signal: Arc<Notify>,
) {
    let mut peer_index = 0;
    // No master has the missing records up to here, so they are not requested again until the next start.
    let mut lost_through = 0;
    let mut backoff = MIN_BACKOFF;
    loop {
        let target = *expected_seq.borrow_and_update();
        let mut lacking_masters = BTreeSet::new();
        while let Some((from, to)) = find_gap(&tasks, lost_through, target).await {
            let others: Vec<_> = masters
                .borrow()
                .iter()
                .filter(|(id, _)| *id != local_id)
                .cloned()
                .collect();
            if others.is_empty() {
                break;
            }
            let (id, info) = &others[peer_index % others.len()];
            match fetch(&dialler, &info.address, from, to).await {
                Ok(records) if !records.is_empty() => {
                    info!(master = %id, from, records = records.len(), "fetched finished jobs");
                    if import(&tasks, records).await {
                        lacking_masters.clear();
                        backoff = MIN_BACKOFF;
                        continue;
                    }
                }
                Ok(_) => {
                    lacking_masters.insert(*id);
                }
                Err(status) => {
                    debug!(master = %id, error = status.message(), "cannot fetch finished jobs");
                }
            }

            // A master that has not answered may still have the records.
            if others.iter().all(|(id, _)| lacking_masters.contains(id)) {
                warn!(from, to, "no master has these finished jobs any more");
                lost_through = to;
                lacking_masters.clear();
                continue;
            }
            peer_index += 1;
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
        tokio::select! {
            changed = expected_seq.changed() => if changed.is_err() {
                return;
            },
            () = gap_signal.notified() => {}
        }
    }
}

/// Returns the first and last sequence numbers of the next gap.
async fn find_gap(tasks: &HistorySender, after: u64, through: u64) -> Option<(u64, u64)> {
    let (reply, gap) = oneshot::channel();
    let task = HistoryTask::FindGap {
        after,
        through,
        reply,
    };
    tasks.send(task).ok()?;
    gap.await.ok()?
}

/// Returns true once the history thread has stored the records.
async fn import(tasks: &HistorySender, records: Vec<v1::HistoryRecord>) -> bool {
    let (done, stored) = oneshot::channel();
    let records = records
        .into_iter()
        .map(|record| (record.seq, record.job, record.data))
        .collect();
    tasks.send(HistoryTask::Import(records, done)).is_ok() && stored.await.is_ok()
}

async fn fetch(
    dialler: &MasterDialler,
    address: &str,
    from_seq: u64,
    to_seq: u64,
) -> Result<Vec<v1::HistoryRecord>, Status> {
    let connected = dialler.connect(address, CONNECT_TIMEOUT).await;
    let channel = connected.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut client = PeersClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    let limit = u32::try_from(to_seq - from_seq + 1)
        .unwrap_or(FETCH_BATCH)
        .min(FETCH_BATCH);
    let call = client.fetch_history(v1::FetchHistoryRequest { from_seq, limit });
    let response = tokio::time::timeout(FETCH_TIMEOUT, call)
        .await
        .map_err(|_| Status::deadline_exceeded("no answer in time"))??;
    let mut records = response.into_inner().records;
    // If the peer has gaps too, its reply runs past the requested range.
    records.retain(|record| record.seq <= to_seq);
    Ok(records)
}
