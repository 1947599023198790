//! The log and the history across reopening, including failed writes and the repair of gaps in the history.

use std::ops::RangeInclusive;
use std::path::Path;

use berth_raft::{Membership, PersistBatch, RaftEntry, RaftSnapshot, RecoveredLog, SnapshotMeta};
use berth_raft_store::{HistoryStore, StoreBackend, StoreError, StoreOptions, open};
use bytes::Bytes;

use crate::support::{BACKENDS, append_batch, options_with_journal};

// Key prefixes of the history's records and of its job index.
const SEQ_TAG: u8 = 1;
const JOB_TAG: u8 = 2;

fn options() -> StoreOptions {
    options_with_journal(1, 64 << 10)
}

fn batch(indexes: RangeInclusive<u64>, term: u64, commit: u64) -> PersistBatch {
    let entries = indexes.map(|i| RaftEntry::normal(i, term, Bytes::from(vec![i as u8; 300])));
    append_batch(entries.collect(), term, commit)
}

#[test]
fn log_reopens_with_conflicts_resolved() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let mut model = RecoveredLog::default();
        let (blank, mut store, history) = open(dir.path(), backend, options()).unwrap();
        assert!(blank.is_blank());
        let first = PersistBatch {
            membership: Some(Membership::from_voters([1, 2, 3])),
            ..PersistBatch::default()
        };
        let mut batches = vec![first, batch(1..=50, 1, 0)];
        batches.extend((51..=400).map(|i| batch(i..=i, 1, i - 1)));
        // A later term replaces the last two entries with one.
        batches.push(batch(399..=399, 2, 398));
        for group in batches.chunks(3) {
            store.persist(group).unwrap();
            for batch in group {
                model.apply(batch);
            }
        }
        drop((store, history));

        let (recovered, ..) = open(dir.path(), backend, options()).unwrap();
        assert_eq!(recovered, model);
        assert_eq!(recovered.last_index(), 399);
    }
}

#[test]
fn snapshot_compacts_the_log_and_survives_reopening() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let (_, mut store, history) = open(dir.path(), backend, options()).unwrap();
        store.persist(&[batch(1..=5_000, 1, 5_000)]).unwrap();
        let meta = SnapshotMeta {
            index: 4_900,
            term: 1,
            membership: Membership::from_voters([1]),
        };
        let snapshot = RaftSnapshot {
            meta: meta.clone(),
            data: Bytes::from(vec![9; 100_000]),
        };
        let compaction = PersistBatch {
            snapshot: Some(snapshot.clone()),
            membership: Some(meta.membership.clone()),
            compact_to: Some(4_800),
            ..PersistBatch::default()
        };
        store.persist(&[compaction]).unwrap();
        store.persist(&[batch(5_001..=5_001, 1, 5_000)]).unwrap();
        drop((store, history));

        let (recovered, ..) = open(dir.path(), backend, options()).unwrap();
        assert_eq!(recovered.snapshot, Some(snapshot));
        assert_eq!(recovered.membership, meta.membership);
        assert_eq!(recovered.entries[0].index, 4_801);
        assert_eq!(recovered.last_index(), 5_001);
    }
}

#[test]
fn history_is_indexed_by_sequence_and_by_job() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let (_, store, history) = open(dir.path(), backend, options()).unwrap();
        let record = |seq: u64| (seq, 100 + seq, Bytes::from(format!("job {seq}")));
        history
            .append(&(1..=20).map(record).collect::<Vec<_>>())
            .unwrap();
        // Records 15 to 20 are appended again, and must count once.
        history
            .append(&(15..=25).map(record).collect::<Vec<_>>())
            .unwrap();
        let check = |history: &dyn HistoryStore| {
            assert_eq!((history.count(), history.last_seq()), (25, Some(25)));
            assert_eq!(
                history.get(107).unwrap(),
                Some(Bytes::from_static(b"job 7"))
            );
            assert_eq!(history.get(7).unwrap(), None);
            assert_eq!(
                history.scan(24, 9, false).unwrap(),
                vec![record(24), record(25)]
            );
            assert_eq!(
                history.scan(3, 2, true).unwrap(),
                vec![record(3), record(2)]
            );
        };
        check(&*history);
        drop((store, history));
        let (_, store, history) = open(dir.path(), backend, options()).unwrap();
        check(&*history);
        drop((store, history));
    }
}

