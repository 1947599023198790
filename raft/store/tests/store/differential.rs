//! sled, redb and the model in memory are given the same batches and must agree, also after reopening.

use std::path::Path;
use std::sync::Arc;

use berth_raft::{
    EntryKind, HardState, Membership, PersistBatch, RaftEntry, RaftSnapshot, RecoveredLog,
    SnapshotMeta,
};
use berth_raft_store::{HistoryStore, LogStore, StoreBackend, open};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::support::{BACKENDS, options_with_journal};

/// An operation on the store. Positions are relative, so that they fit any log.
#[derive(Debug, Clone)]
enum StoreOp {
    /// Appends `count` entries of `size` bytes after dropping up to `back` of the last ones.
    Append {
        back: u64,
        count: u64,
        size: usize,
    },
    /// Advances the term by `term`, and votes for member `vote`.
    Vote {
        term: u64,
        vote: u64,
    },
    /// A local snapshot, `behind` the end, keeping `keep` entries before it.
    Compact {
        behind: u64,
        keep: u64,
    },
    /// A snapshot from the leader, `ahead` of the end.
    Install {
        ahead: u64,
        size: usize,
    },
    /// Appends `count` history records, starting at sequence number `from`.
    History {
        from: u64,
        count: u64,
    },
    Reopen,
}

fn ops() -> impl Strategy<Value = Vec<StoreOp>> {
    let op = prop_oneof![
        8 => (0..4u64, 1..30u64, prop_oneof![8 => 0..300usize, 1 => 5_000..9_000usize])
            .prop_map(|(back, count, size)| StoreOp::Append { back, count, size }),
        2 => (0..3u64, 1..4u64).prop_map(|(term, vote)| StoreOp::Vote { term, vote }),
        2 => (0..20u64, 0..20u64).prop_map(|(behind, keep)| StoreOp::Compact { behind, keep }),
        1 => (0..40u64, 0..20_000usize).prop_map(|(ahead, size)| StoreOp::Install { ahead, size }),
        2 => (0..60u64, 1..9u64).prop_map(|(from, count)| StoreOp::History { from, count }),
        1 => Just(StoreOp::Reopen),
    ];
    vec(op, 1..60)
}

/// Turns operations into batches that are valid for the log so far.
#[derive(Default)]
struct BatchGenerator {
    model: RecoveredLog,
    number: u64,
}

impl BatchGenerator {
    /// Builds the batch for `op` and applies it to the model. `None` if the operation does not change the log.
    fn batch(&mut self, op: &StoreOp) -> Option<PersistBatch> {
        let mut batch = match *op {
            StoreOp::Append { back, count, size } => self.append(back, count, size),
            StoreOp::Vote { term, vote } => self.vote(term, vote),
            StoreOp::Compact { behind, keep } => self.compact(behind, keep)?,
            StoreOp::Install { ahead, size } => self.install(ahead, size),
            StoreOp::History { .. } | StoreOp::Reopen => return None,
        };
        self.number += 1;
        batch.number = self.number;
        self.model.apply(&batch);
        self.model.validate().unwrap();
        Some(batch)
    }

    fn append(&self, back: u64, count: u64, size: usize) -> PersistBatch {
        let hard = self.model.hard_state;
        let last = self.model.last_index();
        // Only uncommitted entries may be replaced.
        let uncommitted = last - self.snapshot_index().max(hard.commit);
        let first = last - back.min(uncommitted) + 1;
        let term = hard.term.max(1);
        PersistBatch {
            entries: (first..first + count)
                .map(|i| entry(i, term, size))
                .collect(),
            hard_state: Some(HardState {
                term,
                commit: hard.commit.max(first - 1),
                ..hard
            }),
            must_sync: true,
            ..PersistBatch::default()
        }
    }

    fn vote(&self, term: u64, vote: u64) -> PersistBatch {
        let hard = self.model.hard_state;
        let hard_state = Some(HardState {
            term: hard.term + term,
            vote,
            ..hard
        });
        PersistBatch {
            hard_state,
            must_sync: true,
            ..PersistBatch::default()
        }
    }

    fn compact(&self, behind: u64, keep: u64) -> Option<PersistBatch> {
        let index = self
            .model
            .last_index()
            .saturating_sub(behind)
            .min(self.model.hard_state.commit);
        let term = self.model.entries.iter().find(|e| e.index == index)?.term;
        if index <= self.snapshot_index() {
            return None;
        }
        let meta = SnapshotMeta {
            index,
            term,
            membership: Membership::from_voters([1, 2]),
        };
        Some(PersistBatch {
            membership: Some(meta.membership.clone()),
            snapshot: Some(RaftSnapshot {
                meta,
                data: Bytes::from(vec![index as u8; 1_000]),
            }),
            compact_to: Some(index.saturating_sub(keep)),
            ..PersistBatch::default()
        })
    }

