//! Creates a new store, or recovers an existing one and checks that it is complete.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use berth_raft::RecoveredLog;
use prost::Message;

use crate::acked::{self, Acked, AckedFile};
use crate::applier::EngineApplier;
use crate::durable_sled::{self, DurableSled};
use crate::engine::{OpenMode, StorageEngine};
use crate::history::EngineHistory;
use crate::identity::{self, StoreIdentity};
use crate::journal::{self, JournalScan, WriteAheadJournal};
use crate::log_table::LogTable;
use crate::options::{StoreBackend, StoreOptions};
use crate::record::JournalRecord;
use crate::redb_engine::{self, RedbEngine};
use crate::sled_engine;
use crate::store::{JournalledStore, advance_acked};
use crate::{HistoryStore, LogStore, StoreError, changelog, file, migrate, snapshot_file};

/// Opens the store in `dir`, or creates one if the directory is empty or missing. A new store's log
/// [is blank](RecoveredLog::is_blank). Both handles must be dropped before the directory can be opened again.
///
/// # Errors
/// [`StoreError::Corrupt`] if acknowledged data is missing or damaged, in which case this member must not vote again.
/// [`StoreError::Mismatch`] for another member's store.
#[allow(clippy::type_complexity)]
pub fn open(
    dir: &Path,
    backend: StoreBackend,
    options: StoreOptions,
) -> Result<(RecoveredLog, Box<dyn LogStore>, Arc<dyn HistoryStore>), StoreError> {
    let (recovered, store, history) = open_store(dir, backend, &options)?;
    Ok((recovered, Box::new(store), Arc::new(history)))
}

pub(crate) fn open_store(
    dir: &Path,
    backend: StoreBackend,
    options: &StoreOptions,
) -> Result<(RecoveredLog, JournalledStore, EngineHistory), StoreError> {
    options.validate()?;
    fs::create_dir_all(dir).map_err(StoreError::io("create", dir))?;
    // The store holds all users' commands and environment variables. This fails harmlessly on a directory with another
    // owner, such as a mounted volume.
    let _ = fs::set_permissions(dir, Permissions::from_mode(0o700));
    remove_unfinished(dir)?;
    let identity = StoreIdentity::new(options, backend);
    match identity.check(dir)? {
        None => create(dir, &identity, options)?,
        Some(stored) => upgrade(dir, stored, &identity, options)?,
    }
    load(dir, backend, options)
}

/// Migrates an older store to the current format, and records the cluster id if it was unknown.
fn upgrade(
    dir: &Path,
    stored: StoreIdentity,
    current: &StoreIdentity,
    options: &StoreOptions,
) -> Result<(), StoreError> {
    if stored.version < current.version {
        migrate::migrate_from_v1(dir, options.cache_bytes, options.member)?;
    }
    let upgraded = StoreIdentity {
        cluster: stored.cluster.clone().or_else(|| current.cluster.clone()),
        ..current.clone()
    };
    if upgraded == stored {
        Ok(())
    } else {
        upgraded.write(dir)
    }
}

/// Deletes the temporary files of interrupted atomic writes.
fn remove_unfinished(dir: &Path) -> Result<(), StoreError> {
    for name in file::list_dir(dir)? {
        if name.ends_with(berth_host::UNFINISHED_SUFFIX) {
            file::remove_if_exists(&dir.join(name))?;
        }
    }
    Ok(())
}

/// Creates a store. The format file is written last, and nothing is acknowledged before it exists.
fn create(dir: &Path, identity: &StoreIdentity, options: &StoreOptions) -> Result<(), StoreError> {
    remove_interrupted_creation(dir, options)?;
    AckedFile::create(dir)?;
    WriteAheadJournal::create(dir, options.journal_bytes)?;
    {
        let engine = open_engine(dir, identity.backend, options, OpenMode::Create)?;
        LogTable::empty().write(&*engine, 0)?;
        engine.flush()?;
    }
    // The directory itself may be new, so its entry in the parent must be made durable too.
    if let Some(parent) = dir.parent().filter(|p| !p.as_os_str().is_empty()) {
        file::sync_dir(parent)?;
    }
    identity.write(dir)
}

/// Cleans up a directory that has no format file. Fails if data was ever acknowledged, because the store was then
/// tampered with.
fn remove_interrupted_creation(dir: &Path, options: &StoreOptions) -> Result<(), StoreError> {
    let names = file::list_dir(dir)?;
    let store_files = [
        acked::FILE_NAME,
        journal::FILE_NAMES[0],
        journal::FILE_NAMES[1],
        sled_engine::DIR_NAME,
        redb_engine::FILE_NAME,
    ];
    if !names.iter().any(|n| store_files.contains(&n.as_str())) {
        return Ok(());
    }

    let corrupt = || {
        let reason = "the format file of a store in use is missing";
        StoreError::corrupt(reason, &dir.join(identity::FILE_NAME), options.member)
    };
    let (_, acked) = AckedFile::open(dir, options.member).map_err(|_| corrupt())?;
    if acked != Acked::default() {
        return Err(corrupt());
    }

    let engine_files = [redb_engine::FILE_NAME, durable_sled::HISTORY_FILE];
    for name in journal::FILE_NAMES.into_iter().chain(engine_files) {
        file::remove_if_exists(&dir.join(name))?;
    }
    changelog::remove(dir)?;
    let sled_dir = dir.join(sled_engine::DIR_NAME);
    if sled_dir.exists() {
        fs::remove_dir_all(&sled_dir).map_err(StoreError::io("remove", &sled_dir))?;
    }
    // Remove this file last, because it is the proof that nothing was acknowledged.
    file::remove_if_exists(&dir.join(acked::FILE_NAME))
}

