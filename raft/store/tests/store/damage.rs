//! Opening a store that is damaged, half created, in use or someone else's. A damaged store must either recover all
//! acknowledged data, or report the damage and how to repair it.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use berth_raft::{
    HardState, Membership, PersistBatch, RaftEntry, RaftSnapshot, RecoveredLog, SnapshotMeta,
};
use berth_raft_store::{StoreBackend, StoreError, StoreOptions, open};
use bytes::Bytes;
use tempfile::TempDir;

use crate::support::{BACKENDS, options_with_journal};

fn options() -> StoreOptions {
    options_with_journal(3, 32 << 10)
}

fn batch_at(index: u64) -> PersistBatch {
    let term = 1 + index / 100;
    let data = Bytes::from(vec![index as u8; 200]);
    PersistBatch {
        number: index,
        entries: vec![RaftEntry::normal(index, term, data)],
        hard_state: Some(HardState {
            term,
            vote: 3,
            commit: index - 1,
        }),
        must_sync: true,
        ..PersistBatch::default()
    }
}

/// Writes a snapshot and `count` batches, and copies the open store to `copy`, as a kill would leave it. Returns the
/// expected log.
fn write_crash_image(backend: StoreBackend, count: u64, copy: &Path) -> RecoveredLog {
    let dir = tempfile::tempdir().unwrap();
    let (_, mut store, history) = open(dir.path(), backend, options()).unwrap();
    let mut model = RecoveredLog::default();
    let mut persist = |batch: PersistBatch| {
        store.persist(std::slice::from_ref(&batch)).unwrap();
        model.apply(&batch);
    };
    persist(PersistBatch {
        membership: Some(Membership::from_voters([1, 2, 3])),
        must_sync: true,
        ..PersistBatch::default()
    });
    // A snapshot that replaces the log is durable on return, whatever the background does.
    let meta = SnapshotMeta {
        index: 10,
        term: 1,
        membership: Membership::from_voters([1, 2, 3]),
    };
    persist(PersistBatch {
        reset_log: true,
        membership: Some(meta.membership.clone()),
        snapshot: Some(RaftSnapshot {
            meta,
            data: Bytes::from(vec![5; 5_000]),
        }),
        hard_state: Some(HardState {
            term: 1,
            vote: 3,
            commit: 10,
        }),
        must_sync: true,
        ..PersistBatch::default()
    });
    for index in 11..=10 + count {
        persist(batch_at(index));
    }
    copy_dir(dir.path(), copy);
    drop((store, history));
    model
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        if entry.file_type().unwrap().is_dir() {
            copy_dir(&entry.path(), &target);
        } else {
            fs::copy(entry.path(), target).unwrap();
        }
    }
}

fn temporary_copy(from: &Path) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    copy_dir(from, dir.path());
    dir
}

fn open_for_writing(path: &Path) -> File {
    File::options().write(true).open(path).unwrap()
}

fn files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// Opens a store and returns whether it recovered. Panics unless it matches `model` or reports corruption with the
/// repair command.
fn try_recover(dir: &Path, backend: StoreBackend, model: &RecoveredLog, case: &str) -> bool {
    match open(dir, backend, options()) {
        Ok((recovered, store, history)) => {
            assert!(
                recovered == *model,
                "{case}: data was lost silently, and the log ends at {}",
                recovered.last_index()
            );
            drop((store, history));
            true
        }
        Err(e @ StoreError::Corrupt { .. }) => {
            let text = e.to_string();
            assert!(text.contains("berth masters replace 3"), "{case}: {text}");
            false
        }
        Err(e) => panic!("{case}: {e}"),
    }
}

#[test]
fn killed_store_recovers_everything() {
    for backend in BACKENDS {
        for count in [0, 1, 50, 700] {
            let dir = tempfile::tempdir().unwrap();
            let model = write_crash_image(backend, count, dir.path());
            assert!(try_recover(dir.path(), backend, &model, "untouched"));
            // Recover again from the files that the first recovery left.
            assert!(try_recover(dir.path(), backend, &model, "recovered"));
        }
    }
}

#[test]
fn truncated_file_never_loses_data_silently() {
    for backend in BACKENDS {
        let intact = tempfile::tempdir().unwrap();
        let model = write_crash_image(backend, 600, intact.path());
        let mut refused = 0;
        for file in files_in(intact.path()) {
            let length = fs::metadata(&file).unwrap().len();
            let name = file.strip_prefix(intact.path()).unwrap();
            // 64 bytes is the size of a header block, and 4,096 that of the smallest valid journal.
            let cuts = [
                0,
                1,
                63,
                64,
                100,
                4_096,
                length / 3,
                length / 2,
                length - length / 10,
                length.saturating_sub(1),
            ];
            for cut in cuts.into_iter().filter(|cut| *cut < length) {
                let dir = temporary_copy(intact.path());
                open_for_writing(&dir.path().join(name))
                    .set_len(cut)
                    .unwrap();
                let case = format!("{name:?} of {length} bytes cut to {cut} ({backend:?})");
                if !try_recover(dir.path(), backend, &model, &case) {
                    refused += 1;
                }
            }
        }
        // Guard against a vacuous run, in which no cut hit anything that mattered.
        assert!(refused > 10, "{refused} cuts refused");
    }
}

