//! Records of finished jobs, indexed by their sequence number in the replicated history and by job id.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use prost::Message;

use crate::StoreError;
use crate::engine::{KeyChange, KeyRange, KeySpace, StorageEngine, numbered_key};
use crate::record::{decode_value, encode_value};

/// Sequence number, job id and payload.
pub type HistoryRecord = (u64, u64, Bytes);

/// The result of [`verify`](HistoryStore::verify).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The sequence number to resume from. `None` if the range held no record.
    pub next_seq: Option<u64>,
    /// Number of intact records.
    pub valid: u64,
    /// Number of corrupt records, which have been deleted.
    pub damaged: u64,
}

/// Stores the records of finished jobs. Appends are idempotent, so replaying the log is harmless.
///
/// A record becomes durable with the next snapshot, and until then is recreated from the log. So the records of all
/// entries that a snapshot covers must be appended before it is passed to `LogStore::persist`.
///
/// Engine failures and unreadable records are reported as `StoreError::Engine`.
pub trait HistoryStore: Send + Sync {
    /// Adds records, skipping those whose sequence number is already stored.
    fn append(&self, records: &[HistoryRecord]) -> Result<(), StoreError>;
    /// Returns the newest record of a job.
    fn get(&self, job: u64) -> Result<Option<Bytes>, StoreError>;
    /// Returns up to `limit` records starting at `from_seq`, in ascending order unless `newest_first` is set.
    fn scan(
        &self,
        from_seq: u64,
        limit: usize,
        newest_first: bool,
    ) -> Result<Vec<HistoryRecord>, StoreError>;
    fn count(&self) -> u64;
    /// Checks up to `limit` records in `seqs` and repairs their job index. Corrupt records are deleted, which leaves a
    /// gap for [`append`](HistoryStore::append) to fill.
    fn verify(&self, seqs: RangeInclusive<u64>, limit: usize) -> Result<VerifyReport, StoreError>;
    /// Lowers the stored count by `count` records that have turned out to be missing.
    fn record_missing(&self, count: u64) -> Result<(), StoreError>;
    fn last_seq(&self) -> Option<u64>;
    /// Deletes `oldest`, which must be the oldest records and must not include the newest. Sequence numbers up to
    /// theirs are never accepted again.
    fn purge(&self, oldest: &[HistoryRecord]) -> Result<(), StoreError>;
    /// The highest purged sequence number, or 0 if nothing was purged.
    fn purged_through(&self) -> u64;
    /// Deletes all records, before the history of a backup is imported.
    fn clear(&self) -> Result<(), StoreError>;
}

const HEAD_KEY: &[u8] = &[0x00];
/// Prefix of the keys that map a sequence number to its `StoredRecord`.
const SEQ_TAG: u8 = 0x01;
/// Prefix of the keys that map a job id to its `JobIndexRow`.
const JOB_TAG: u8 = 0x02;

const CLEAR_BATCH_KEYS: usize = 2_000;

/// A summary of the history, stored under `HEAD_KEY`.
#[derive(Clone, Copy, PartialEq, Message)]
struct HistoryHead {
    #[prost(uint64, tag = "1")]
    count: u64,
    #[prost(uint64, optional, tag = "2")]
    last_seq: Option<u64>,
    #[prost(uint64, tag = "3")]
    purged_through: u64,
}

#[derive(Clone, PartialEq, Message)]
struct StoredRecord {
    #[prost(uint64, tag = "1")]
    job: u64,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
}

#[derive(Clone, Copy, PartialEq, Message)]
struct JobIndexRow {
    #[prost(uint64, tag = "1")]
    seq: u64,
}

/// The inverse of `numbered_key`, without the tag.
fn key_number(key: &[u8]) -> Option<u64> {
    let (_tag, number) = key.split_first()?;
    number.first_chunk::<8>().copied().map(u64::from_be_bytes)
}

/// The smallest key that is greater than `numbered_key(tag, number)`.
fn key_after(tag: u8, number: u64) -> Vec<u8> {
    let mut key = numbered_key(tag, number);
    key.push(0);
    key
}

