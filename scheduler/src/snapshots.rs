//! The snapshot thread: encodes or checks a shared copy of the state while the event loop goes on.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use berth_replica::Input;
use berth_state::{State, codec};
use tracing::{error, info};

use crate::history::{HistorySender, HistoryTask};
use crate::inbox::{InboxMessage, InboxSender};

pub(crate) enum SnapshotTask {
    /// Encodes the state, which is at this log index.
    Encode(u64, Box<State>),
    /// Checks the state's invariants.
    Check(Box<State>),
}

/// Starts the thread. It ends when the sender is dropped.
pub(crate) fn start(
    history: HistorySender,
    inbox: InboxSender,
) -> std::io::Result<(Sender<SnapshotTask>, JoinHandle<()>)> {
    let (sender, tasks) = channel::<SnapshotTask>();
    let thread = std::thread::Builder::new()
        .name("berth-snapshot".into())
        .spawn(move || run(&tasks, &history, &inbox))?;
    Ok((sender, thread))
}

fn run(tasks: &Receiver<SnapshotTask>, history: &HistorySender, inbox: &InboxSender) {
    for task in tasks {
        match task {
            SnapshotTask::Encode(index, state) => {
                let taken = take_snapshot(index, *state, history);
                if !inbox.send_blocking(InboxMessage::Input(taken)) {
                    return;
                }
            }
            SnapshotTask::Check(state) => {
                inbox.send_blocking(InboxMessage::Input(check_invariants(&state)));
            }
        }
    }
}

fn take_snapshot(index: u64, state: State, history: &HistorySender) -> Input {
    let started = Instant::now();
    let data = codec::encode_state(&state);
    // The copy shares records with the live state, which must clone them on every change while it exists.
    drop(state);
    let took_ms = started.elapsed().as_millis();
    info!(index, bytes = data.len(), took_ms, "took a snapshot");

    // A snapshot allows the log to be compacted, so the jobs that finished before it must be in the history first.
    let (done, stored) = channel();
    let _ = history.send(HistoryTask::Barrier(done));
    let _ = stored.recv();
    Input::SnapshotTaken { index, data }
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
