//! The redb engine. It is the default for new stores, and holds the job history under both backends.

use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use berth_raft::PeerId;
use redb::{Database, Durability, ReadableDatabase, TableDefinition};

use crate::engine::{KeyChange, KeyRange, KeySpace, KeyValue, StorageEngine};
use crate::{StoreError, file};

pub(crate) const FILE_NAME: &str = "redb";

type BytesTable = TableDefinition<'static, &'static [u8], &'static [u8]>;

const LOG: BytesTable = TableDefinition::new("raft");
const HISTORY: BytesTable = TableDefinition::new("history");

pub(crate) struct RedbEngine {
    db: Database,
}

impl RedbEngine {
    /// Opens the database at `path`, or creates it if `create` is set. A missing or unreadable file counts as
    /// corruption.
    pub(crate) fn open(
        path: &Path,
        create: bool,
        cache_bytes: u64,
        member: PeerId,
    ) -> Result<RedbEngine, StoreError> {
        if !create && !fs::metadata(path).is_ok_and(|m| m.len() > 0) {
            return Err(StoreError::corrupt(
                "redb's file is missing or empty",
                path,
                member,
            ));
        }
        let mut builder = Database::builder();
        builder.set_cache_size(usize::try_from(cache_bytes).unwrap_or(usize::MAX));
        let opened = catch_unwind(AssertUnwindSafe(|| {
            if create {
                builder.create(path)
            } else {
                builder.open(path)
            }
        }));
        let db = match opened {
            Ok(Ok(db)) => db,
            Ok(Err(e @ redb::DatabaseError::DatabaseAlreadyOpen)) => {
                return Err(engine_error("open", e));
            }
            // A full disk or a denied permission is not corruption.
            Ok(Err(redb::DatabaseError::Storage(redb::StorageError::Io(e))))
                if file::is_environment_error(&e) =>
            {
                return Err(StoreError::io("open", path)(e));
            }
            Ok(Err(e)) => {
                return Err(StoreError::corrupt(
                    format!("redb cannot read its file: {e}"),
                    path,
                    member,
                ));
            }
            Err(_) => {
                return Err(StoreError::corrupt(
                    "redb panicked on its file",
                    path,
                    member,
                ));
            }
        };
        let engine = RedbEngine { db };
        if create {
            engine.apply(KeySpace::Log, Vec::new())?;
            engine.apply(KeySpace::History, Vec::new())?;
            engine.flush()?;
        }
        Ok(engine)
    }
}

fn table(space: KeySpace) -> BytesTable {
    match space {
        KeySpace::Log => LOG,
        KeySpace::History => HISTORY,
    }
}

fn engine_error(operation: &'static str, e: impl std::fmt::Display) -> StoreError {
    StoreError::Engine {
        operation,
        message: e.to_string(),
    }
}

type BytesGuard<'a> = redb::AccessGuard<'a, &'static [u8]>;

fn to_key_value(
    row: Result<(BytesGuard<'_>, BytesGuard<'_>), redb::StorageError>,
) -> Result<KeyValue, StoreError> {
    let (key, value) = row.map_err(|e| engine_error("read", e))?;
    Ok((key.value().to_vec(), value.value().to_vec()))
}

impl StorageEngine for RedbEngine {
    fn apply(&self, space: KeySpace, changes: Vec<KeyChange>) -> Result<(), StoreError> {
        let mut tx = self
            .db
            .begin_write()
            .map_err(|e| engine_error("begin", e))?;
        tx.set_durability(Durability::None)
            .map_err(|e| engine_error("begin", e))?;
        {
            let mut table = tx
                .open_table(table(space))
                .map_err(|e| engine_error("open a table", e))?;
            for (key, value) in changes {
                match value {
                    Some(value) => table.insert(key.as_slice(), value.as_slice()).map(drop),
                    None => table.remove(key.as_slice()).map(drop),
                }
                .map_err(|e| engine_error("write", e))?;
            }
        }
        tx.commit().map_err(|e| engine_error("commit", e))
    }

    fn flush(&self) -> Result<(), StoreError> {
        let mut tx = self
            .db
            .begin_write()
            .map_err(|e| engine_error("begin", e))?;
        tx.set_durability(Durability::Immediate)
            .map_err(|e| engine_error("begin", e))?;
        // Otherwise a start after a kill reads the whole history first.
        tx.set_quick_repair(true);
        tx.commit().map_err(|e| engine_error("flush", e))
    }

    fn get(&self, space: KeySpace, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        let tx = self.db.begin_read().map_err(|e| engine_error("begin", e))?;
        let table = tx
            .open_table(table(space))
            .map_err(|e| engine_error("open a table", e))?;
        let value = table.get(key).map_err(|e| engine_error("read", e))?;
        Ok(value.map(|v| v.value().to_vec()))
    }

    fn range(&self, space: KeySpace, range: KeyRange<'_>) -> Result<Vec<KeyValue>, StoreError> {
        let tx = self.db.begin_read().map_err(|e| engine_error("begin", e))?;
        let table = tx
            .open_table(table(space))
            .map_err(|e| engine_error("open a table", e))?;
        let rows = table
            .range(range.from..range.to)
            .map_err(|e| engine_error("read", e))?;
        if range.backwards {
            rows.rev().take(range.limit).map(to_key_value).collect()
        } else {
            rows.take(range.limit).map(to_key_value).collect()
        }
    }
}