/// The change that points a job's index row at `seq`.
fn index_job(job: u64, seq: u64) -> KeyChange {
    let job_key = numbered_key(JOB_TAG, job);
    let row = encode_value(&job_key, &JobIndexRow { seq });
    (job_key, Some(row))
}

/// A `HistoryStore` in the engine's history key space.
pub(crate) struct EngineHistory {
    engine: Arc<dyn StorageEngine>,
    /// A copy of the stored head. Writers hold this lock throughout, so that the head always matches the records.
    head: Mutex<HistoryHead>,
}

impl EngineHistory {
    /// Reads the head and checks that the newest record is there.
    pub(crate) fn load(engine: Arc<dyn StorageEngine>) -> Result<EngineHistory, StoreError> {
        let head = match engine.get(KeySpace::History, HEAD_KEY)? {
            Some(value) => {
                decode_value::<HistoryHead>(HEAD_KEY, Bytes::from(value)).ok_or_else(unreadable)?
            }
            None => HistoryHead::default(),
        };
        let history = EngineHistory {
            engine,
            head: Mutex::new(head),
        };
        let newest = history
            .scan(u64::MAX, 1, true)?
            .first()
            .map(|(seq, _, _)| *seq);
        if newest == head.last_seq {
            Ok(history)
        } else {
            Err(unreadable())
        }
    }

    fn head(&self) -> MutexGuard<'_, HistoryHead> {
        self.head.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores `changes` and `head` atomically, and returns `head` for the caller to cache.
    fn commit(
        &self,
        mut changes: Vec<KeyChange>,
        head: HistoryHead,
    ) -> Result<HistoryHead, StoreError> {
        changes.push((HEAD_KEY.to_vec(), Some(encode_value(HEAD_KEY, &head))));
        self.engine.apply(KeySpace::History, changes)?;
        Ok(head)
    }

    /// Looks up the sequence number of a job's newest record.
    fn latest_seq(&self, job: u64) -> Result<Option<u64>, StoreError> {
        let job_key = numbered_key(JOB_TAG, job);
        let Some(value) = self.engine.get(KeySpace::History, &job_key)? else {
            return Ok(None);
        };
        let row: JobIndexRow = decode_value(&job_key, Bytes::from(value)).ok_or_else(unreadable)?;
        Ok(Some(row.seq))
    }
}

fn unreadable() -> StoreError {
    StoreError::engine("read", "a history record is missing or unreadable")
}

fn decode(seq_key: &[u8], value: Vec<u8>) -> Result<HistoryRecord, StoreError> {
    let row: StoredRecord = decode_value(seq_key, Bytes::from(value)).ok_or_else(unreadable)?;
    let seq = key_number(seq_key).ok_or_else(unreadable)?;
    Ok((seq, row.job, row.data))
}

impl HistoryStore for EngineHistory {
    fn append(&self, records: &[HistoryRecord]) -> Result<(), StoreError> {
        let mut head = self.head();
        let mut next = *head;
        let mut changes: Vec<KeyChange> = Vec::with_capacity(2 * records.len() + 1);
        let mut records: Vec<&HistoryRecord> = records.iter().collect();
        // 0 means that nothing was purged, so it does not exclude sequence number 0.
        records.retain(|(seq, _, _)| head.purged_through == 0 || *seq > head.purged_through);
        records.sort_by_key(|(seq, _, _)| *seq);
        records.dedup_by_key(|(seq, _, _)| *seq);

        for (seq, job, data) in records {
            let seq_key = numbered_key(SEQ_TAG, *seq);
            let is_newest = next.last_seq.is_none_or(|last| *seq > last);
            if !is_newest && self.engine.get(KeySpace::History, &seq_key)?.is_some() {
                continue;
            }
            let row = StoredRecord {
                job: *job,
                data: data.clone(),
            };
            let value = encode_value(&seq_key, &row);
            changes.push((seq_key, Some(value)));
            // A record that fills a gap may be older than the one in the job index.
            if is_newest || self.latest_seq(*job)?.is_none_or(|indexed| indexed < *seq) {
                changes.push(index_job(*job, *seq));
            }
            next.count += 1;
            if is_newest {
                next.last_seq = Some(*seq);
            }
        }
        if !changes.is_empty() {
            *head = self.commit(changes, next)?;
        }
        Ok(())
    }

