//! A writer is killed (`kill -9`) repeatedly, and everything that it acknowledged must survive.
//!
//! The writer is this test binary, running only the test `writer` with a directory in its environment. It prints the
//! last index of every batch after `persist` has returned.

#![allow(clippy::print_stdout)]

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use berth_raft::{RaftEntry, RecoveredLog};
use berth_raft_store::{StoreBackend, StoreOptions, open};
use bytes::Bytes;

use crate::support::{
    BACKENDS, WriterProcess, append_batch, compaction_batch, options_with_journal, parse_ack,
};

const DIR_ENV: &str = "BERTH_STORE_KILL_DIR";
const BACKEND_ENV: &str = "BERTH_STORE_KILL_BACKEND";

/// Entries between snapshots.
const SNAPSHOT_EVERY: u64 = 97;
const SNAPSHOT_BYTES: usize = 3_000;
const KEPT_ENTRIES: u64 = 50;

fn options() -> StoreOptions {
    options_with_journal(1, 64 << 10)
}

/// The bytes of an entry can be computed from its index, so the reader needs no record of what was written.
fn data(index: u64) -> Bytes {
    Bytes::from(index.to_le_bytes().repeat(1 + (index % 40) as usize))
}

/// The child process, which writes until it is killed. Does nothing when run as an ordinary test.
#[test]
fn writer() {
    let (Ok(dir), Ok(backend)) = (std::env::var(DIR_ENV), std::env::var(BACKEND_ENV)) else {
        return;
    };
    let (recovered, mut store, _history) =
        open(Path::new(&dir), backend.parse().unwrap(), options()).unwrap();
    let mut next = recovered.last_index() + 1;
    loop {
        let count = 1 + next % 5;
        let entries = (next..next + count).map(|index| RaftEntry::normal(index, 1, data(index)));
        let mut batches = vec![append_batch(entries.collect(), 1, next - 1)];
        next += count;
        // True if this batch has crossed a multiple of `SNAPSHOT_EVERY`.
        let is_snapshot_due = next % SNAPSHOT_EVERY < count;
        if is_snapshot_due {
            batches.push(compaction_batch(next - 1, SNAPSHOT_BYTES, KEPT_ENTRIES));
        }
        store.persist(&batches).unwrap();
        println!("acked {}", next - 1);
    }
}

/// Starts a writer, kills it after more than `min_acks` acknowledgements, and returns the last acknowledged index.
fn write_and_kill(dir: &Path, backend: StoreBackend, min_acks: usize) -> u64 {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["kill::writer", "--exact", "--nocapture"])
        .env(DIR_ENV, dir)
        .env(BACKEND_ENV, backend.name())
        .stdout(Stdio::piped())
        .process_group(0);
    let (writer, output) = WriterProcess::spawn(command);
    let mut acks = output.filter_map(parse_ack);
    let last_ack = acks.nth(min_acks).expect("the writer exited early");
    drop(writer);
    // Include the acknowledgements printed just before the kill.
    acks.last().unwrap_or(last_ack)
}

fn assert_recovered(recovered: &RecoveredLog, acked: u64) {
    let last = recovered.last_index();
    assert!(last >= acked, "acknowledged {acked}, found {last}");
    for entry in &recovered.entries {
        assert_eq!(entry.data, data(entry.index));
    }
}

#[test]
fn acknowledged_entries_survive_a_killed_writer() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let mut snapshot_index = 0;
        for round in 0..12 {
            // Each writer runs longer, so the kills fall at different points between snapshots and journal switches.
            let acked = write_and_kill(dir.path(), backend, 1 + round * 37);
            let (recovered, store, history) = open(dir.path(), backend, options()).unwrap();
            assert_recovered(&recovered, acked);
            if let Some(snapshot) = recovered.snapshot {
                snapshot_index = snapshot.meta.index;
            }
            drop((store, history));
        }
        assert!(snapshot_index > 0, "no snapshot was ever recovered");
    }
}
