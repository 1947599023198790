//! The write path: batches go to the journal first, and to the engine later.
//!
//! A compaction writes its snapshot in the background. It enters the journal, and so shortens the log, only once that
//! snapshot is durable.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError, channel};
use std::thread::JoinHandle;

use berth_raft::{PersistBatch, RaftSnapshot, SnapshotMeta};
use prost::Message;

use crate::acked::{Acked, AckedFile};
use crate::applier::{BatchGroup, EngineApplier};
use crate::engine::StorageEngine;
use crate::journal::WriteAheadJournal;
use crate::record::{BatchRecord, JournalRecord};
use crate::{StoreError, snapshot_file};

/// Pending batches are passed to the engine once they span this many journal records, or `GROUP_BYTES`.
const GROUP_RECORDS: usize = 128;

/// Larger groups save engine writes that would be overwritten soon after.
const GROUP_BYTES: usize = 256 << 10;

/// The durable log of a member.
pub trait LogStore: Send {
    /// Makes all batches durable with one flush; they are durable on return. A batch whose `must_sync` is false may
    /// become durable later. A snapshot that does not replace the log is written in the background; history of the
    /// entries that it covers must have been appended before.
    ///
    /// # Errors
    /// Any error is final: the member must stop, because it no longer knows what the disk holds.
    fn persist(&mut self, batches: &[PersistBatch]) -> Result<(), StoreError>;
}

/// A compaction whose snapshot is being written.
struct RunningCompaction {
    /// The changes to journal once the snapshot is durable.
    batch: BatchRecord,
    done: Receiver<Result<(), StoreError>>,
    thread: JoinHandle<()>,
}

/// A `LogStore` made of a write-ahead journal in front of a storage engine.
pub(crate) struct JournalledStore {
    dir: PathBuf,
    engine: Arc<dyn StorageEngine>,
    journal: WriteAheadJournal,
    acked_file: AckedFile,
    acked: Acked,
    /// Index of the newest snapshot that the log refers to.
    snapshot_index: u64,
    /// `None` only while the store is being dropped.
    applier: Option<EngineApplier>,
    /// Batches that are in the journal, but have not been passed to the applier yet.
    pending: Vec<BatchRecord>,
    pending_records: usize,
    pending_bytes: usize,
    compaction: Option<RunningCompaction>,
    /// The latest compaction that waits for the running one to finish.
    queued: Option<(RaftSnapshot, BatchRecord)>,
    failure: Option<String>,
}

impl JournalledStore {
    pub(crate) fn new(
        dir: PathBuf,
        engine: Arc<dyn StorageEngine>,
        journal: WriteAheadJournal,
        acked_file: AckedFile,
        acked: Acked,
        snapshot_index: u64,
        applier: EngineApplier,
    ) -> JournalledStore {
        JournalledStore {
            dir,
            engine,
            journal,
            acked_file,
            acked,
            snapshot_index,
            applier: Some(applier),
            pending: Vec::new(),
            pending_records: 0,
            pending_bytes: 0,
            compaction: None,
            queued: None,
            failure: None,
        }
    }

    fn applier(&self) -> Result<&EngineApplier, StoreError> {
        self.applier
            .as_ref()
            .ok_or_else(|| StoreError::Failed("the store is closed".to_owned()))
    }

    fn write(&mut self, batches: &[PersistBatch]) -> Result<(), StoreError> {
        self.applier()?.check_failure()?;
        let mut record = JournalRecord::default();
        let mut installed = None;
        for persist in batches {
            let mut batch = BatchRecord::from(persist);
            match &persist.snapshot {
                // A snapshot from the leader replaces the log, so it must be durable before the journal refers to it.
                Some(snapshot) if persist.reset_log => {
                    self.abandon_compaction();
                    snapshot_file::write(&self.dir, snapshot)?;
                    installed = Some(snapshot.meta.clone());
                }
                Some(snapshot) => self.queue_compaction(snapshot, take_compaction(&mut batch)),
                None => {}
            }
            if batch != BatchRecord::default() {
                record.batches.push(batch);
            }
        }

        let mut compacted = None;
        if let Some(batch) = self.poll_compaction()?
            && let Some(meta) = self.newer_snapshot(&batch)
        {
            compacted = Some(meta);
            record.batches.push(batch);
        }
        self.start_queued_compaction()?;
        self.append(record)?;
        // Older snapshots can go only now that the journal refers to the new one.
        if let Some(meta) = installed.or(compacted) {
            self.snapshot_index = meta.index;
            snapshot_file::remove_older(&self.dir, &meta)?;
        }
        Ok(())
    }

    /// Queues a compaction in place of any other that has not started yet.
    fn queue_compaction(&mut self, snapshot: &RaftSnapshot, mut batch: BatchRecord) {
        // The compaction that this one replaces may have dropped more of the log.
        let superseded = self.queued.take().and_then(|(_, old)| old.compact_to);
        batch.compact_to = batch.compact_to.max(superseded);
        self.queued = Some((snapshot.clone(), batch));
    }

    /// Writes one journal record with one flush, and queues its batches for the engine.
    fn append(&mut self, record: JournalRecord) -> Result<(), StoreError> {
        if record.batches.is_empty() {
            return Ok(());
        }
        if self.journal.is_full_for(record.encoded_len()) {
            self.switch_journal()?;
        }
        let flushed = self.applier()?.flushed_seq();
        let seq = self.journal.append(&record, flushed)?;
        self.acked.seq = seq;
        for batch in &record.batches {
            advance_acked(&mut self.acked, batch);
        }
        self.acked_file.write(&self.acked)?;

        self.pending_records += 1;
        self.pending_bytes += record
            .batches
            .iter()
            .map(BatchRecord::estimated_bytes)
            .sum::<usize>();
        self.pending.extend(record.batches);
        if self.pending_records >= GROUP_RECORDS || self.pending_bytes >= GROUP_BYTES {
            let group = self.take_pending();
            self.applier()?.push(group)?;
        }
        Ok(())
    }

