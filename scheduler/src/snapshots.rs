//! The snapshot thread: encodes or checks a shared copy of the state while the event loop goes on.

use std::sync::mpsc::{Sender, channel};
use std::thread::JoinHandle;
use std::time::Instant;

use berth_replica::Input;
use berth_state::{State, codec};
use tracing::{error, info};

use crate::history::{Task, Tasks};
use crate::inbox::{Inbox, Message};

/// What to do with a copy of the state.
pub(crate) enum Work {
    /// Encode it; it stands at this log index.
    Encode(u64, Box<State>),
    /// Check its invariants.
    Check(Box<State>),
}

/// Starts the thread. It ends when the sender is dropped.
pub(crate) fn start(
    history: Tasks,
    inbox: Inbox,
) -> std::io::Result<(Sender<Work>, JoinHandle<()>)> {
    let (sender, copies) = channel::<Work>();
    let thread = std::thread::Builder::new()
        .name("berth-snapshot".into())
        .spawn(move || {
            while let Ok(work) = copies.recv() {
                let (index, state) = match work {
                    Work::Encode(index, state) => (index, state),
                    Work::Check(state) => {
                        inbox.send_blocking(Message::Input(check(&state)));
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
                // A snapshot lets the log go, so the jobs that finished before it must be in the history first.
                let (done, kept) = channel();
                let _ = history.send(Task::Barrier(done));
                let _ = kept.recv();
                if !inbox.send_blocking(Message::Input(Input::SnapshotTaken { index, data })) {
                    return;
                }
            }
        })?;
    Ok((sender, thread))
}

fn check(state: &State) -> Input {
    let violation = state.first_violation();
    if let Some(violation) = &violation {
        error!(
            violation,
            "an invariant is broken: this master stops scheduling, and running jobs continue"
        );
    }
    Input::StateChecked(violation)
}