#[test]
fn torn_unacknowledged_record_is_ignored() {
    for backend in BACKENDS {
        let before = tempfile::tempdir().unwrap();
        let after = tempfile::tempdir().unwrap();
        let model = write_crash_image(backend, 20, before.path());
        write_crash_image(backend, 21, after.path());
        // The first bytes of the next record reached the disk, the acknowledgement did not.
        for name in ["journal-a", "journal-b"] {
            let old = fs::read(before.path().join(name)).unwrap();
            let new = fs::read(after.path().join(name)).unwrap();
            let Some(offset) = old.iter().zip(&new).position(|(a, b)| a != b) else {
                continue;
            };
            open_for_writing(&before.path().join(name))
                .write_all_at(&new[offset..offset + 40], offset as u64)
                .unwrap();
        }
        assert!(try_recover(before.path(), backend, &model, "torn tail"));
    }
}

#[test]
fn store_opens_only_for_its_owner() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let options_for = |member, cluster: &str| StoreOptions {
            cluster: Some(cluster.to_owned()),
            ..options_with_journal(member, 8 << 10)
        };
        drop(open(dir.path(), backend, options_for(3, "a")).unwrap());
        let other = match backend {
            StoreBackend::Sled => StoreBackend::Redb,
            StoreBackend::Redb => StoreBackend::Sled,
        };
        // Another member, another cluster and another backend.
        for (backend, options) in [
            (backend, options_for(4, "a")),
            (backend, options_for(3, "b")),
            (other, options_for(3, "a")),
        ] {
            let result = open(dir.path(), backend, options).map(drop);
            assert!(
                matches!(result, Err(StoreError::Mismatch { .. })),
                "{result:?}"
            );
        }

        // The owner can still open the store, but not twice at once.
        let (recovered, store, _history) = open(dir.path(), backend, options_for(3, "a")).unwrap();
        assert!(recovered.is_blank());
        let reopened = open(dir.path(), backend, options_for(3, "a")).map(drop);
        assert!(
            matches!(reopened, Err(StoreError::Engine { .. })),
            "{reopened:?}"
        );
        drop(store);
    }
}

#[test]
fn interrupted_creation_starts_over() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        drop(open(dir.path(), backend, options()).unwrap());
        fs::remove_file(dir.path().join("berth.format")).unwrap();
        let (recovered, mut store, history) = open(dir.path(), backend, options()).unwrap();
        assert!(recovered.is_blank());
        store.persist(&[batch_at(1)]).unwrap();
        drop((store, history));
        // Once data has been acknowledged, a missing format file is corruption.
        fs::remove_file(dir.path().join("berth.format")).unwrap();
        let result = open(dir.path(), backend, options()).map(drop);
        assert!(
            matches!(result, Err(StoreError::Corrupt { .. })),
            "{result:?}"
        );
    }
}

mod full_size {
    use super::*;

    #[test]
    fn overwritten_or_removed_file_never_loses_data_silently() {
        for backend in BACKENDS {
            let intact = tempfile::tempdir().unwrap();
            let model = write_crash_image(backend, 600, intact.path());
            for file in files_in(intact.path()) {
                let length = fs::metadata(&file).unwrap().len();
                let name = file.strip_prefix(intact.path()).unwrap();
                let mut damages: Vec<(&str, u64, Vec<u8>)> = Vec::new();
                for part in 0..8 {
                    let offset = length * part / 8;
                    let remaining = (length - offset) as usize;
                    damages.push(("zeros", offset, vec![0; remaining.min(512)]));
                    damages.push(("noise", offset, vec![0xa5; remaining.min(16)]));
                }
                damages.push(("all zeros", 0, vec![0; length as usize]));
                for (damage, offset, bytes) in damages {
                    let dir = temporary_copy(intact.path());
                    let target = open_for_writing(&dir.path().join(name));
                    target.write_all_at(&bytes, offset).unwrap();
                    let case = format!("{damage} at {offset} in {name:?} ({backend:?})");
                    try_recover(dir.path(), backend, &model, &case);
                }

                let dir = temporary_copy(intact.path());
                fs::remove_file(dir.path().join(name)).unwrap();
                let case = format!("{name:?} removed ({backend:?})");
                try_recover(dir.path(), backend, &model, &case);
            }
        }
    }
}