    fn get(&self, job: u64) -> Result<Option<Bytes>, StoreError> {
        let Some(seq) = self.latest_seq(job)? else {
            return Ok(None);
        };
        let seq_key = numbered_key(SEQ_TAG, seq);
        let value = self
            .engine
            .get(KeySpace::History, &seq_key)?
            .ok_or_else(unreadable)?;
        decode(&seq_key, value).map(|(_, _, data)| Some(data))
    }

    fn scan(
        &self,
        from_seq: u64,
        limit: usize,
        newest_first: bool,
    ) -> Result<Vec<HistoryRecord>, StoreError> {
        let (from, to) = if newest_first {
            (numbered_key(SEQ_TAG, 0), key_after(SEQ_TAG, from_seq))
        } else {
            (
                numbered_key(SEQ_TAG, from_seq),
                key_after(SEQ_TAG, u64::MAX),
            )
        };
        let range = KeyRange {
            from: &from,
            to: &to,
            limit,
            backwards: newest_first,
        };
        let pairs = self.engine.range(KeySpace::History, range)?;
        pairs
            .into_iter()
            .map(|(key, value)| decode(&key, value))
            .collect()
    }

    fn verify(&self, seqs: RangeInclusive<u64>, limit: usize) -> Result<VerifyReport, StoreError> {
        let mut head = self.head();
        let from = numbered_key(SEQ_TAG, *seqs.start());
        let to = key_after(SEQ_TAG, *seqs.end());
        let range = KeyRange::forwards(&from, &to, limit);
        let mut report = VerifyReport::default();
        let mut changes = Vec::new();
        for (seq_key, value) in self.engine.range(KeySpace::History, range)? {
            report.next_seq = key_number(&seq_key).map(|seq| seq.saturating_add(1));
            let Ok((seq, job, _)) = decode(&seq_key, value) else {
                report.damaged += 1;
                changes.push((seq_key, None));
                continue;
            };
            report.valid += 1;
            // Repair an index row that is missing, unreadable or older.
            let is_indexed = matches!(self.latest_seq(job), Ok(Some(newest)) if newest >= seq);
            if !is_indexed {
                changes.push(index_job(job, seq));
            }
        }
        if !changes.is_empty() {
            let count = head.count.saturating_sub(report.damaged);
            *head = self.commit(changes, HistoryHead { count, ..*head })?;
        }
        Ok(report)
    }

    fn record_missing(&self, missing: u64) -> Result<(), StoreError> {
        let mut head = self.head();
        let count = head.count.saturating_sub(missing);
        *head = self.commit(Vec::new(), HistoryHead { count, ..*head })?;
        Ok(())
    }

    fn count(&self) -> u64 {
        self.head().count
    }

    fn last_seq(&self) -> Option<u64> {
        self.head().last_seq
    }

    fn purge(&self, oldest: &[HistoryRecord]) -> Result<(), StoreError> {
        let mut head = self.head();
        let mut next = *head;
        let mut changes = Vec::new();
        for (seq, job, _) in oldest {
            changes.push((numbered_key(SEQ_TAG, *seq), None));
            // A job that has a newer record keeps its index row.
            if self.latest_seq(*job)? == Some(*seq) {
                changes.push((numbered_key(JOB_TAG, *job), None));
            }
            next.count = next.count.saturating_sub(1);
            next.purged_through = next.purged_through.max(*seq);
        }
        *head = self.commit(changes, next)?;
        Ok(())
    }

    fn purged_through(&self) -> u64 {
        self.head().purged_through
    }

    fn clear(&self) -> Result<(), StoreError> {
        let mut head = self.head();
        loop {
            let all_keys = KeyRange::forwards(HEAD_KEY, &[u8::MAX], CLEAR_BATCH_KEYS);
            let pairs = self.engine.range(KeySpace::History, all_keys)?;
            if pairs.is_empty() {
                break;
            }
            let changes = pairs.into_iter().map(|(key, _)| (key, None)).collect();
            self.engine.apply(KeySpace::History, changes)?;
        }
        *head = HistoryHead::default();
        Ok(())
    }
}