    /// Switches journal files once the engine has flushed the inactive file's records. Also starts flushing the active
    /// file's records, so that the next switch is unlikely to wait.
    fn switch_journal(&mut self) -> Result<(), StoreError> {
        self.flush_pending()?;
        self.applier()?
            .wait_flushed(self.journal.inactive_last_seq())?;
        self.acked_file.sync()?;
        self.journal.switch_file();
        Ok(())
    }

    fn take_pending(&mut self) -> BatchGroup {
        self.pending_records = 0;
        self.pending_bytes = 0;
        BatchGroup {
            seq: self.journal.last_seq(),
            batches: std::mem::take(&mut self.pending),
            flush: false,
        }
    }

    /// Asks the engine to apply and flush the pending batches, without waiting for it.
    fn flush_pending(&mut self) -> Result<(), StoreError> {
        let mut group = self.take_pending();
        group.flush = true;
        self.applier()?.push(group)
    }

    /// Returns the running compaction's batch once its snapshot is durable.
    fn poll_compaction(&mut self) -> Result<Option<BatchRecord>, StoreError> {
        let Some(compaction) = &self.compaction else {
            return Ok(None);
        };
        match compaction.done.try_recv() {
            Err(TryRecvError::Empty) => return Ok(None),
            Err(TryRecvError::Disconnected) => {
                return Err(StoreError::Failed("the snapshot thread is gone".to_owned()));
            }
            Ok(result) => result?,
        }
        Ok(self.compaction.take().map(|compaction| compaction.batch))
    }

    /// Returns the batch's snapshot if it is newer than the one that the log refers to.
    fn newer_snapshot(&self, batch: &BatchRecord) -> Option<SnapshotMeta> {
        let meta = SnapshotMeta::from(batch.snapshot.clone()?);
        (meta.index > self.snapshot_index).then_some(meta)
    }

    /// Writes the queued snapshot in the background, and flushes the engine so that the history that the snapshot
    /// covers is not lost with the log.
    fn start_queued_compaction(&mut self) -> Result<(), StoreError> {
        if self.compaction.is_some() {
            return Ok(());
        }
        let Some((snapshot, batch)) = self.queued.take() else {
            return Ok(());
        };
        let dir = self.dir.clone();
        let engine = Arc::clone(&self.engine);
        let (sender, done) = channel();
        let thread = std::thread::Builder::new()
            .name("berth-store-snapshot".to_owned())
            .spawn(move || {
                let result = snapshot_file::write(&dir, &snapshot).and_then(|()| engine.flush());
                let _ = sender.send(result);
            })
            .map_err(|e| StoreError::engine("start a thread", e))?;
        self.compaction = Some(RunningCompaction {
            batch,
            done,
            thread,
        });
        Ok(())
    }

    /// A snapshot from the leader replaces whatever was being compacted.
    fn abandon_compaction(&mut self) {
        self.queued = None;
        if let Some(compaction) = self.compaction.take() {
            let _ = compaction.thread.join();
        }
    }

    /// Closes the store and, unlike dropping it, reports errors.
    pub(crate) fn finish(mut self) -> Result<(), StoreError> {
        self.close()
            .inspect_err(|e| self.failure = Some(e.to_string()))
    }

    /// Completes all compactions and flushes the engine.
    fn close(&mut self) -> Result<(), StoreError> {
        loop {
            self.start_queued_compaction()?;
            let Some(compaction) = self.compaction.take() else {
                break;
            };
            let result = compaction.done.recv();
            let _ = compaction.thread.join();
            result.map_err(|_| StoreError::Failed("the snapshot thread is gone".to_owned()))??;
            if let Some(meta) = self.newer_snapshot(&compaction.batch) {
                self.append(JournalRecord {
                    batches: vec![compaction.batch],
                })?;
                self.snapshot_index = meta.index;
                snapshot_file::remove_older(&self.dir, &meta)?;
            }
        }
        self.flush_pending()?;
        self.applier()?.wait_flushed(self.journal.last_seq())?;
        self.acked_file.sync()
    }
}

impl LogStore for JournalledStore {
    fn persist(&mut self, batches: &[PersistBatch]) -> Result<(), StoreError> {
        if let Some(failure) = &self.failure {
            return Err(StoreError::Failed(failure.clone()));
        }
        self.write(batches)
            .inspect_err(|e| self.failure = Some(e.to_string()))
    }
}

impl Drop for JournalledStore {
    fn drop(&mut self) {
        if self.failure.is_none()
            && let Err(e) = self.close()
        {
            // No data is lost, because the next start replays the journal.
            tracing::warn!(error = %e, "closing the store");
        }
        drop(self.applier.take());
    }
}

/// Splits off the parts of a batch that must wait until its snapshot is durable.
fn take_compaction(batch: &mut BatchRecord) -> BatchRecord {
    BatchRecord {
        snapshot: batch.snapshot.take(),
        membership: batch.membership.take(),
        compact_to: batch.compact_to.take(),
        ..BatchRecord::default()
    }
}

/// Updates the acknowledged term, vote and last index from a batch.
pub(crate) fn advance_acked(acked: &mut Acked, batch: &BatchRecord) {
    if batch.reset_log
        && let Some(snapshot) = &batch.snapshot
    {
        acked.last_index = snapshot.index;
    }
    if let Some(last) = batch.entries.last() {
        acked.last_index = last.index;
    }
    if let Some(hard_state) = batch.hard_state {
        acked.term = hard_state.term;
        acked.vote = hard_state.vote;
    }
}
