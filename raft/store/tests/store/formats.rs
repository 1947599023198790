//! Stores that earlier versions wrote open whole, whichever way their masters ended.
//!
//! `formats/1d2f392.tar.gz` has one directory for each engine and end, written by that commit: 300 entries, a snapshot at 120 that
//! gave up the first 100, and 300 finished jobs. Entry 250 is longer than what sled keeps in its pages.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use berth_fake_host::disk::Disk;
use berth_raft::{Entry, Membership, Persist, Recovered};
use berth_raft_store::{Backend, HistoryStore, StoreOptions, open};
use bytes::Bytes;
use flate2::read::GzDecoder;

const RELEASE: &str = "1d2f392";
/// The store that the test `opener` opens, if this test binary is started for that.
const DIR: &str = "BERTH_STORE_FORMATS_DIR";

fn options() -> StoreOptions {
    StoreOptions {
        journal_bytes: 32 << 10,
        cluster: Some("fixture".to_owned()),
        ..StoreOptions::new(2)
    }
}

fn data(index: u64) -> Bytes {
    let length = match index {
        250 => 200_000,
        _ => 100 + index as usize * 7 % 500,
    };
    Bytes::from(vec![index as u8; length])
}

fn unpack() -> tempfile::TempDir {
    let path =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/formats/{RELEASE}.tar.gz"));
    let place = tempfile::tempdir().unwrap();
    tar::Archive::new(GzDecoder::new(File::open(path).unwrap()))
        .unpack(place.path())
        .unwrap();
    place
}

fn check(recovered: &Recovered, history: &dyn HistoryStore, last: u64) {
    assert_eq!(recovered.hard_state.vote, 2);
    assert_eq!(recovered.membership, Membership::of_voters([1, 2, 3]));
    let snapshot = recovered.snapshot.as_ref().unwrap();
    assert_eq!((snapshot.meta.index, snapshot.data.len()), (120, 3_000));
    let indexes: Vec<u64> = recovered.entries.iter().map(|e| e.index).collect();
    assert_eq!(indexes, (101..=last).collect::<Vec<_>>());
    assert!(recovered.entries.iter().all(|e| e.data == data(e.index)));
    // A killed master has them again from its log.
    for seq in 1..=history.last_seq().unwrap().max(120) {
        let found = history.get(1_000 + seq).unwrap().unwrap();
        assert_eq!(found[..], seq.to_le_bytes());
    }
}

#[test]
fn the_stores_of_the_release_open_whole_and_are_written_on() {
    let place = unpack();
    for backend in [Backend::Sled, Backend::Redb] {
        for end in ["killed", "stopped"] {
            let dir = place.path().join(format!("{}-{end}", backend.name()));
            for last in 300..303 {
                let (recovered, mut store, history) = open(&dir, backend, options()).unwrap();
                check(&recovered, &*history, last);
                let next = Persist {
                    entries: vec![Entry::normal(last + 1, 1, data(last + 1))],
                    must_sync: true,
                    ..Persist::default()
                };
                store.persist(&[next]).unwrap();
            }
        }
    }
}

#[test]
fn opener() {
    if let Ok(dir) = std::env::var(DIR) {
        let (recovered, _store, history) = open(Path::new(&dir), Backend::Sled, options()).unwrap();
        check(&recovered, &*history, 300);
    }
}

#[test]
fn what_sled_left_behind_when_it_was_killed_at_its_start_is_repaired() {
    let place = unpack();
    let dir = place.path().join("sled-killed");
    let sled = dir.join("sled");
    let snapshots = || -> Vec<PathBuf> {
        let names = fs::read_dir(&sled).unwrap().map(|e| e.unwrap().path());
        names
            .filter(|path| path.display().to_string().contains("/snap."))
            .collect()
    };
    assert!(!snapshots().is_empty());
    for snapshot in snapshots() {
        let length = fs::metadata(&snapshot).unwrap().len();
        let file = File::options().write(true).open(&snapshot).unwrap();
        file.set_len(length / 2).unwrap();
    }
    fs::write(sled.join("snap.0000000000000000.generating"), b"short").unwrap();
    let (recovered, _store, history) = open(&dir, Backend::Sled, options()).unwrap();
    check(&recovered, &*history, 300);
}

mod full_size {
    use super::*;

    #[test]
    fn a_store_is_taken_over_wherever_that_was_cut_short() {
        let open_once = |dir: &Path, disk: &Disk, syncs: u32| {
            let mut command = Command::new(std::env::current_exe().unwrap());
            command.args(["formats::opener", "--exact"]).env(DIR, dir);
            disk.hold_for(&mut command, syncs).unwrap();
            command.output().unwrap().status.success()
        };
        for syncs in 0.. {
            let place = unpack();
            let dir = place.path().join("sled-stopped");
            let disk = Disk::new(&dir, &place.path().join("synced")).unwrap();
            let is_over = open_once(&dir, &disk, syncs);
            disk.cut(syncs.into()).unwrap();
            assert!(open_once(&dir, &disk, u32::MAX), "cut at sync {syncs}");
            if is_over {
                assert!(syncs > 5, "{syncs}");
                break;
            }
        }
    }
}
