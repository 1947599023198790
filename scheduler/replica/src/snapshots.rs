//! Raft snapshots: taken periodically to keep the log short, and installed on masters that are too far behind.

use berth_api::Response;
use berth_raft::{RaftSnapshot, SnapshotMeta};
use berth_state::codec;
use bytes::Bytes;

use super::{Effect, Replica};

impl Replica {
    /// Replaces the state with the leader's snapshot.
    pub(super) fn install_snapshot(&mut self, snapshot: RaftSnapshot, out: &mut Vec<Effect>) {
        let index = snapshot.meta.index;
        match codec::decode_state(&snapshot.data) {
            Ok(state) => {
                self.state = state;
                self.proposals.cluster_version = self.state.cluster_version;
                self.applied = index;
                self.clock.on_applied(self.is_follower());
                self.raft.on_applied(index);
                // This master skipped the entries in which jobs finished, so it must fetch those jobs' records.
                out.push(Effect::HistoryGap {
                    through: self.state.finished,
                });
                self.announce_peers(out);
            }
            Err(error) => self.stop(
                format!("the leader's snapshot at index {index} cannot be read: {error}"),
                out,
            ),
        }
    }

    /// Requests a snapshot if the log has grown enough, and none is being encoded already.
    pub(super) fn maybe_snapshot(&mut self, out: &mut Vec<Effect>) {
        let size = self.raft.log_size();
        // At a fixed interval, the snapshots of a growing queue would take quadratic time.
        let interval_bytes = self.config.snapshot_bytes.max(size.snapshot_bytes);
        let due = size.entries_since_snapshot >= self.config.snapshot_entries
            || size.bytes_since_snapshot >= interval_bytes;
        if due
            && self.snapshot_index.is_none()
            && self.stopped.is_none()
            && self.raft.snapshot_meta(self.applied).is_some()
        {
            self.snapshot_index = Some(self.applied);
            out.push(Effect::TakeSnapshot {
                index: self.applied,
                state: Box::new(self.state.clone()),
            });
        }
    }

    /// Answers the clients that asked for this snapshot, and compacts the log if `maybe_snapshot` asked for it.
    pub(super) fn on_snapshot_taken(&mut self, index: u64, data: Bytes, out: &mut Vec<Effect>) {
        let callers = self.calls.snapshot_callers.remove(&index);
        for origin in callers.unwrap_or_default() {
            let data = data.to_vec();
            origin.respond(Response::Snapshot { index, data }, out);
        }
        if self.snapshot_index == Some(index) {
            self.snapshot_index = None;
            // `berth_raft` fills in the term and membership from its log.
            let meta = SnapshotMeta {
                index,
                ..SnapshotMeta::default()
            };
            self.raft
                .compact(RaftSnapshot { meta, data }, self.config.keep_entries);
        }
    }
}
