//! After each of many power cuts, the store must open without repair and hold all acknowledged data.
//!
//! The writer is this test binary, running only the test `writer` on a [disk](FaultyDisk) that loses unsynced writes. It
//! opens the store, verifies it, appends more, and prints each acknowledged index.

#![allow(clippy::print_stdout)]

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use berth_fake_host::disk::FaultyDisk;
use berth_raft::{HardState, PersistBatch, RaftEntry, RaftSnapshot, RecoveredLog, SnapshotMeta};
use berth_raft_store::{HistoryStore, StoreBackend, StoreOptions, open};
use bytes::Bytes;

const DIR_ENV: &str = "BERTH_STORE_POWER_DIR";
const BACKEND_ENV: &str = "BERTH_STORE_POWER_BACKEND";
/// Passes the last index that an earlier writer acknowledged.
const ACKED_ENV: &str = "BERTH_STORE_POWER_ACKED";

/// Entries between snapshots.
const SNAPSHOT_EVERY: u64 = 150;
/// The largest entry that masters write.
const MAX_ENTRY_BYTES: usize = 1 << 20;

fn options() -> StoreOptions {
    StoreOptions {
        journal_bytes: 1 << 20,
        ..StoreOptions::new(1)
    }
}

/// Derives an entry's payload from its index: usually 1 to 30 KB, and sometimes the maximum size.
fn data(index: u64) -> Bytes {
    let length = match index % 61 {
        60 => MAX_ENTRY_BYTES,
        i => 1_000 + 7_919 * i as usize % 29_000,
    };
    Bytes::from(vec![index as u8 ^ 0x5a; length])
}

fn batch(index: u64) -> PersistBatch {
    PersistBatch {
        entries: vec![RaftEntry::normal(index, 1, data(index))],
        hard_state: Some(HardState {
            term: 1,
            vote: 1,
            commit: index - 1,
        }),
        must_sync: true,
        ..PersistBatch::default()
    }
}

fn snapshot(index: u64) -> PersistBatch {
    let meta = SnapshotMeta {
        index,
        term: 1,
        ..SnapshotMeta::default()
    };
    PersistBatch {
        snapshot: Some(RaftSnapshot {
            meta,
            data: Bytes::from(vec![3; 50_000]),
        }),
        compact_to: Some(index.saturating_sub(40)),
        ..PersistBatch::default()
    }
}

fn assert_recovered(recovered: &RecoveredLog, history: &dyn HistoryStore, acked: u64) {
    let last = recovered.last_index();
    assert!(last >= acked, "acknowledged {acked}, found {last}");
    for entry in &recovered.entries {
        assert!(entry.data == data(entry.index), "entry {}", entry.index);
    }
    // Jobs that finished after the snapshot come back with the log.
    let covered = recovered.snapshot.as_ref().map_or(0, |s| s.meta.index);
    for seq in 1..=covered {
        let record = history.get(seq).unwrap();
        assert!(
            record.is_some_and(|d| d[..] == seq.to_le_bytes()),
            "finished job {seq}"
        );
    }
}

#[test]
fn writer() {
    let (Ok(dir), Ok(backend), Ok(acked)) = (
        std::env::var(DIR_ENV),
        std::env::var(BACKEND_ENV),
        std::env::var(ACKED_ENV),
    ) else {
        return;
    };
    let (recovered, mut store, history) =
        open(Path::new(&dir), backend.parse().unwrap(), options()).unwrap();
    assert_recovered(&recovered, &*history, acked.parse().unwrap());
    println!("opened");
    let finish_job = |index: u64| {
        let finished = (index, index, Bytes::copy_from_slice(&index.to_le_bytes()));
        history.append(&[finished]).unwrap();
    };
    // Recreate the history as a master does when it replays its log.
    let covered = recovered.snapshot.as_ref().map_or(0, |s| s.meta.index);
    (covered + 1..=recovered.last_index()).for_each(finish_job);
    for index in recovered.last_index() + 1.. {
        finish_job(index);
        let mut batches = vec![batch(index)];
        if index % SNAPSHOT_EVERY == 0 {
            batches.push(snapshot(index));
        }
        store.persist(&batches).unwrap();
        println!("acked {index}");
    }
}

