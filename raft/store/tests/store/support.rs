//! Helpers shared by the store's tests.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command};

use berth_raft::{HardState, PeerId, PersistBatch, RaftEntry, RaftSnapshot, SnapshotMeta};
use berth_raft_store::{StoreBackend, StoreOptions};
use bytes::Bytes;

pub(crate) const BACKENDS: [StoreBackend; 2] = [StoreBackend::Sled, StoreBackend::Redb];

pub(crate) fn options_with_journal(member: PeerId, journal_bytes: u64) -> StoreOptions {
    StoreOptions {
        journal_bytes,
        ..StoreOptions::new(member)
    }
}

/// A synced batch that appends `entries` and votes for member 1.
pub(crate) fn append_batch(entries: Vec<RaftEntry>, term: u64, commit: u64) -> PersistBatch {
    PersistBatch {
        entries,
        hard_state: Some(HardState {
            term,
            vote: 1,
            commit,
        }),
        must_sync: true,
        ..PersistBatch::default()
    }
}

/// A batch that takes a snapshot at `index` in term 1, and keeps the last `keep` entries that it covers.
pub(crate) fn compaction_batch(index: u64, snapshot_bytes: usize, keep: u64) -> PersistBatch {
    let meta = SnapshotMeta {
        index,
        term: 1,
        ..SnapshotMeta::default()
    };
    let data = Bytes::from(vec![3; snapshot_bytes]);
    PersistBatch {
        snapshot: Some(RaftSnapshot { meta, data }),
        compact_to: Some(index.saturating_sub(keep)),
        ..PersistBatch::default()
    }
}

/// A child process that writes to a store, and is killed on drop.
pub(crate) struct WriterProcess(Child);

impl WriterProcess {
    /// Returns the process and the lines of its standard output, which must be piped.
    pub(crate) fn spawn(mut command: Command) -> (WriterProcess, impl Iterator<Item = String>) {
        let mut writer = WriterProcess(command.spawn().unwrap());
        let output = BufReader::new(writer.0.stdout.take().unwrap());
        (writer, output.lines().map_while(Result::ok))
    }
}

impl Drop for WriterProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Parses a writer's line `acked INDEX`.
pub(crate) fn parse_ack(line: String) -> Option<u64> {
    line.strip_prefix("acked ")?.parse().ok()
}
