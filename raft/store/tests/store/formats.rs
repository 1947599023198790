//! Stores written by earlier versions open intact, whether their masters were stopped or killed.
//!
//! `formats/1d2f392.tar.gz` was written by that commit, and has one directory per engine and kind of shutdown. Each
//! holds 300 entries, a snapshot at 120 that compacted the first 100, and 300 finished jobs. Entry 250 is too large for
//! sled's pages.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_fake_host::disk::FaultyDisk;
use berth_raft::{Membership, PersistBatch, RaftEntry, RecoveredLog};
use berth_raft_store::{HistoryStore, StoreBackend, StoreOptions, open};
use bytes::Bytes;
use flate2::read::GzDecoder;

use crate::support::BACKENDS;

const RELEASE: &str = "1d2f392";
/// Names the store for `opener`, when this test binary runs as a child process.
const DIR_ENV: &str = "BERTH_STORE_FORMATS_DIR";

fn options() -> StoreOptions {
    StoreOptions {
        journal_bytes: 32 << 10,
        cluster: Some("fixture".to_owned()),
        ..StoreOptions::new(2)
    }
}

/// The payload that the fixture has at `index`.
fn data(index: u64) -> Bytes {
    let length = match index {
        250 => 200_000,
        _ => 100 + index as usize * 7 % 500,
    };
    Bytes::from(vec![index as u8; length])
}

fn unpack_fixture() -> tempfile::TempDir {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/formats/{RELEASE}.tar.gz"));
    let root = tempfile::tempdir().unwrap();
    tar::Archive::new(GzDecoder::new(File::open(path).unwrap()))
        .unpack(root.path())
        .unwrap();
    root
}

/// Asserts that the store holds everything that the fixture was written with, and that its log ends at `last`.
fn assert_fixture(recovered: &RecoveredLog, history: &dyn HistoryStore, last: u64) {
    assert_eq!(recovered.hard_state.vote, 2);
    assert_eq!(recovered.membership, Membership::from_voters([1, 2, 3]));
    let snapshot = recovered.snapshot.as_ref().unwrap();
    assert_eq!((snapshot.meta.index, snapshot.data.len()), (120, 3_000));
    let indexes: Vec<u64> = recovered.entries.iter().map(|e| e.index).collect();
    assert_eq!(indexes, (101..=last).collect::<Vec<_>>());
    assert!(recovered.entries.iter().all(|e| e.data == data(e.index)));
    // A killed master may lack the records after the snapshot, and recreates them from its log.
    for seq in 1..=history.last_seq().unwrap().max(120) {
        let record = history.get(1_000 + seq).unwrap().unwrap();
        assert_eq!(record[..], seq.to_le_bytes());
    }
}

#[test]
fn released_stores_open_intact_and_accept_writes() {
    let root = unpack_fixture();
    for backend in BACKENDS {
        for shutdown in ["killed", "stopped"] {
            let dir = root.path().join(format!("{}-{shutdown}", backend.name()));
            // Each round must also find the entry that the previous one appended.
            for last in 300..303 {
                let (recovered, mut store, history) = open(&dir, backend, options()).unwrap();
                assert_fixture(&recovered, &*history, last);
                let next = PersistBatch {
                    entries: vec![RaftEntry::normal(last + 1, 1, data(last + 1))],
                    must_sync: true,
                    ..PersistBatch::default()
                };
                store.persist(&[next]).unwrap();
            }
        }
    }
}

/// The child process of the power-cut test. Does nothing when run as an ordinary test.
#[test]
fn opener() {
    if let Ok(dir) = std::env::var(DIR_ENV) {
        let (recovered, _store, history) =
            open(Path::new(&dir), StoreBackend::Sled, options()).unwrap();
        assert_fixture(&recovered, &*history, 300);
    }
}

#[test]
fn partial_sled_snapshots_are_repaired() {
    let root = unpack_fixture();
    let dir = root.path().join("sled-killed");
    let sled = dir.join("sled");
    let snapshots: Vec<PathBuf> = fs::read_dir(&sled)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.display().to_string().contains("/snap."))
        .collect();
    assert!(!snapshots.is_empty());
    for snapshot in snapshots {
        let length = fs::metadata(&snapshot).unwrap().len();
        let file = File::options().write(true).open(&snapshot).unwrap();
        file.set_len(length / 2).unwrap();
    }
    fs::write(sled.join("snap.0000000000000000.generating"), b"short").unwrap();
    let (recovered, _store, history) = open(&dir, StoreBackend::Sled, options()).unwrap();
    assert_fixture(&recovered, &*history, 300);
}

mod full_size {
    use super::*;

    #[test]
    fn migration_survives_a_power_cut_at_any_sync() {
        let open_once = |dir: &Path, disk: &FaultyDisk, syncs: u32| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command
                .args(["formats::opener", "--exact"])
                .env(DIR_ENV, dir);
            disk.attach_with_sync_limit(&mut command, syncs).unwrap();
            command.output().unwrap().status.success()
        };
        // Allow one more sync each time, until the migration completes.
        for syncs in 0.. {
            let root = unpack_fixture();
            let dir = root.path().join("sled-stopped");
            let disk = FaultyDisk::new(&dir, &root.path().join("synced")).unwrap();
            let completed = open_once(&dir, &disk, syncs);
            disk.cut_power(syncs.into()).unwrap();
            assert!(open_once(&dir, &disk, u32::MAX), "cut at sync {syncs}");
            if completed {
                assert!(syncs > 5, "the migration took only {syncs} syncs");
                break;
            }
        }
    }
}