fn open_engine(
    dir: &Path,
    backend: StoreBackend,
    options: &StoreOptions,
    mode: OpenMode,
) -> Result<Arc<dyn StorageEngine>, StoreError> {
    let cache = options.cache_bytes;
    let member = options.member;
    Ok(match (backend, mode) {
        (StoreBackend::Sled, OpenMode::Create) => {
            Arc::new(DurableSled::create(dir, cache, member)?)
        }
        (StoreBackend::Sled, OpenMode::Existing) => {
            Arc::new(DurableSled::open(dir, cache, member)?)
        }
        (StoreBackend::Redb, _) => {
            let path = dir.join(redb_engine::FILE_NAME);
            Arc::new(RedbEngine::open(&path, mode, cache, member)?)
        }
    })
}

/// Replays the journal on top of the engine's contents, checks that nothing acknowledged is lost, and starts the store.
fn load(
    dir: &Path,
    backend: StoreBackend,
    options: &StoreOptions,
) -> Result<(RecoveredLog, JournalledStore, EngineHistory), StoreError> {
    let member = options.member;
    let corrupt = |reason: String| StoreError::corrupt(reason, dir, member);
    let engine = open_engine(dir, backend, options, OpenMode::Existing)?;
    let engine_path = dir.join(backend.name());
    let mut table = LogTable::load(&*engine, &engine_path, member)?.ok_or_else(|| {
        StoreError::corrupt("the vote and the log are missing", &engine_path, member)
    })?;
    let (acked_file, acked) = AckedFile::open(dir, member)?;
    let scan = journal::scan(dir, member)?;
    check_complete(table.head().applied, &scan, acked).map_err(corrupt)?;

    let mut recovered = table.recover(&*engine, &engine_path, member)?;
    let position = replay(&scan, &mut table, &mut recovered).map_err(corrupt)?;
    check_acked(acked, position).map_err(corrupt)?;
    recovered
        .validate()
        .map_err(|reason| StoreError::corrupt(reason, &engine_path, member))?;
    if let Some(snapshot) = &mut recovered.snapshot {
        *snapshot = snapshot_file::read(dir, &snapshot.meta, member)?;
    }
    snapshot_file::remove_others(dir, recovered.snapshot.as_ref().map(|s| &s.meta))?;

    // The journal is about to be overwritten, so the engine must first hold the replayed records durably.
    table.write(&*engine, position.seq)?;
    engine.flush()?;
    let history = EngineHistory::load(Arc::clone(&engine)).map_err(|e| match e {
        StoreError::Engine { message, .. } => StoreError::corrupt(message, &engine_path, member),
        other => other,
    })?;
    let journal = WriteAheadJournal::open(dir, &scan, position.seq)?;
    let snapshot_index = recovered.snapshot.as_ref().map_or(0, |s| s.meta.index);
    let applier = EngineApplier::start(Arc::clone(&engine), table, position.seq)?;
    let store = JournalledStore::new(
        dir.to_owned(),
        engine,
        journal,
        acked_file,
        position,
        snapshot_index,
        applier,
    );
    Ok((recovered, store, history))
}

/// Engine and journal together must hold every record up to the last one that was acknowledged.
fn check_complete(applied: u64, scan: &JournalScan, acked: Acked) -> Result<(), String> {
    if scan.engine_flushed > applied {
        return Err(format!(
            "the storage engine lost what it had flushed: it ends at record {applied}, not {}",
            scan.engine_flushed
        ));
    }
    let missing =
        |from: u64, to: u64| format!("acknowledged journal records {from} to {to} are gone");
    let mut next = applied + 1;
    for frame in scan.records.iter().filter(|r| r.seq > applied) {
        if frame.seq != next {
            return Err(missing(next, frame.seq - 1));
        }
        next += 1;
    }
    let required_seq = scan.required_seq.max(acked.seq);
    if next <= required_seq {
        return Err(missing(next, required_seq));
    }
    Ok(())
}

/// Applies the journal records that the engine lacks to `table` and `recovered`, and returns the position reached.
fn replay(
    scan: &JournalScan,
    table: &mut LogTable,
    recovered: &mut RecoveredLog,
) -> Result<Acked, String> {
    let applied = table.head().applied;
    let mut position = Acked {
        seq: applied,
        term: recovered.hard_state.term,
        vote: recovered.hard_state.vote,
        last_index: recovered.last_index(),
    };
    for frame in scan.records.iter().filter(|r| r.seq > applied) {
        let record = JournalRecord::decode(frame.payload.clone())
            .map_err(|_| format!("journal record {} is unreadable", frame.seq))?;
        for batch in record.batches {
            table.stage(&batch);
            advance_acked(&mut position, &batch);
            recovered.apply(&batch.into_persist());
        }
        position.seq = frame.seq;
    }
    Ok(position)
}

/// If nothing was written after the last acknowledgement, the recovered term, vote and last index must match it.
fn check_acked(acked: Acked, position: Acked) -> Result<(), String> {
    if acked.seq > 0 && acked.seq == position.seq && acked != position {
        return Err(format!(
            "recovered {position:?}, but had acknowledged {acked:?}"
        ));
    }
    Ok(())
}