/// A child process that is killed on drop.
struct WriterProcess(Child);

impl Drop for WriterProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn writer_command(dir: &Path, backend: StoreBackend, acked: u64) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["power_cuts::writer", "--exact", "--nocapture"])
        .env(DIR_ENV, dir)
        .env(BACKEND_ENV, backend.name())
        .env(ACKED_ENV, acked.to_string())
        .stdout(Stdio::piped())
        .process_group(0);
    command
}

/// Kills a writer after it has acknowledged `lines` batches, and returns the last acknowledged index.
fn write_and_kill(
    disk: &FaultyDisk,
    dir: &Path,
    backend: StoreBackend,
    acked: u64,
    lines: usize,
) -> u64 {
    let mut command = writer_command(dir, backend, acked);
    disk.attach_to(&mut command).unwrap();
    let mut writer = WriterProcess(command.spawn().unwrap());
    let output = BufReader::new(writer.0.stdout.take().unwrap()).lines();
    let mut output = output.map_while(Result::ok);
    let opened = output.by_ref().any(|line| line == "opened");
    assert!(opened, "{} refused after {acked}", backend.name());
    let parse_ack = |line: String| line.strip_prefix("acked ")?.parse::<u64>().ok();
    let last_ack = output.by_ref().filter_map(parse_ack).take(lines).last();
    drop(writer);
    // Include the acknowledgements printed just before the kill.
    output
        .filter_map(parse_ack)
        .last()
        .or(last_ack)
        .unwrap_or(acked)
}

/// Runs a writer that loses power after at most `syncs` syncs. Returns whether it acknowledged anything.
fn write_until_sync(disk: &FaultyDisk, dir: &Path, backend: StoreBackend, syncs: u32) -> bool {
    let mut command = writer_command(dir, backend, 0);
    disk.attach_with_sync_limit(&mut command, syncs).unwrap();
    let output = command.stderr(Stdio::null()).output().unwrap();
    String::from_utf8_lossy(&output.stdout).contains("acked 1\n")
}

#[test]
fn power_cuts_lose_no_acknowledged_data() {
    for backend in [StoreBackend::Sled, StoreBackend::Redb] {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("store");
        let disk = FaultyDisk::new(&dir, &root.path().join("synced")).unwrap();
        let mut acked = 0;
        let mut changed = 0;
        for round in 0..14 {
            // Cut early in some rounds, and after the journal files have been reused in others.
            let lines = [0, 3, 40, 11, 160][round % 5] + round;
            acked = write_and_kill(&disk, &dir, backend, acked, lines);
            changed += disk.cut_power(round as u64).unwrap();
        }
        assert!(acked > 400, "{acked}");
        assert!(changed > 8, "hardly anything was lost: {changed}");
        write_and_kill(&disk, &dir, backend, acked, 1);
    }
}

mod full_size {
    use super::*;

    #[test]
    fn creation_survives_a_power_cut_at_any_sync() {
        for backend in [StoreBackend::Sled, StoreBackend::Redb] {
            let mut syncs = 0;
            let mut seed = 0;
            loop {
                let root = tempfile::tempdir().unwrap();
                let dir = root.path().join("store");
                let disk = FaultyDisk::new(&dir, &root.path().join("synced")).unwrap();
                let has_acked = write_until_sync(&disk, &dir, backend, syncs);
                seed += 1;
                disk.cut_power(seed).unwrap();
                write_and_kill(&disk, &dir, backend, u64::from(has_acked), 1);
                if has_acked {
                    break;
                }
                syncs += 1;
            }
            assert!(syncs > 5, "{syncs} syncs before anything is acknowledged");
        }
    }
}
