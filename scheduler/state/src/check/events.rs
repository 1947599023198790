//! Checks that the event list is bounded and that its sequence numbers have no gaps.

use super::ViolationReport;
use crate::{MAX_EVENTS, State};

pub(super) fn check(state: &State, report: &mut ViolationReport) {
    let count = state.events.len();
    report.expect(count <= MAX_EVENTS, "EVENTS_TOO_MANY", || {
        format!("{count} events")
    });
    // The events must be numbered consecutively, up to just before `next_event`.
    let first_seq = state.next_event.checked_sub(count as u64);
    let mut numbered = state.events.iter().zip(first_seq.unwrap_or(0)..);
    let gap = numbered.find(|(event, expected)| event.seq != *expected);
    report.expect(first_seq.is_some() && gap.is_none(), "EVENT_GAP", || {
        format!("next event is {}, found {gap:?}", state.next_event)
    });
}
