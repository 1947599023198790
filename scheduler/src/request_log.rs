//! Logs what happens to jobs under their request ids. Every master does, so the trail survives a leader change.

use std::sync::Arc;

use berth_state::State;
use berth_types::ClusterEvent;
use tracing::Level;

/// A job that has already left the state is logged by its id alone.
pub(crate) fn log_events(state: &State, events: &[Arc<ClusterEvent>]) {
    if !tracing::enabled!(target: "requests", Level::DEBUG) {
        return;
    }
    for event in events {
        let Some(job) = event.job else {
            continue;
        };
        let request_id = state.job(job).and_then(|job| job.request_id);
        let request_id = request_id.map(tracing::field::display);
        tracing::debug!(target: "requests", request_id = request_id, job = job.0, "{}", event.kind);
    }
}