#[test]
fn failed_write_blocks_later_writes() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let (_, mut store, history) = open(dir.path(), backend, options()).unwrap();
        store.persist(&[batch(1..=3, 1, 0)]).unwrap();
        // A directory in the place of the snapshot makes writing it fail.
        let meta = SnapshotMeta {
            index: 9,
            term: 1,
            membership: Membership::from_voters([1]),
        };
        let name = format!("snapshot-{:020}-1", meta.index);
        std::fs::create_dir(dir.path().join(&name)).unwrap();
        let install = PersistBatch {
            reset_log: true,
            snapshot: Some(RaftSnapshot {
                meta,
                data: Bytes::from_static(b"x"),
            }),
            must_sync: true,
            ..PersistBatch::default()
        };
        assert!(matches!(
            store.persist(&[install]),
            Err(StoreError::Io { .. })
        ));
        let next = store.persist(&[batch(4..=4, 1, 0)]);
        assert!(matches!(next, Err(StoreError::Failed(_))), "{next:?}");
        drop((store, history));

        std::fs::remove_dir(dir.path().join(&name)).unwrap();
        let (recovered, ..) = open(dir.path(), backend, options()).unwrap();
        assert_eq!(recovered.last_index(), 3);
    }
}

#[test]
fn history_gap_can_be_filled_later() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let (_, store, history) = open(dir.path(), backend, options()).unwrap();
        let record = |seq: u64| (seq, seq % 3, Bytes::from(format!("record {seq}")));
        // The first append is unordered, repeats a record, and leaves out 2 to 7.
        history
            .append(&[record(9), record(1), record(8), record(9)])
            .unwrap();
        history
            .append(&(2..=9).map(record).collect::<Vec<_>>())
            .unwrap();
        assert_eq!(
            history.scan(0, 99, false).unwrap(),
            (1..=9).map(record).collect::<Vec<_>>()
        );
        // Record `n` belongs to job `n % 3`. Filling the gap must not displace the newer records 8 and 9.
        for (job, newest_seq) in [(0, 9), (1, 7), (2, 8)] {
            let (_, _, payload) = record(newest_seq);
            assert_eq!(history.get(job).unwrap(), Some(payload));
        }
        assert_eq!((history.count(), history.last_seq()), (9, Some(9)));
        drop((store, history));
    }
}

/// Overwrites raw history rows, given as tag, number and value. `None` deletes the row.
fn corrupt_history(file: &Path, rows: &[(u8, u64, Option<&[u8]>)]) {
    const HISTORY: redb::TableDefinition<&[u8], &[u8]> = redb::TableDefinition::new("history");
    let db = redb::Database::open(file).unwrap();
    let tx = db.begin_write().unwrap();
    {
        let mut table = tx.open_table(HISTORY).unwrap();
        for (tag, number, bytes) in rows {
            let key = [&[*tag][..], &number.to_be_bytes()].concat();
            match bytes {
                Some(bytes) => table.insert(&key[..], bytes).map(drop).unwrap(),
                None => assert!(table.remove(&key[..]).unwrap().is_some()),
            }
        }
    }
    tx.commit().unwrap();
}

#[test]
fn lost_history_records_are_detected_and_refilled() {
    for (backend, file) in [
        (StoreBackend::Sled, "history.redb"),
        (StoreBackend::Redb, "redb"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let payload = |seq: u64| Bytes::from(vec![seq as u8; 90]);
        let record = |seq: u64| (seq, 1_000 + seq, payload(seq));
        let (_, store, history) = open(dir.path(), backend, options()).unwrap();
        history
            .append(&(1..=100).map(record).collect::<Vec<_>>())
            .unwrap();
        drop((store, history));
        // Record 40 is damaged, 50 is gone, and job 1060 is missing from the job index.
        let lost = [
            (SEQ_TAG, 40, Some(&b"noise"[..])),
            (SEQ_TAG, 50, None),
            (JOB_TAG, 1_060, None),
        ];
        corrupt_history(&dir.path().join(file), &lost);

        let (_, _store, history) = open(dir.path(), backend, options()).unwrap();
        assert_eq!(history.get(1_060).unwrap(), None);
        let first = history.verify(1..=100, 70).unwrap();
        let rest = history.verify(first.next_seq.unwrap()..=100, 70).unwrap();
        assert_eq!(rest.next_seq, Some(101));
        assert_eq!((first.valid + rest.valid, first.damaged), (98, 1));
        // `verify` deletes the damaged record, but cannot see the missing one, which the caller must report.
        assert_eq!(history.count(), 99);
        history.record_missing(1).unwrap();
        assert_eq!(history.count(), 98);
        assert_eq!(history.get(1_060).unwrap(), Some(payload(60)));

        history.append(&[record(40), record(50)]).unwrap();
        assert_eq!(history.count(), 100);
        for seq in [40, 50] {
            assert_eq!(history.get(1_000 + seq).unwrap(), Some(payload(seq)));
        }
    }
}
