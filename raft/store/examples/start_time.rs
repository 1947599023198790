//! Measures how long a store with many finished jobs takes to open.
//!
//! ```text
//! cargo run --release -p berth-raft-store --example start_time -- [JOBS]
//! ```
#![allow(clippy::print_stdout)]

use std::path::Path;
use std::time::Instant;

use berth_raft::{HardState, PersistBatch, RaftEntry};
use berth_raft_store::{StoreBackend, StoreError, StoreOptions, open};
use bytes::Bytes;

/// Size of the record of a finished single-task job.
const ROW_BYTES: usize = 700;
const ROWS_PER_BATCH: u64 = 1_000;
/// Entries since the last snapshot.
const ENTRIES: u64 = 20_000;
const ENTRIES_PER_BATCH: u64 = 64;
const STARTS: usize = 3;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let jobs: u64 = std::env::args().nth(1).map_or(Ok(100_000), |n| n.parse())?;
    println!("{jobs} finished jobs, {ENTRIES} log entries");
    for backend in [StoreBackend::Redb, StoreBackend::Sled] {
        let name = backend.name();
        let dir = tempfile::tempdir()?;
        let started = Instant::now();
        write_store(dir.path(), backend, jobs)?;
        println!("{name:<6} written and closed in {:.2?}", started.elapsed());
        for _ in 0..STARTS {
            let started = Instant::now();
            let _store = open(dir.path(), backend, StoreOptions::new(1))?;
            println!("{name:<6} opened in {:.2?}", started.elapsed());
        }
    }
    Ok(())
}

fn write_store(dir: &Path, backend: StoreBackend, jobs: u64) -> Result<(), StoreError> {
    let (_, mut log, history) = open(dir, backend, StoreOptions::new(1))?;
    for first in (1..=jobs).step_by(ROWS_PER_BATCH as usize) {
        let end = (first + ROWS_PER_BATCH).min(jobs + 1);
        let row = |seq| (seq, seq, Bytes::from(vec![seq as u8; ROW_BYTES]));
        history.append(&(first..end).map(row).collect::<Vec<_>>())?;
    }
    for first in (1..=ENTRIES).step_by(ENTRIES_PER_BATCH as usize) {
        let end = (first + ENTRIES_PER_BATCH).min(ENTRIES + 1);
        let entry = |index| RaftEntry::normal(index, 1, Bytes::from(vec![7; ROW_BYTES]));
        log.persist(&[PersistBatch {
            entries: (first..end).map(entry).collect(),
            hard_state: Some(HardState {
                term: 1,
                ..HardState::default()
            }),
            must_sync: true,
            ..PersistBatch::default()
        }])?;
    }
    Ok(())
}
