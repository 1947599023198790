//! sled, redb and the model in memory are given the same batches and must agree, also after reopening.

use berth_raft::{
    EntryKind, HardState, Membership, PersistBatch, RaftEntry, RaftSnapshot, RecoveredLog,
    SnapshotMeta,
};
use berth_raft_store::{HistoryStore, LogStore, StoreBackend, StoreOptions, open};
use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;

/// An operation on the store. Positions are relative, so that they fit any log.
#[derive(Debug, Clone)]
enum StoreOp {
    /// Appends `count` entries of `size` bytes after dropping up to `back` of the last ones.
    Append {
        back: u64,
        count: u64,
        size: usize,
    },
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
        let base = self.snapshot_index();
        let first = (last - back.min(last - base.max(hard.commit))) + 1;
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
        let meta = SnapshotMeta {
            index,
            term,
            membership: Membership::from_voters([1, 2]),
        };
        (index > self.snapshot_index()).then(|| PersistBatch {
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

fn entry(index: u64, term: u64, size: usize) -> RaftEntry {
    let mut entry = RaftEntry::normal(index, term, Bytes::from(vec![(index * term) as u8; size]));
    if index.is_multiple_of(7) {
        entry.kind = EntryKind::Membership;
        entry.change = Bytes::from(index.to_le_bytes().to_vec());
    }
    entry
}

type StoreHandles = (Box<dyn LogStore>, std::sync::Arc<dyn HistoryStore>);

fn reopen(dir: &std::path::Path, backend: StoreBackend) -> (RecoveredLog, StoreHandles) {
    let options = StoreOptions {
        journal_bytes: 16 << 10,
        ..StoreOptions::new(1)
    };
    let (recovered, store, history) = open(dir, backend, options).unwrap();
    (recovered, (store, history))
}

/// Summarises two differing logs, without their payloads.
fn describe_difference(actual: &RecoveredLog, expected: &RecoveredLog) -> String {
    let summary = |r: &RecoveredLog| {
        let meta = r.snapshot.as_ref().map(|s| s.meta.clone());
        (
            r.hard_state,
            r.membership.clone(),
            meta,
            r.entries.first().map(|e| e.index),
            r.last_index(),
        )
    };
    format!("{:?} instead of {:?}", summary(actual), summary(expected))
}

fn run(ops: &[StoreOp], group_size: usize) -> Result<(), TestCaseError> {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let backends = [StoreBackend::Sled, StoreBackend::Redb];
    let mut handles: Vec<StoreHandles> = (0..2)
        .map(|i| reopen(dirs[i].path(), backends[i]).1)
        .collect();
    let mut generator = BatchGenerator {
        model: RecoveredLog::default(),
        number: 0,
    };
    let mut pending = Vec::new();
    for op in ops.iter().chain([&StoreOp::Reopen]) {
        pending.extend(generator.batch(op));
        if let StoreOp::History { from, count } = op {
            let rows: Vec<_> = (*from..from + count)
                .map(|s| (s, s / 2, Bytes::from(vec![s as u8; 40])))
                .collect();
            handles
                .iter()
                .try_for_each(|(_, h)| h.append(&rows))
                .unwrap();
        }
        let reopens = matches!(op, StoreOp::Reopen);
        if pending.len() >= group_size || reopens {
            handles
                .iter_mut()
                .try_for_each(|(s, _)| s.persist(&pending))
                .unwrap();
            pending.clear();
        }
        if reopens {
            handles.clear();
            for i in 0..2 {
                let (recovered, pair) = reopen(dirs[i].path(), backends[i]);
                prop_assert!(
                    recovered == generator.model,
                    "{}: {}",
                    backends[i].name(),
                    describe_difference(&recovered, &generator.model)
                );
                handles.push(pair);
            }
            let [(_, sled), (_, redb)] = &handles[..] else {
                unreachable!()
            };
            prop_assert_eq!(
                sled.scan(0, 1_000, false).unwrap(),
                redb.scan(0, 1_000, false).unwrap()
            );
            prop_assert_eq!(
                (sled.count(), sled.last_seq()),
                (redb.count(), redb.last_seq())
            );
            prop_assert_eq!(sled.get(9).unwrap(), redb.get(9).unwrap());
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
