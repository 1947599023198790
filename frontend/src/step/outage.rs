//! What a caller does while masters are away: it waits, unless it is told to end.

use std::io::IsTerminal;
use std::time::Duration;

use berth_client::Client;
use berth_client::attach::StepHandle;
use rustix::process::Signal;

use crate::console::{note, note_in_raw_mode};
use crate::failure::Failure;

/// A caller that is told to end looks so often, with this pause, for a way to pass that on. A failover is over long before.
const LOOKS: (u32, Duration) = (100, Duration::from_millis(100));

/// From now on no call of this client fails because masters are away.
pub fn outlast(client: &Client) {
    client.wait_for_masters(|error| {
        let tell = if std::io::stderr().is_terminal() {
            note_in_raw_mode
        } else {
            note
        };
        tell(&format!(
            "berth: waiting for the cluster, while tasks run on: {error}"
        ));
    });
}

/// A failure if this signal asks the caller to end, and no host can be reached. The guard then ends the tasks.
pub(crate) async fn gives_up(signal: Signal, handles: Vec<StepHandle>) -> Option<Failure> {
    let asks_to_end = [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT].contains(&signal);
    for _ in 0..LOOKS.0 {
        if !asks_to_end || handles.iter().any(|handle| *handle.connected.borrow()) {
            return None;
        }
        tokio::time::sleep(LOOKS.1).await;
    }
    Some(Failure::local(
        "interrupted while the cluster cannot be reached",
        "the tasks are stopped once it can",
    ))
}
