//! Snapshots of the state: taken now and then so that the log stays short, and installed where a master is too far behind.

use berth_api::Response;
use berth_raft::{Snapshot, SnapshotMeta};
use bytes::Bytes;

use super::{Effect, Replica};
use berth_state::codec;

impl Replica {
    /// Takes over the leader's state.
    pub(super) fn install(&mut self, snapshot: Snapshot, out: &mut Vec<Effect>) {
        let index = snapshot.meta.index;
        match codec::decode_state(&snapshot.data) {
            Ok(state) => {
                self.state = state;
                self.proposals.version = self.state.cluster_version;
                self.applied = index;
                self.clock.on_applied(self.follows());
                self.raft.on_applied(index);
                out.push(Effect::HistoryGap {
                    through: self.state.finished,
                });
                self.tell_peers(out);
            }
            Err(error) => self.stop(
                format!("the leader's snapshot at index {index} cannot be read: {error}"),
                out,
            ),
        }
    }

    pub(super) fn maybe_snapshot(&mut self, out: &mut Vec<Effect>) {
        let size = self.raft.log_size();
        let due = size.entries_since_snapshot >= self.config.snapshot_entries
            || size.bytes_since_snapshot >= self.config.snapshot_bytes;
        if due
            && self.snapshot_at.is_none()
            && self.stopped.is_none()
            && self.raft.snapshot_meta(self.applied).is_some()
        {
            self.snapshot_at = Some(self.applied);
            out.push(Effect::TakeSnapshot {
                index: self.applied,
                state: Box::new(self.state.clone()),
            });
        }
    }

    pub(super) fn on_snapshot_taken(&mut self, index: u64, data: Bytes, out: &mut Vec<Effect>) {
        for origin in self.calls.copies.remove(&index).unwrap_or_default() {
            let data = data.to_vec();
            origin.respond(Response::Snapshot { index, data }, out);
        }
        if self.snapshot_at == Some(index) {
            self.snapshot_at = None;
            // Term and membership are filled in by the facade from its log.
            let meta = SnapshotMeta {
                index,
                ..SnapshotMeta::default()
            };
            self.raft
                .compact(Snapshot { meta, data }, self.config.keep_entries);
        }
    }
}
