//! The storage thread: persists the Raft log, with one flush for all queued batches (group commit).

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use berth_raft::PersistBatch;
use berth_raft_store::LogStore;
use berth_replica::Input;
use tracing::error;

use crate::disk_space::DiskSpaceMonitor;
use crate::inbox::{InboxMessage, InboxSender};

/// Interval between free-space checks while the disk is nearly full.
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Starts the thread. It ends when the sender is dropped, after all that was sent is durable.
pub(crate) fn start(
    mut store: Box<dyn LogStore>,
    mut disk_space: DiskSpaceMonitor,
    inbox: InboxSender,
) -> std::io::Result<(Sender<PersistBatch>, JoinHandle<()>)> {
    // Unbounded, so that the event loop cannot deadlock with this thread. The replica bounds what is in flight.
    let (sender, batches) = channel::<PersistBatch>();
    let thread = std::thread::Builder::new()
        .name("berth-storage".into())
        .spawn(move || run(store.as_mut(), &mut disk_space, &batches, &inbox))?;
    Ok((sender, thread))
}

fn run(
    store: &mut dyn LogStore,
    disk_space: &mut DiskSpaceMonitor,
    batches: &Receiver<PersistBatch>,
    inbox: &InboxSender,
) {
    let mut group = Vec::new();
    while let Ok(first) = batches.recv() {
        group.clear();
        group.push(first);
        group.extend(batches.try_iter());
        // Waiting is safe: nothing here is acknowledged yet, and a leader hands over if its writes stall.
        while !disk_space.has_enough_space() {
            match batches.recv_timeout(DISK_POLL_INTERVAL) {
                Ok(batch) => group.push(batch),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }

        if let Err(error) = store.persist(&group) {
            let reason = error_chain(&error);
            error!(error = %reason, "cannot make the log durable");
            inbox.send_blocking(InboxMessage::Input(Input::PersistFailed(reason)));
            // After a failed write the disk's contents are unknown, so this process writes nothing more.
            return;
        }
        let last = group.last().map_or(0, |batch| batch.number);
        if !inbox.send_blocking(InboxMessage::Input(Input::Persisted(last))) {
            return;
        }
    }
}

/// An error and its causes on one line.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}
