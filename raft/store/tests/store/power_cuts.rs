//! The power is cut under a writer again and again: whatever was acknowledged is there, and the store opens by itself.
//!
//! The writer is this same test binary, started with the test `writer` alone, on a [disk](Disk) that forgets what was not
//! synced. It opens the store, checks everything that must be there, writes on, and prints what was acknowledged.

#![allow(clippy::print_stdout)]

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use berth_fake_host::disk::Disk;
use berth_raft::{Entry, HardState, Persist, Recovered, Snapshot, SnapshotMeta};
use berth_raft_store::{Backend, HistoryStore, StoreOptions, open};
use bytes::Bytes;

const DIR: &str = "BERTH_STORE_POWER_DIR";
const BACKEND: &str = "BERTH_STORE_POWER_BACKEND";
/// What was acknowledged before.
const ACKED: &str = "BERTH_STORE_POWER_ACKED";

/// Entries between snapshots.
const SNAPSHOT_EVERY: u64 = 150;
/// The largest entry that masters write.
const LARGEST: usize = 1 << 20;

fn options() -> StoreOptions {
    StoreOptions {
        journal_bytes: 1 << 20,
        ..StoreOptions::new(1)
    }
}

/// The bytes of an entry follow from its index: 1 to 30 KB, and now and then as many as there may be.
fn data(index: u64) -> Bytes {
    let length = match index % 61 {
        60 => LARGEST,
        i => 1_000 + 7_919 * i as usize % 29_000,
    };
    Bytes::from(vec![index as u8 ^ 0x5a; length])
}

fn batch(index: u64) -> Persist {
    Persist {
        entries: vec![Entry::normal(index, 1, data(index))],
        hard_state: Some(HardState {
            term: 1,
            vote: 1,
            commit: index - 1,
        }),
        must_sync: true,
        ..Persist::default()
    }
}

fn snapshot(index: u64) -> Persist {
    let meta = SnapshotMeta {
        index,
        term: 1,
        ..SnapshotMeta::default()
    };
    Persist {
        snapshot: Some(Snapshot {
            meta,
            data: Bytes::from(vec![3; 50_000]),
        }),
        compact_to: Some(index.saturating_sub(40)),
        ..Persist::default()
    }
}

fn check(recovered: &Recovered, history: &dyn HistoryStore, acked: u64) {
    let last = recovered.last_index();
    assert!(last >= acked, "acknowledged {acked}, found {last}");
    for entry in &recovered.entries {
        assert!(entry.data == data(entry.index), "entry {}", entry.index);
    }
    // Jobs that finished after the snapshot come back with the log.
    let covered = recovered.snapshot.as_ref().map_or(0, |s| s.meta.index);
    for seq in 1..=covered {
        let found = history.get(seq).unwrap();
        assert!(
            found.is_some_and(|d| d[..] == seq.to_le_bytes()),
            "finished job {seq}"
        );
    }
}

#[test]
fn writer() {
    let (Ok(dir), Ok(backend), Ok(acked)) = (
        std::env::var(DIR),
        std::env::var(BACKEND),
        std::env::var(ACKED),
    ) else {
        return;
    };
    let (recovered, mut store, history) =
        open(Path::new(&dir), backend.parse().unwrap(), options()).unwrap();
    check(&recovered, &*history, acked.parse().unwrap());
    println!("opened");
    let finish = |index: u64| {
        let finished = (index, index, Bytes::copy_from_slice(&index.to_le_bytes()));
        history.append(&[finished]).unwrap();
    };
    // As a master does that applies its log again.
    let covered = recovered.snapshot.as_ref().map_or(0, |s| s.meta.index);
    (covered + 1..=recovered.last_index()).for_each(finish);
    for index in recovered.last_index() + 1.. {
        finish(index);
        let mut batches = vec![batch(index)];
        if index % SNAPSHOT_EVERY == 0 {
            batches.push(snapshot(index));
        }
        store.persist(&batches).unwrap();
        println!("acked {index}");
    }
}

/// Killed at the latest when the test is over.
struct Writer(Child);

impl Drop for Writer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn writer_of(dir: &Path, backend: Backend, acked: u64) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["power_cuts::writer", "--exact", "--nocapture"])
        .env(DIR, dir)
        .env(BACKEND, backend.name())
        .env(ACKED, acked.to_string())
        .stdout(Stdio::piped())
        .process_group(0);
    command
}

/// Lets a writer acknowledge `lines` batches and cuts the power. Returns the last one that it acknowledged.
fn write_and_cut(disk: &Disk, dir: &Path, backend: Backend, acked: u64, lines: usize) -> u64 {
    let mut command = writer_of(dir, backend, acked);
    disk.hold(&mut command).unwrap();
    let mut writer = Writer(command.spawn().unwrap());
    let output = BufReader::new(writer.0.stdout.take().unwrap()).lines();
    let mut output = output.map_while(Result::ok);
    let opened = output.by_ref().any(|line| line == "opened");
    assert!(opened, "{} refused after {acked}", backend.name());
    let index = |line: String| line.strip_prefix("acked ")?.parse::<u64>().ok();
    let seen = output.by_ref().filter_map(index).take(lines).last();
    drop(writer);
    // What it had printed before it died counts too.
    output.filter_map(index).last().or(seen).unwrap_or(acked)
}

/// Starts a writer whose power fails at this sync at the latest. True if it acknowledged something before.
fn write_until(disk: &Disk, dir: &Path, backend: Backend, syncs: u32) -> bool {
    let mut command = writer_of(dir, backend, 0);
    disk.hold_for(&mut command, syncs).unwrap();
    let output = command.stderr(Stdio::null()).output().unwrap();
    String::from_utf8_lossy(&output.stdout).contains("acked 1\n")
}

#[test]
fn power_cuts_lose_nothing_that_was_acknowledged() {
    for backend in [Backend::Sled, Backend::Redb] {
        let place = tempfile::tempdir().unwrap();
        let dir = place.path().join("store");
        let disk = Disk::new(&dir, &place.path().join("synced")).unwrap();
        let (mut acked, mut changed) = (0, 0);
        for round in 0..14 {
            // Sometimes at once, sometimes after the journals were written over.
            let lines = [0, 3, 40, 11, 160][round % 5] + round;
            acked = write_and_cut(&disk, &dir, backend, acked, lines);
            changed += disk.cut(round as u64).unwrap();
        }
        assert!(acked > 400, "{acked}");
        assert!(changed > 8, "hardly anything was lost: {changed}");
        write_and_cut(&disk, &dir, backend, acked, 1);
    }
}

mod full_size {
    use super::*;

    #[test]
    fn a_store_can_be_made_again_wherever_its_making_was_cut_short() {
        for backend in [Backend::Sled, Backend::Redb] {
            let (mut syncs, mut seed) = (0, 0);
            loop {
                let place = tempfile::tempdir().unwrap();
                let dir = place.path().join("store");
                let disk = Disk::new(&dir, &place.path().join("synced")).unwrap();
                let has_acked = write_until(&disk, &dir, backend, syncs);
                seed += 1;
                disk.cut(seed).unwrap();
                write_and_cut(&disk, &dir, backend, u64::from(has_acked), 1);
                if has_acked {
                    break;
                }
                syncs += 1;
            }
            assert!(syncs > 5, "{syncs} syncs before anything is acknowledged");
        }
    }
}
