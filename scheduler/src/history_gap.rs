//! Fills gaps in the history from other masters: after a snapshot was installed, and at every start.

use std::sync::Arc;
use std::time::Duration;

use berth_proto::channel::CONNECT_TIMEOUT;
use berth_proto::v1::peers_client::PeersClient;
use berth_proto::{MAX_ANSWER_BYTES, v1};
use berth_tls::Dialler;
use berth_types::{MasterId, MasterInfo};
use tokio::sync::{Notify, oneshot, watch};
use tracing::{debug, info, warn};

use crate::history::{Task, Tasks};

/// Records asked for at once.
const PAGE: u32 = 1_000;
/// Pause before the next master is asked, at first and at most: each time the history is looked through.
const PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// How long one answer may take.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Fills what is missing whenever `through` grows or something was lost, until the sender of `through` is gone.
pub(crate) async fn fill(
    own: MasterId,
    dialler: Dialler,
    mut through: watch::Receiver<u64>,
    masters: watch::Receiver<Vec<(MasterId, MasterInfo)>>,
    tasks: Tasks,
    has_gap: Arc<Notify>,
) {
    let mut turn = 0;
    // Up to here nobody has what is missing; until the next start nobody is asked again.
    let mut given_up = 0;
    let mut pause = PAUSE;
    loop {
        let target = *through.borrow_and_update();
        let mut in_vain = 0;
        while let Some((from, to)) = find(&tasks, given_up, target).await {
            let others: Vec<_> = masters
                .borrow()
                .iter()
                .filter(|(id, _)| *id != own)
                .cloned()
                .collect();
            let Some((id, info)) = others.get(turn % others.len().max(1)) else {
                break;
            };
            match fetch(&dialler, &info.address, from, to).await {
                Ok(records) if !records.is_empty() => {
                    info!(master = %id, from, records = records.len(), "fetched finished jobs");
                    if import(&tasks, records).await {
                        (in_vain, pause) = (0, PAUSE);
                        continue;
                    }
                }
                Ok(_) => in_vain += 1,
                Err(status) => {
                    debug!(master = %id, error = status.message(), "cannot fetch finished jobs");
                }
            }
            if in_vain >= others.len() {
                warn!(from, to, "no master has these finished jobs any more");
                (given_up, in_vain) = (to, 0);
                continue;
            }
            turn += 1;
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
        tokio::select! {
            changed = through.changed() => if changed.is_err() {
                return;
            },
            () = has_gap.notified() => {}
        }
    }
}

async fn find(tasks: &Tasks, after: u64, through: u64) -> Option<(u64, u64)> {
    let (found, gap) = oneshot::channel();
    let task = Task::FindGap {
        after,
        through,
        found,
    };
    tasks.send(task).ok()?;
    gap.await.ok()?
}

async fn import(tasks: &Tasks, records: Vec<v1::HistoryRecord>) -> bool {
    let (done, kept) = oneshot::channel();
    let records = records
        .into_iter()
        .map(|r| (r.seq, r.job, r.data))
        .collect();
    tasks.send(Task::Import(records, done)).is_ok() && kept.await.is_ok()
}

async fn fetch(
    dialler: &Dialler,
    address: &str,
    from_seq: u64,
    to: u64,
) -> Result<Vec<v1::HistoryRecord>, tonic::Status> {
    let unreachable = |e: tonic::transport::Error| tonic::Status::unavailable(e.to_string());
    let channel = dialler.connect(address, CONNECT_TIMEOUT).await;
    let channel = channel.map_err(unreachable)?;
    let mut client = PeersClient::new(channel).max_decoding_message_size(MAX_ANSWER_BYTES);
    let limit = u32::try_from(to - from_seq + 1).unwrap_or(PAGE).min(PAGE);
    let call = client.fetch_history(v1::FetchHistoryRequest { from_seq, limit });
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, call)
        .await
        .map_err(|_| tonic::Status::deadline_exceeded("no answer in time"))??;
    Ok(answer
        .into_inner()
        .records
        .into_iter()
        .filter(|r| r.seq <= to)
        .collect())
}
