//! Tests of backup and restore.

use std::fs;
use std::path::{Path, PathBuf};

use berth_raft::{Membership, RaftConfig, RaftNode, RaftRole, RaftSnapshot, SnapshotMeta};
use berth_raft_store::{
    StoreBackend, StoreError, StoreOptions, backup, open, read_backup_info, restore,
};
use bytes::Bytes;

use crate::support::{BACKENDS, options_with_journal};

fn snapshot() -> RaftSnapshot {
    RaftSnapshot {
        meta: SnapshotMeta {
            index: 70,
            term: 9,
            membership: Membership::from_voters([1, 2, 3]),
        },
        data: Bytes::from_static(b"the whole state"),
    }
}

/// Writes a backup with 2,500 history records, in which record `n` belongs to job `10_000 + n`.
fn write_backup(dir: &Path, backend: StoreBackend) -> PathBuf {
    let (_, store, history) = open(&dir.join("old"), backend, options(1)).unwrap();
    let rows: Vec<_> = (1..=2_500)
        .map(|seq| (seq, 10_000 + seq, Bytes::from(format!("job {seq}"))))
        .collect();
    history.append(&rows).unwrap();
    let path = dir.join("cluster.backup");
    let info = backup(&path, "c-1", 1_700_000_000_000, &snapshot(), &*history).unwrap();
    assert_eq!(info.bytes, fs::metadata(&path).unwrap().len());
    assert_eq!(read_backup_info(&path).unwrap(), info);
    assert_eq!(info.history_count, 2_500);
    assert_eq!(info.meta, snapshot().meta);
    assert_eq!(info.cluster, "c-1");
    drop((store, history));
    path
}

fn options(member: u64) -> StoreOptions {
    options_with_journal(member, 16 << 10)
}

/// Ticks two members and exchanges their messages for long enough to elect a leader.
fn run_election(members: &mut [RaftNode]) {
    for _ in 0..60 {
        for (from, to) in [(0, 1), (1, 0)] {
            members[from].tick();
            for _ in 0..4 {
                let ready = members[from].ready();
                if let Some(batch) = ready.persist {
                    members[from].on_persisted(batch.number).unwrap();
                }
                for message in ready.messages {
                    members[to].step(message).unwrap();
                }
            }
        }
    }
}

/// Restores the store of `member`, in a cluster whose only voter is member 1.
fn restore_member(
    path: &Path,
    dir: &Path,
    backend: StoreBackend,
    member: u64,
) -> Result<(), StoreError> {
    let voters = Membership::from_voters([1]);
    restore(path, dir, backend, options(member), voters).map(drop)
}

#[test]
fn restored_group_keeps_all_data_and_starts_in_a_later_term() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let path = write_backup(dir.path(), backend);
        let voters = Membership::from_voters([11, 12]);
        let mut members = Vec::new();
        for id in [11, 12] {
            let store = dir.path().join(format!("new-{id}"));
            restore(&path, &store, backend, options(id), voters.clone()).unwrap();
            let (recovered, _log, history) = open(&store, backend, options(id)).unwrap();
            let restored = recovered.snapshot.clone().unwrap();
            assert_eq!(restored.data, snapshot().data);
            assert!(restored.meta.term > snapshot().meta.term);
            assert!(restored.meta.index > snapshot().meta.index);
            assert_eq!(recovered.membership, voters);
            assert_eq!(restored.meta.membership, voters);
            assert_eq!((history.count(), history.last_seq()), (2_500, Some(2_500)));
            assert_eq!(
                history.get(12_000).unwrap(),
                Some(Bytes::from_static(b"job 2000"))
            );
            let config = RaftConfig {
                id,
                ..RaftConfig::default()
            };
            members.push(RaftNode::new(config, recovered).unwrap());
        }

        run_election(&mut members);
        assert!(
            members
                .iter()
                .any(|m| m.role() == RaftRole::Leader && m.is_ready_to_lead())
        );
        // The snapshot at index 70 is restored at 71, so the log starts at 72.
        assert!(members.iter().all(|m| m.status().first_index == 72));
    }
}

#[test]
fn restore_rejects_a_non_empty_directory_and_a_non_voter() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_backup(dir.path(), StoreBackend::Sled);
    let non_empty = restore_member(&path, &dir.path().join("old"), StoreBackend::Sled, 1);
    assert!(
        matches!(non_empty, Err(StoreError::NotEmpty { .. })),
        "{non_empty:?}"
    );
    let non_voter = restore_member(&path, &dir.path().join("new"), StoreBackend::Sled, 2);
    assert!(
        matches!(non_voter, Err(StoreError::Invalid(_))),
        "{non_voter:?}"
    );
    assert!(!dir.path().join("new").exists());
}

#[test]
fn corrupt_backup_restores_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_backup(dir.path(), StoreBackend::Redb);
    let intact = fs::read(&path).unwrap();
    // Truncated files, then files with one flipped bit.
    let mut cases: Vec<Vec<u8>> = [0, 7, 20, intact.len() / 2, intact.len() - 1]
        .map(|n| intact[..n].to_vec())
        .into();
    for offset in (0..intact.len()).step_by(intact.len() / 40) {
        let mut bytes = intact.clone();
        bytes[offset] ^= 0x10;
        cases.push(bytes);
    }
    for bytes in cases {
        fs::write(&path, bytes).unwrap();
        let target = dir.path().join("new");
        let result = restore_member(&path, &target, StoreBackend::Redb, 1);
        assert!(
            matches!(result, Err(StoreError::Backup { .. })),
            "{result:?}"
        );
        assert!(!target.exists());
    }
}

#[test]
fn missing_file_is_reported_as_an_unusable_backup() {
    let dir = tempfile::tempdir().unwrap();
    let missing = read_backup_info(&dir.path().join("nowhere"));
    assert!(matches!(missing, Err(StoreError::Backup { .. })));
}

#[test]
fn huge_file_is_rejected_without_being_read_in_full() {
    let dir = tempfile::tempdir().unwrap();
    let path = write_backup(dir.path(), StoreBackend::Redb);
    let file = fs::File::options().write(true).open(&path).unwrap();
    let full_length = file.metadata().unwrap().len();
    // Zeros follow the whole backup, only its 8-byte magic, or nothing.
    for (kept, cause) in [
        (full_length, "damaged"),
        (8, "damaged"),
        (0, "not a backup"),
    ] {
        file.set_len(kept).unwrap();
        // Sparse, and larger than memory.
        file.set_len(1 << 40).unwrap();
        let error = read_backup_info(&path).unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
