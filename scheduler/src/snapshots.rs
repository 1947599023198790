//! The snapshot thread: encodes or checks a shared copy of the state while the event loop goes on.

use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use berth_replica::Input;
use berth_state::{State, codec};
use tracing::{error, info};

use crate::history::{HistorySender, HistoryTask};
use crate::inbox::{Inbox, InboxMessage};

pub(crate) enum SnapshotTask {
    /// Encodes the state, which is at this log index.
    Encode(u64, Box<State>),
    /// Checks the state's invariants.
    Check(Box<State>),
}

/// Starts the thread. It ends when the sender is dropped.
pub(crate) fn start(
    history: HistorySender,
    inbox: Inbox,
) -> std::io::Result<(Sender<SnapshotTask>, JoinHandle<()>)> {
    let (sender, tasks) = channel::<SnapshotTask>();
    let thread = std::thread::Builder::new()
        .name("berth-snapshot".into())
        .spawn(move || {
            while let Ok(task) = tasks.recv() {
                let (index, state) = match task {
                    SnapshotTask::Encode(index, state) => (index, state),
                    SnapshotTask::Check(state) => {
                        inbox.send_blocking(InboxMessage::Input(check_invariants(&state)));
                        continue;
                    }
                };
                let started = Instant::now();
                let data = codec::encode_state(&state);
                drop(state);
                info!(
                    index,
                    bytes = data.len(),
                    took_ms = started.elapsed().as_millis(),
                    "took a snapshot"
                );
                // A snapshot allows the log to be compacted, so the jobs that finished before it must be in the history first.
                let (done, stored) = channel();
                let _ = history.send(HistoryTask::Barrier(done));
                let _ = stored.recv();
                if !inbox.send_blocking(InboxMessage::Input(Input::SnapshotTaken { index, data })) {
                    return;
                }
            }
        })?;
    Ok((sender, thread))
}

fn check_invariants(state: &State) -> Input {
    let violation = state.first_violation();
    if let Some(violation) = &violation {
        error!(
            violation,
            "an invariant is broken: this master stops scheduling, and running jobs continue"
        );
    }
    Input::StateChecked(violation)
}
