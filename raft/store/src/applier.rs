//! The thread that applies durable batches from the journal to the engine, so that acknowledgements do not wait for it.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use crate::StoreError;
use crate::engine::StorageEngine;
use crate::log_table::LogTable;
use crate::record::BatchRecord;

/// Bounds memory: the writer blocks when the queue is full.
const MAX_QUEUED_GROUPS: usize = 16;

/// Batches up to journal record `seq`.
#[derive(Debug)]
pub(crate) struct BatchGroup {
    pub(crate) seq: u64,
    pub(crate) batches: Vec<BatchRecord>,
    /// Whether to flush the engine after applying the batches.
    pub(crate) flush: bool,
}

#[derive(Debug, Default)]
struct ApplierProgress {
    /// The engine has flushed everything up to this journal record.
    flushed_seq: u64,
    failure: Option<String>,
    has_exited: bool,
}

#[derive(Debug, Default)]
struct SharedProgress {
    progress: Mutex<ApplierProgress>,
    changed: Condvar,
}

impl SharedProgress {
    fn lock(&self) -> MutexGuard<'_, ApplierProgress> {
        self.progress.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Handle of the thread. Dropping it waits until everything queued is applied.
pub(crate) struct EngineApplier {
    queue: Option<SyncSender<BatchGroup>>,
    thread: Option<JoinHandle<()>>,
    shared: Arc<SharedProgress>,
}

impl EngineApplier {
    /// Starts the thread on an engine that has flushed everything up to `flushed_seq`.
    pub(crate) fn start(
        engine: Arc<dyn StorageEngine>,
        table: LogTable,
        flushed_seq: u64,
    ) -> Result<EngineApplier, StoreError> {
        let (queue, groups) = sync_channel(MAX_QUEUED_GROUPS);
        let shared = Arc::new(SharedProgress::default());
        shared.lock().flushed_seq = flushed_seq;
        let thread_shared = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("berth-store-apply".to_owned())
            .spawn(move || run(&*engine, table, &groups, &thread_shared))
            .map_err(|e| StoreError::engine("start a thread", e))?;
        Ok(EngineApplier {
            queue: Some(queue),
            thread: Some(thread),
            shared,
        })
    }

    /// Queues a group, blocking while the queue is full.
    pub(crate) fn push(&self, group: BatchGroup) -> Result<(), StoreError> {
        let is_sent = match &self.queue {
            Some(queue) => queue.send(group).is_ok(),
            None => false,
        };
        // If the thread has failed, its error is the reason why the send failed.
        self.check_failure()?;
        if !is_sent {
            return Err(thread_gone());
        }
        Ok(())
    }

    /// Returns the thread's error if it has failed.
    pub(crate) fn check_failure(&self) -> Result<(), StoreError> {
        match &self.shared.lock().failure {
            Some(failure) => Err(StoreError::Failed(failure.clone())),
            None => Ok(()),
        }
    }

    pub(crate) fn flushed_seq(&self) -> u64 {
        self.shared.lock().flushed_seq
    }

    /// Waits until the engine has flushed journal record `seq`.
    pub(crate) fn wait_flushed(&self, seq: u64) -> Result<(), StoreError> {
        let mut progress = self.shared.lock();
        while progress.flushed_seq < seq {
            if let Some(failure) = &progress.failure {
                return Err(StoreError::Failed(failure.clone()));
            }
            if progress.has_exited {
                return Err(thread_gone());
            }
            progress = self
                .shared
                .changed
                .wait(progress)
                .unwrap_or_else(PoisonError::into_inner);
        }
        Ok(())
    }
}

impl Drop for EngineApplier {
    fn drop(&mut self) {
        // Closing the queue makes the thread exit once it has applied what is left.
        drop(self.queue.take());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn thread_gone() -> StoreError {
    StoreError::Failed("the engine thread is gone".to_owned())
}

fn run(
    engine: &dyn StorageEngine,
    mut table: LogTable,
    groups: &Receiver<BatchGroup>,
    shared: &SharedProgress,
) {
    for group in groups {
        // A panic must be recorded as a failure, or `wait_flushed` would block for ever.
        let result = catch_unwind(AssertUnwindSafe(|| apply(engine, &mut table, &group)))
            .unwrap_or_else(|_| Err(StoreError::Failed("the storage engine panicked".to_owned())));
        let mut progress = shared.lock();
        match result {
            Ok(()) if group.flush => progress.flushed_seq = group.seq,
            Ok(()) => {}
            Err(e) => {
                tracing::error!(error = %e, "the storage engine failed");
                progress.failure = Some(e.to_string());
            }
        }
        shared.changed.notify_all();
        if progress.failure.is_some() {
            break;
        }
    }
    shared.lock().has_exited = true;
    shared.changed.notify_all();
}

fn apply(
    engine: &dyn StorageEngine,
    table: &mut LogTable,
    group: &BatchGroup,
) -> Result<(), StoreError> {
    for batch in &group.batches {
        table.stage(batch);
    }
    table.write(engine, group.seq)?;
    while table.sweep_batch(engine)? {}
    if group.flush { engine.flush() } else { Ok(()) }
}