    fn install(&self, ahead: u64, size: usize) -> PersistBatch {
        let hard = self.model.hard_state;
        let index = self.model.last_index().max(1) + ahead;
        let term = hard.term.max(1);
        let meta = SnapshotMeta {
            index,
            term,
            // The learner's id varies between snapshots, and is never a voter's.
            membership: Membership::new([1, 2], [ahead + 3]),
        };
        PersistBatch {
            reset_log: true,
            hard_state: Some(HardState {
                term,
                commit: index,
                ..hard
            }),
            membership: Some(meta.membership.clone()),
            snapshot: Some(RaftSnapshot {
                meta,
                data: Bytes::from(vec![7; size]),
            }),
            must_sync: true,
            ..PersistBatch::default()
        }
    }

    fn snapshot_index(&self) -> u64 {
        self.model.snapshot.as_ref().map_or(0, |s| s.meta.index)
    }
}

/// Builds an entry whose payload depends on its position. Every seventh is a membership change.
fn entry(index: u64, term: u64, size: usize) -> RaftEntry {
    let mut entry = RaftEntry::normal(index, term, Bytes::from(vec![(index * term) as u8; size]));
    if index.is_multiple_of(7) {
        entry.kind = EntryKind::Membership;
        entry.change = Bytes::from(index.to_le_bytes().to_vec());
    }
    entry
}

struct OpenStore {
    /// The log as it was when the store was opened.
    recovered: RecoveredLog,
    log: Box<dyn LogStore>,
    history: Arc<dyn HistoryStore>,
}

fn open_store(root: &Path, backend: StoreBackend) -> OpenStore {
    let options = options_with_journal(1, 16 << 10);
    let (recovered, log, history) = open(&root.join(backend.name()), backend, options).unwrap();
    OpenStore {
        recovered,
        log,
        history,
    }
}

/// Describes a log without its payloads.
fn summarise(log: &RecoveredLog) -> String {
    format!(
        "{:?}, {:?}, snapshot {:?}, entries {:?} to {}",
        log.hard_state,
        log.membership,
        log.snapshot.as_ref().map(|snapshot| &snapshot.meta),
        log.entries.first().map(|entry| entry.index),
        log.last_index()
    )
}

/// Checks that both stores recovered the model's log, and have the same history.
fn check_agreement(stores: &[OpenStore; 2], model: &RecoveredLog) -> Result<(), TestCaseError> {
    for (store, backend) in stores.iter().zip(BACKENDS) {
        prop_assert!(
            store.recovered == *model,
            "{}: {} instead of {}",
            backend.name(),
            summarise(&store.recovered),
            summarise(model)
        );
    }
    let [sled, redb] = stores.each_ref().map(|store| &store.history);
    prop_assert_eq!(
        sled.scan(0, 1_000, false).unwrap(),
        redb.scan(0, 1_000, false).unwrap()
    );
    prop_assert_eq!(sled.count(), redb.count());
    prop_assert_eq!(sled.last_seq(), redb.last_seq());
    prop_assert_eq!(sled.get(9).unwrap(), redb.get(9).unwrap());
    Ok(())
}

/// Runs `ops` on both backends, persisting `group_size` batches at a time, and compares them at each reopening.
fn run(ops: &[StoreOp], group_size: usize) -> Result<(), TestCaseError> {
    let root = tempfile::tempdir().unwrap();
    let open_both = || BACKENDS.map(|backend| open_store(root.path(), backend));
    let mut stores = open_both();
    let mut generator = BatchGenerator::default();
    let mut pending = Vec::new();
    for op in ops.iter().chain([&StoreOp::Reopen]) {
        if let Some(batch) = generator.batch(op) {
            pending.push(batch);
        }
        if let StoreOp::History { from, count } = op {
            // Each job gets two records, so that the job index must choose the newer.
            let rows: Vec<_> = (*from..from + count)
                .map(|seq| (seq, seq / 2, Bytes::from(vec![seq as u8; 40])))
                .collect();
            for store in &stores {
                store.history.append(&rows).unwrap();
            }
        }
        let reopens = matches!(op, StoreOp::Reopen);
        if pending.len() >= group_size || reopens {
            for store in &mut stores {
                store.log.persist(&pending).unwrap();
            }
            pending.clear();
        }
        if reopens {
            drop(stores);
            stores = open_both();
            check_agreement(&stores, &generator.model)?;
        }
    }
    Ok(())
}

/// A queued compaction is replaced by one that keeps more of the log. The higher `compact_to` must survive.
#[test]
fn superseded_compaction_still_drops_its_entries() {
    let append = |count| StoreOp::Append {
        back: 0,
        count,
        size: 0,
    };
    let compact = |behind, keep| StoreOp::Compact { behind, keep };
    // The first compaction drops entries up to 10. The second, a snapshot at 20, would drop them only up to 9.
    let ops = [append(20), append(1), compact(11, 0), compact(0, 11)];
    run(&ops, 2).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 30, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn engines_agree_with_the_model(ops in ops(), group_size in 1..5usize) {
        run(&ops, group_size)?;
    }
}
