//! The storage thread: everything that waits becomes durable with one flush.

use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use berth_raft::Persist;
use berth_raft_store::LogStore;
use berth_replica::Input;
use tracing::error;

use crate::disk_space::Room;
use crate::inbox::{Inbox, Message};

/// While the disk is nearly full, it is looked at this often.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Starts the thread. It ends when the sender is dropped, after all that was sent is durable.
pub(crate) fn start(
    mut store: Box<dyn LogStore>,
    mut room: Room,
    inbox: Inbox,
) -> std::io::Result<(Sender<Persist>, JoinHandle<()>)> {
    // Unbounded, because the event loop must never block on what blocks on it. The replica bounds what is in flight.
    let (sender, batches) = channel::<Persist>();
    let thread = std::thread::Builder::new()
        .name("berth-storage".into())
        .spawn(move || run(store.as_mut(), &mut room, &batches, &inbox))?;
    Ok((sender, thread))
}

fn run(store: &mut dyn LogStore, room: &mut Room, batches: &Receiver<Persist>, inbox: &Inbox) {
    let mut group = Vec::new();
    while let Ok(first) = batches.recv() {
        group.clear();
        group.push(first);
        group.extend(batches.try_iter());
        // Nothing of it is acknowledged yet, and the replica hands over when that takes long.
        while !room.is_enough() {
            match batches.recv_timeout(LOOK_EVERY) {
                Ok(batch) => group.push(batch),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
        let last = group.last().map_or(0, |p| p.number);
        let input = match store.persist(&group) {
            Ok(()) => Input::Persisted(last),
            Err(failure) => {
                error!(error = %chain(&failure), "cannot make the log durable");
                Input::PersistFailed(chain(&failure))
            }
        };
        let failed = matches!(input, Input::PersistFailed(_));
        if !inbox.send_blocking(Message::Input(input)) || failed {
            // Whatever a failed disk has kept, this process writes nothing more to it.
            return;
        }
    }
}

/// An error and its causes on one line.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}
