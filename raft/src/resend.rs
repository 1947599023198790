//! Keeps a leader from resending a large append while its first copy is in flight.
//!
//! raft-rs answers each heartbeat response of a lagging follower with an append. An empty one overtakes the large one
//! and is rejected, and from then on every heartbeat brings a whole copy. The copies share the link, so on a slow one
//! none arrives. Here a copy becomes an empty append after the entries in flight, which the follower accepts once it
//! has them.

use std::collections::BTreeMap;

use crate::{PeerId, RaftMessage, RaftMessageKind};

/// Smaller appends are cheaper to repeat than to wait for.
const LARGE_BYTES: usize = 64 << 10;
/// An append that is slower than this counts as lost: 200 KiB/s with the default tick. The transport reports most
/// losses sooner.
const MIN_BYTES_PER_TICK: usize = 4 << 10;

struct InFlightAppend {
    term: u64,
    /// Index of the entry that precedes the appended ones.
    prev_index: u64,
    last_index: u64,
    last_term: u64,
    /// Time until the append counts as lost.
    ticks_left: usize,
}

impl InFlightAppend {
    fn is_answered_by(&self, response: &RaftMessage) -> bool {
        if response.reject {
            // The follower rejected this very append, or lacks the entries before it.
            response.index == self.prev_index || response.reject_hint < self.prev_index
        } else {
            response.index >= self.last_index
        }
    }
}

/// The oldest unanswered large append to each follower.
#[derive(Default)]
pub(crate) struct ResendFilter {
    in_flight: BTreeMap<PeerId, InFlightAppend>,
}

impl ResendFilter {
    pub(crate) fn tick(&mut self) {
        self.in_flight.retain(|_, append| {
            append.ticks_left -= 1;
            append.ticks_left > 0
        });
    }

    pub(crate) fn on_unreachable(&mut self, peer: PeerId) {
        self.in_flight.remove(&peer);
    }

    pub(crate) fn on_received(&mut self, message: &RaftMessage) {
        if message.kind() == RaftMessageKind::AppendResponse
            && let Some(append) = self.in_flight.get(&message.from)
            && append.term == message.term
            && append.is_answered_by(message)
        {
            self.in_flight.remove(&message.from);
        }
    }

    /// Empties an outgoing append that repeats one in flight, or starts to track it if it is large.
    pub(crate) fn on_send(&mut self, message: &mut RaftMessage) {
        let (Some(first), Some(last)) = (message.entries.first(), message.entries.last()) else {
            return;
        };
        // When raft-rs batches entries into a queued empty append, they may not follow its index. The follower
        // would refuse such a message without answering, so it is sent empty.
        if first.index != message.index + 1 {
            message.entries.clear();
            return;
        }
        if let Some(append) = self.in_flight.get(&message.to)
            && append.term == message.term
            && append.prev_index <= message.index
        {
            if message.index < append.last_index {
                message.index = append.last_index;
                message.log_term = append.last_term;
                message.entries.clear();
            }
            return;
        }

        let bytes: usize = message.entries.iter().map(|entry| entry.data.len()).sum();
        if bytes >= LARGE_BYTES {
            let append = InFlightAppend {
                term: message.term,
                prev_index: message.index,
                last_index: last.index,
                last_term: last.term,
                ticks_left: bytes / MIN_BYTES_PER_TICK,
            };
            self.in_flight.insert(message.to, append);
        }
    }
}
